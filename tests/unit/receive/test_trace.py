"""The trace headers prepended to a received message."""

from __future__ import annotations

import pytest

from mtaq.model.address import Address
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive.checks import CheckRunner
from mtaq.receive.message import ReceivedMessage
from mtaq.receive.steps import build_trace_headers
from tests.unit.receive.checking import CONTENT, ORIGIN, Dns
from tests.unit.receive.fakes import NOW, event_log, facts, policy

pytestmark = pytest.mark.compiled


def names(fields: bytes) -> list[str]:
    """Return the header names."""
    return [line.split(b":")[0].decode() for line in fields.splitlines() if not line.startswith((b" ", b"\t"))]


def received(content: bytes = CONTENT) -> ReceivedMessage:
    """Return a message for one recipient."""
    transaction = MailTransaction(Address("ada", "example.org"), forward_paths=[Address("grace", "example.com")])
    return ReceivedMessage.from_transaction(transaction, content, facts(policy()), transaction_id="srv.id", now=NOW)


async def trace(*, is_final: bool, **options: str) -> bytes:
    """Return the trace headers of a checked message."""
    session = facts(policy(smtp_hostname="relay.test", smtp_check="spf,dmarc", **options))
    message = received()
    wanted = session.policy.options.smtp_check
    message.checks = await CheckRunner(Dns(), events=event_log()[0]).run(CONTENT, ORIGIN, wanted)
    return build_trace_headers(message, session, is_final=is_final)


@pytest.mark.parametrize(
    ("wanted", "local", "others"),
    [
        ("", ["Return-Path", "Received"], ["Received"]),
        ("local", ["Return-Path", "Authentication-Results", "Received"], ["Received"]),
        ("nonlocal", ["Return-Path", "Received"], ["Authentication-Results", "Received"]),
        (
            "local,nonlocal",
            ["Return-Path", "Authentication-Results", "Received"],
            ["Authentication-Results", "Received"],
        ),
    ],
)
async def test_trace_headers_depend_on_recipient_type_and_smtp_auth_results(
    wanted: str, local: list[str], others: list[str]
) -> None:
    assert names(await trace(is_final=True, smtp_auth_results=wanted)) == local
    assert names(await trace(is_final=False, smtp_auth_results=wanted)) == others


async def test_received_spf_accompanies_authentication_results_if_enabled() -> None:
    options = {"smtp_auth_results": "local", "smtp_received_spf": "true"}
    fields = await trace(is_final=True, **options)
    assert names(fields) == [
        "Return-Path",
        "Authentication-Results",
        "Received-SPF",
        "Received",
    ]
    assert b"Received-SPF: pass" in fields
    assert names(await trace(is_final=False, **options)) == ["Received"]


async def test_authentication_results_use_hostname_or_authserv_id() -> None:
    field = (await trace(is_final=False, smtp_auth_results="nonlocal")).split(b"Received:")[0]
    assert field.startswith(b"Authentication-Results: relay.test;\r\n spf=pass")
    assert b"dmarc=pass header.from=example.org" in field.replace(b"\r\n", b"")
    named = await trace(is_final=False, smtp_auth_results="nonlocal", smtp_authserv_id="example.net")
    assert named.startswith(b"Authentication-Results: example.net;")


def test_no_authentication_results_without_checks() -> None:
    session = facts(policy(smtp_auth_results="local,nonlocal"))
    assert names(build_trace_headers(received(), session, is_final=False)) == ["Received"]


@pytest.mark.parametrize("blank", [b" ", b"\t"])
def test_leading_whitespace_cannot_continue_received_header(blank: bytes) -> None:
    broken = received(blank + b"by mx.trusted.test with ESMTPA; today\r\n" + CONTENT)
    above = build_trace_headers(broken, facts(policy()), is_final=False)
    assert above.endswith(b"\r\n\r\n")
    assert names(above) == ["Received", ""]
    assert not build_trace_headers(received(), facts(policy()), is_final=False).endswith(b"\r\n\r\n")
