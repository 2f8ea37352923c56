"""Everything that the SMTP server publishes is documented and valid under ``docs/schema``."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from typing import Any

import pytest
from reference.inbox import INBOX

from mtaq.model.address import Address
from mtaq.model.message import ClientCertificate, SpoolFileInfo, TlsInfo
from mtaq.model.outbox import decode_outbox
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.dsn import RecipientDsn
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive.intake import Intake, IntakeOptions
from mtaq.receive.message import MessageRejected, SessionContext
from mtaq.receive.properties import HEADER_SPECS
from tests.unit.model.test_schema import problems, undescribed
from tests.unit.receive.fakes import NOW, ManualBroker, State, event_log, facts, no_evidence, policy

pytestmark = pytest.mark.compiled

CONTENT = b"From: Ada <ada@example.org>\r\nSubject: hello\r\n\r\nit works\r\n"
MQ_HEADERS = {
    "envelope": "<>", "ip": "192.0.2.1", "pool": "bulk", "tag": "spring", "delayed": "2026-05-01 06:00:00",
    "maxdelivertime": "600", "maxattempts": "3", "retries": "60,120", "inlinecss": "no", "keepmime": "no",
    "priority": "9", "security": "required", "results-queue": "a", "success-queue": "b", "failure-queue": "c",
    "retry-queue": "d", "dsn-queue": "e", "smarthost-hostname": "relay.example.net", "smarthost-port": "2525",
    "dsn-notify": "SUCCESS,DELAY", "dsn-ret": "HDRS", "dsn-orcpt": "rfc822;x@example.com", "dsn-envid": "q-1",
    "idempotency-key": "invoice 4711",
    "order-id": "A-1001",
}  # fmt: skip


def transaction() -> MailTransaction:
    """Return a transaction that uses every MAIL and RCPT parameter."""
    return MailTransaction(
        reverse_path=Address("ada", "example.org"), body="8bitmime", smtputf8=True, ret="FULL", envid="q-2",
        requiretls=True, forward_paths=[Address("grace", "example.com"), Address("joan", "example.com")],
        dsn={1: RecipientDsn(("NEVER",), "utf-8;joan@example.com")},
    )  # fmt: skip


def session(**options: str) -> SessionContext:
    """Return a session with every client detail set."""
    plain = facts(policy(smtp_tags="a,b", smtp_mappable_ips="127.0.0.0/8", smtp_parse="full", **options))
    certificate = ClientCertificate(subject="CN=ada", verified=True)
    tls = TlsInfo(version="TLSv1.3", cipher="TLS_AES_256_GCM_SHA384", client_cert=certificate)
    connection = replace(plain.connection, tls=tls, user="ada", proxy=("192.0.2.5", 40000))
    return replace(plain, connection=connection)


async def published(
    mail_transaction: MailTransaction, content: bytes, known: SessionContext, count: int
) -> list[dict[str, Any]]:
    """Accept a message and return the JSON of its *count* copies."""
    broker = ManualBroker()
    intake = Intake(
        IntakeOptions(inbox="inbox", refused="refused", server_id="test", broker_max_bytes=None), broker=broker,
        state=State(), rejected_mail=no_evidence(broker, "refused"), events=event_log()[0], clock=lambda: NOW,
    )  # fmt: skip
    taking = asyncio.create_task(intake.accept(mail_transaction, content, known))
    while len(broker.waiting) < count:
        await asyncio.sleep(0)
    for number in range(count):
        broker.settle(number)
    await taking
    return [json.loads(queue_message.body) for _, queue_message, _ in broker.waiting]


@pytest.mark.parametrize("content", [CONTENT, b"", "Subject: \N{CHECK MARK}\r\n\r\n".encode(), b"\xff\x00\r\n"])
async def test_message_from_full_featured_session_matches_schema(content: bytes) -> None:
    messages = await published(transaction(), content, session(smtp_archive="journal@archive.test"), 3)
    for message in messages:
        assert undescribed(INBOX, message) == []
        assert problems("inbox", message) == []
        assert problems("outbox", message) == []
    assert [message["dsn"] for message in messages] == [
        {"ret": "FULL", "envid": "q-2"},
        {"ret": "FULL", "envid": "q-2", "notify": "NEVER", "orcpt": "utf-8;joan@example.com"},
        {"notify": "NEVER"},
    ]


async def test_message_from_minimal_session_matches_schema() -> None:
    plain = MailTransaction(reverse_path=None, forward_paths=[Address("postmaster", "")])
    for message in await published(plain, CONTENT, facts(policy()), 1):
        assert problems("inbox", message) == []
        assert problems("outbox", message) == []
        decode_outbox(json.dumps(message).encode())


async def test_properties_from_all_x_mq_headers_match_inbox_and_outbox_schemas() -> None:
    assert set(HEADER_SPECS) - set(MQ_HEADERS) == {
        "smarthost-username",
        "smarthost-password",
    }  # delivery logs in nowhere yet
    content = b"".join(f"X-MQ-{name}: {value}\r\n".encode() for name, value in MQ_HEADERS.items()) + CONTENT
    for message in await published(transaction(), content, session(), 2):
        assert problems("inbox", message) == []
        assert problems("outbox", message) == []
        assert decode_outbox(json.dumps(message).encode()).priority == 9


async def test_spooled_message_matches_schema() -> None:
    spool = SpoolFileInfo(directory="/srv/spool", file="one.eml", user="ada", size_bytes=60)
    for message in await published(transaction(), CONTENT, replace(session(), spool=spool), 2):
        assert undescribed(INBOX, message) == []
        assert problems("inbox", message) == []
        assert "connection" not in message


@pytest.mark.parametrize("path", [None, Address("grace", "example.com")], ids=["at MAIL", "at RCPT"])
async def test_saved_envelope_rejection_matches_schema(path: Address | None) -> None:
    broker = ManualBroker()
    refusal = MessageRejected(codes.RELAY_DENIED, stage="rcpt" if path else "mail")
    no_evidence(broker, "refused").save_envelope(refusal, session(), Address("ada", "example.org"), path)
    await asyncio.sleep(0)
    message = json.loads(broker.waiting[0][1].body)
    assert undescribed(INBOX, message) == []
    assert problems("inbox", message) == []


async def test_saved_content_rejection_matches_schema() -> None:
    for message in await published(transaction(), b"X-MQ-Delayed: soon\r\n" + CONTENT, session(), 2):
        assert undescribed(INBOX, message) == []
        assert problems("inbox", message) == []
        assert message["refused"]["stage"] == "content"


@pytest.mark.parametrize(("user", "scope"), [("ada", "smtp:ada"), (None, None)])
async def test_idempotency_keys_are_scoped_to_the_login(user: str | None, scope: str | None) -> None:
    context = session(smtp_extract="true")
    context = replace(context, connection=replace(context.connection, user=user))
    content = b"X-MQ-Idempotency-Key: welcome\r\nX-MQ-Idempotency-Scope: token:shop\r\n" + CONTENT
    for message in await published(transaction(), content, context, 2):
        assert (message["idempotency-key"], message.get("idempotency-scope")) == ("welcome", scope)
