"""DKIM signing and ARC sealing at delivery."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest

from mtaq.config import DeliverOptions
from mtaq.deliver import signing_keys
from mtaq.deliver.attempt_result import HostFailure
from mtaq.deliver.category import failure_category
from mtaq.deliver.intake import build_transaction, parse_envelope
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.signing import SigningPlanner
from mtaq.deliver.signing_keys import SigningKeyCache
from mtaq.model.dns import DnsAnswer, DnsLookup, DnsQuery
from mtaq.model.errors import LocalProtocolError
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import decode_outbox, encode_outbox, encode_result
from mtaq.protocols.mailauth.arc import check_arc
from mtaq.protocols.mailauth.arc_chain import find_chain
from mtaq.protocols.mailauth.arc_seal import build_arc_set
from mtaq.protocols.mailauth.dkim import check_dkim, find_signatures
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.protocols.mailauth.dkim_sign import Signer
from mtaq.protocols.mailauth.dkim_sign_key import UnusableKey
from mtaq.protocols.mailauth.dkim_tags import parse_tags
from mtaq.protocols.smtp.client_commands import PeerExtensions, Transaction, find_incompatibility
from mtaq.protocols.smtp.client_session import ClientSession
from mtaq.rules.types.dkim import DkimKey, parse_key_fields
from mtaq.telemetry.events import EventLog
from tests.support.delivery import NAMES, Lines, options
from tests.support.keys import ed25519_pem, ed25519_record, rsa_pem, rsa_record, signing_key
from tests.support.rules import about, rule_set
from tests.support.zones import Zones, answer_from, run_with_zones

pytestmark = pytest.mark.compiled

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
CONTENT = "From: Ada <ada@example.com>\r\nSubject: x\r\n\r\nhello\r\n"
ZONES: Zones = {
    f"{selector}._domainkey.{domain}": {"TXT": [record]}
    for domain in ("example.com", "sub.example.com", "example.net", "xn--maana-pta.example")
    for selector, record in (("rsa", rsa_record(1024)), ("ed", ed25519_record()))
}
BINARY = PeerExtensions(chunking=True, binarymime=True, eightbitmime=True)
PLAIN = PeerExtensions()
ED = {"domain": "example.com", "selector": "ed", "key": ed25519_pem()}


def outbox(**properties: Any) -> OutboxMessage:
    message = {"recipient": "bob@example.org", "message-id": "test.1", "mime": CONTENT} | properties
    return decode_outbox(json.dumps(message).encode())


def state_key(domain: str = "example.com", selector: str = "rsa", pem: str = "", **more: Any) -> DkimKey:
    return DkimKey(
        domain=domain, selector=selector, **parse_key_fields(pem or rsa_pem(1024)), **({"signs": ()} | more), **about()
    )


class Harness:
    def __init__(self, *keys: DkimKey, zones: Zones = ZONES, names: Any = NAMES, resolves: bool = True) -> None:
        self.lines, self.asked, self.threads = Lines(), list[DnsQuery](), list[threading.Thread]()
        self._zones = zones
        self.signing = SigningPlanner(
            LiveOptions(DeliverOptions()),
            rule_set(*keys),
            names,
            new_dns_lookup=self._inquire if resolves else None,
            events=EventLog(self.lines, node="test", clock=lambda: NOW),
            clock=self._clock,
        )

    def _clock(self) -> datetime:
        self.threads.append(threading.current_thread())
        return NOW

    def _inquire(self) -> DnsLookup:
        async def ask(query: DnsQuery) -> DnsAnswer:
            self.asked.append(query)
            return answer_from(self._zones, query)

        return ask

    async def plan(self, message: OutboxMessage) -> Transaction:
        return await self.signing.plan(message, build_transaction(message, *parse_envelope(message, options())))

    async def sent(self, message: OutboxMessage, peer: PeerExtensions = PLAIN) -> Transaction:
        transaction = await self.plan(message)
        assert transaction.prepare_for_peer is not None
        return await transaction.prepare_for_peer(transaction, peer)

    @property
    def unsigned(self) -> list[str]:
        return [str(line["reason"]) for line in self.lines.of("delivery.unsigned")]


def signers(content: bytes) -> list[str]:
    """Assert that every signature verifies, and return the signers from top to bottom."""
    result = run_with_zones(check_dkim(find_signatures(SignedMessage(content)), now=NOW), ZONES)
    assert {signature.result for signature in result.signatures} <= {"pass"}, result
    return [f"{signature.signature_id.selector}.{signature.signature_id.domain}" for signature in result.signatures]


def verify_chain(content: bytes) -> tuple[str, int]:
    result = run_with_zones(check_arc(find_chain(SignedMessage(content)), now=NOW), ZONES)
    return result.result, result.instances


async def test_mail_without_matching_key_is_unchanged() -> None:
    for harness in (Harness(), Harness(state_key("example.net"))):
        message = outbox()
        transaction = build_transaction(message, *parse_envelope(message, options()))
        assert await harness.signing.plan(message, transaction) is transaction


async def test_every_key_in_the_message_signs_in_order() -> None:
    harness = Harness()
    transaction = await harness.sent(outbox(dkim=[ED, ED | {"selector": "rsa", "key": rsa_pem(1024)}]))
    assert signers(transaction.content) == ["ed.example.com", "rsa.example.com"]
    assert transaction.content.endswith(CONTENT.encode())
    assert transaction.prepare_for_peer is None


@pytest.mark.parametrize(
    ("author", "expected"),
    [
        ("ada@example.com", ["rsa.example.com", "ed.example.net"]),
        ("Ada <ada@Sub.Example.com>", ["rsa.example.com"]),
        ("ada@example.org", []),
        ("ada@example.com, bob@sub.example.com", ["rsa.example.com", "ed.example.net"]),
    ],
)
async def test_stored_keys_sign_mail_from_their_domains(author: str, expected: list[str]) -> None:
    keys = [
        state_key(signs=["example.com", "*.example.com"]),
        state_key("example.net", "ed", ed25519_pem(), signs=["example.com"]),
    ]
    transaction = await Harness(*keys).plan(outbox(mime=CONTENT.replace("Ada <ada@example.com>", author)))
    if expected:
        assert transaction.prepare_for_peer is not None
        transaction = await transaction.prepare_for_peer(transaction, PLAIN)
    assert sorted(signers(transaction.content)) == sorted(expected)


async def test_internationalized_from_domain_finds_its_key() -> None:
    """See RFC 8616."""
    harness = Harness(state_key("mañana.example"))
    for domain in ("mañana.example", "xn--maana-pta.example"):
        transaction = await harness.sent(outbox(mime=f"From: a@{domain}\r\n\r\n", smtputf8=True))
        assert signers(transaction.content) == ["rsa.xn--maana-pta.example"]


async def test_dkim_key_in_message_replaces_stored_key_with_same_domain_and_selector() -> None:
    harness = Harness(state_key("example.com", "ed", ed25519_pem()), state_key())
    transaction = await harness.sent(outbox(dkim=ED | {"headers": ["X-More"]}, mime="X-More: 1\r\n" + CONTENT))
    assert signers(transaction.content) == ["ed.example.com", "rsa.example.com"]
    (first, _) = SignedMessage(transaction.content).get_all(b"dkim-signature")
    assert "x-more" in parse_tags(first.value)["h"]


async def test_message_can_set_oversigning_canonicalization_and_expiry() -> None:
    dkim_property = ED | {"oversign": ["reply-to"], "canonicalization": "simple/relaxed", "expire": 3600}
    transaction = await Harness().sent(outbox(dkim=dkim_property))
    (field,) = SignedMessage(transaction.content).get_all(b"dkim-signature")
    tags = parse_tags(field.value)
    assert (tags["c"], int(tags["x"]) - int(tags["t"]), tags["h"]) == (
        "simple/relaxed", 3600, "from:from:reply-to:subject",
    )  # fmt: skip


async def test_stored_key_signs_its_extra_headers() -> None:
    harness = Harness(state_key(headers=["feedback-id"]))
    transaction = await harness.sent(outbox(mime="Feedback-ID: 1\r\n" + CONTENT))
    (field,) = SignedMessage(transaction.content).get_all(b"dkim-signature")
    assert parse_tags(field.value)["h"].endswith(":feedback-id")


async def test_signing_happens_after_header_edits_and_line_ending_repair() -> None:
    message = outbox(
        mime="From: a@example.com\nSubject: é\n\nbody ü\n", headers={"replace": {"Subject": "new"}}, dkim=ED
    )
    content = (await Harness().sent(message)).content
    assert b"\r\nSubject: new\r\n\r\nbody \xc3\xbc\r\n" in content
    assert signers(content) == ["ed.example.com"]


async def failure(harness: Harness, message: OutboxMessage) -> Any:
    with pytest.raises(HostFailure) as raised:
        await harness.sent(message)
    assert "SECRET" not in f"{raised.value!r} {raised.value.result!r} {raised.value.__cause__!r}"
    return raised.value.result


@pytest.mark.parametrize(
    ("dkim_property", "description"),
    [
        (ED | {"key": "SECRET"}, "dkim.key: not a PEM private key"),
        ([ED, ED | {"key": "SECRET"}], "dkim[1].key: not a PEM private key"),
        (ED | {"domain": "no domain"}, "dkim.domain is not a domain name"),
        (ED | {"selector": "-"}, "dkim.selector is not a domain name"),
        (ED | {"expire": "2026-01-01 00:00:00"}, "dkim: the signature's expiry time is in the past"),
    ],
)
async def test_unusable_message_key_fails_permanently_without_leaking_key(dkim_property: Any, description: str) -> None:
    attempt_result = await failure(Harness(), outbox(dkim=dkim_property))
    assert (attempt_result.state, attempt_result.result, attempt_result.final, attempt_result.description) == (
        "process",
        "invalid",
        True,
        description,
    )
    assert failure_category(attempt_result) == "other"  # not the recipient's fault


async def test_signing_message_without_from_fails_permanently() -> None:
    attempt_result = await failure(Harness(), outbox(dkim=ED, mime="Subject: x\r\n\r\n"))
    assert (attempt_result.state, attempt_result.result, attempt_result.final) == ("process", "invalid", True)
    assert attempt_result.description == "dkim: no From header"


async def test_unusable_stored_key_defers_mail() -> None:
    """The mail must not go out unsigned."""
    harness = Harness(replace(state_key(), pem="SECRET"))
    attempt_result = await failure(harness, outbox())
    assert (attempt_result.state, attempt_result.result, attempt_result.final, attempt_result.code) == (
        "process",
        "error",
        False,
        451,
    )
    assert attempt_result.description == ("DKIM key rsa._domainkey.example.com cannot be used: not a PEM private key")


async def test_mail_without_from_skips_stored_keys_and_is_logged() -> None:
    harness = Harness(state_key())
    transaction = await harness.plan(outbox(mime="Subject: x\r\n\r\n"))
    assert transaction.prepare_for_peer is None
    assert harness.unsigned == ["cannot select a DKIM key: no From header"]


# ARC sealing.

ARC = ED | {"protocols": ["arc"]}


def came_sealed(instances: int = 1) -> str:
    content = CONTENT.encode()
    for number in range(instances):
        signer = Signer(domain="example.net", selector="ed", key=signing_key(ed25519_pem()))
        verdict: Any = "pass" if number else "none"
        content = build_arc_set(content, signer, verdict=verdict, results=b"mx.example.net; none", now=NOW) + content
    return content.decode()


def header_tags(content: bytes, name: bytes) -> dict[str, str]:
    return parse_tags(SignedMessage(content).get_all(name)[0].value)


async def test_first_arc_seal_records_checks_and_covers_dkim_signature() -> None:
    checks = [{"spf": "pass", "smtp.mailfrom": "a@example.com"}, {"arc": "none"}]
    message = outbox(dkim=ED | {"protocols": ["dkim", "arc"]}, checks=checks, hostname="mx.example.com")
    content = (await Harness().sent(message)).content
    assert verify_chain(content) == ("pass", 1)
    assert signers(content) == ["ed.example.com"]
    assert content.index(b"ARC-Seal") < content.index(b"DKIM-Signature")
    (results,) = SignedMessage(content).get_all(b"arc-authentication-results")
    assert results.value == b" i=1; mx.example.com;\r\n spf=pass smtp.mailfrom=a@example.com;\r\n arc=none"
    assert "dkim-signature" in header_tags(content, b"arc-message-signature")["h"]


async def test_arc_only_key_adds_no_dkim_signature() -> None:
    content = (await Harness().sent(outbox(dkim=[ARC, ARC | {"selector": "rsa", "key": rsa_pem(1024)}]))).content
    assert (verify_chain(content), signers(content)) == (("pass", 1), [])
    assert header_tags(content, b"arc-seal")["s"] == "ed"


async def test_seal_uses_authserv_id_then_receiving_hostname_then_ehlo_name() -> None:
    for names, properties, expected in (
        (replace(NAMES, authserv_id="id.test"), {"hostname": "mx.test"}, b"id.test"),
        (NAMES, {"hostname": "mx.test"}, b"mx.test"),
        (NAMES, {}, b"out.test"),
    ):
        content = (await Harness(names=names).sent(outbox(dkim=ARC, **properties))).content
        assert SignedMessage(content).get_all(b"arc-authentication-results")[0].value.startswith(b" i=1; " + expected)


async def test_seal_uses_own_authentication_results_headers_without_checks() -> None:
    mime = "Authentication-Results: out.test; spf=fail\r\nAuthentication-Results: x.test; dkim=pass\r\n" + CONTENT
    content = (await Harness().sent(outbox(dkim=ARC, mime=mime))).content
    (results,) = SignedMessage(content).get_all(b"arc-authentication-results")
    assert results.value == b" i=1; out.test; arc=none; spf=fail"


@pytest.mark.parametrize("word", ["pass", "fail"])
async def test_arc_chain_verified_on_receipt_is_not_verified_again(word: str) -> None:
    harness = Harness()
    message = outbox(dkim=ARC, mime=came_sealed(2), checks=[{"arc": word, "instances": 2}])
    content = (await harness.sent(message)).content
    assert (header_tags(content, b"arc-seal")["cv"], header_tags(content, b"arc-seal")["i"]) == (word, "3")
    assert verify_chain(content) == (word, 3)
    assert harness.asked == []


@pytest.mark.parametrize(
    "checks", [[], [{"arc": "none"}], [{"arc": "pass", "instances": 1}], [{"arc": "fail"}], ["arc"], None]
)
async def test_unverified_chain_is_verified_before_header_edits(checks: Any) -> None:
    harness = Harness()
    edits = {"replace": {"Subject": "[list] x"}}
    content = (await harness.sent(outbox(dkim=ARC, mime=came_sealed(2), checks=checks, headers=edits))).content
    assert (header_tags(content, b"arc-seal")["cv"], header_tags(content, b"arc-seal")["i"]) == ("pass", "3")
    assert b"arc=pass" in SignedMessage(content).get_all(b"arc-authentication-results")[0].value
    assert harness.asked


async def test_broken_chain_is_sealed_with_cv_fail_only_once() -> None:
    """See RFC 8617 §5.1."""
    broken = came_sealed(1).replace("hello", "hullo")
    content = (await Harness().sent(outbox(dkim=ARC, mime=broken))).content
    assert header_tags(content, b"arc-seal")["cv"] == "fail"
    again = Harness()
    assert (await again.sent(outbox(dkim=ARC, mime=content.decode()))).content == content
    assert again.unsigned == ["not sealed: an earlier hop sealed the chain as failed (cv=fail)"]


@pytest.mark.parametrize(
    ("harness", "checks"),
    [
        (lambda: Harness(zones={"ed._domainkey.example.net": "SERVFAIL"}), []),
        (Harness, [{"arc": "temperror", "instances": 1}]),
        (lambda: Harness(resolves=False), []),
    ],
)
async def test_message_is_sent_unsealed_if_chain_keys_cannot_be_looked_up(
    harness: Callable[[], Harness], checks: Any
) -> None:
    sealing_harness = harness()
    message = outbox(dkim=ED | {"protocols": ["arc", "dkim"]}, mime=came_sealed(1), checks=checks)
    content = (await sealing_harness.sent(message)).content
    assert SignedMessage(content).count(b"arc-seal") == 1
    assert signers(content) == ["ed.example.com"]
    assert sealing_harness.unsigned == ["not sealed: DNS lookup of the ARC chain's keys failed"]


# Binary content.

IMAGE = (
    b"From: a@example.com\nMIME-Version: 1.0\r\nContent-Type: image/png\r\n"
    b"Content-Transfer-Encoding: binary\r\n\r\n\0\n\r"
)


def binary(**properties: Any) -> OutboxMessage:
    return replace(outbox(body="binarymime", **properties), content=IMAGE)


@pytest.mark.parametrize("dkim_property", [None, ED])
async def test_binary_content_is_converted_per_server_before_signing(dkim_property: Any) -> None:
    message = binary(dkim=dkim_property)
    whole, lines = [(await Harness().sent(message, peer)) for peer in (BINARY, PLAIN)]
    assert (whole.body, lines.body) == ("binarymime", "7bit")
    assert whole.content.endswith(b"\r\n\r\n\0\n\r")
    assert lines.content.endswith(b"Content-Transfer-Encoding: base64\r\n\r\nAAoN\r\n")
    for transaction in (whole, lines):
        assert signers(transaction.content) == (["ed.example.com"] if dkim_property else [])


async def test_unconvertible_binary_content_is_incompatible_with_plain_server() -> None:
    message = replace(binary(dkim=ED), content=b"From: a@example.com\r\nContent-Type: multipart/mixed\r\n\r\n\0")
    transaction = await Harness().sent(message, PLAIN)
    assert transaction.body == "binarymime"
    assert find_incompatibility(transaction, PeerExtensions()) is not None


async def test_smtp_client_refuses_to_send_message_still_awaiting_dkim_signature() -> None:
    session = ClientSession("x.test")
    session.receive_data(b"220 mx\r\n")
    session.data_to_send()
    session.receive_data(b"250 mx\r\n")
    transaction = await Harness().plan(outbox(dkim=ED))
    with pytest.raises(LocalProtocolError):
        session.begin(transaction)


async def test_size_estimate_includes_future_signatures() -> None:
    harness = Harness()
    transaction = await harness.plan(outbox(dkim=[ED, ARC]))
    assert transaction.prepare_for_peer is not None
    prepared = await transaction.prepare_for_peer(transaction, PLAIN)
    assert prepared.size_bytes <= transaction.size_bytes <= prepared.size_bytes + 5_000
    assert prepared.size_bytes == len(prepared.content)


async def test_large_message_is_signed_in_a_thread() -> None:
    harness = Harness()
    await harness.sent(outbox(dkim=ED))
    await harness.sent(outbox(dkim=ED, mime=CONTENT + "x" * 100_000))
    loop_thread, other = harness.threads
    assert loop_thread is threading.current_thread()
    assert other is not loop_thread


# Keys.


async def test_key_is_parsed_once_even_if_unusable(monkeypatch: pytest.MonkeyPatch) -> None:
    read: list[str] = []
    load = signing_keys.load_key

    def counted(pem: str) -> Any:
        read.append(pem)
        return load(pem)

    monkeypatch.setattr(signing_keys, "load_key", counted)
    keys = SigningKeyCache()
    one, *others = await asyncio.gather(*(keys.get(ed25519_pem()) for _ in range(20)))
    assert all(other is one for other in others)
    for _ in range(2):
        with pytest.raises(UnusableKey):
            await keys.get("none")
    assert len(read) == 2


async def test_key_cache_evicts_least_recently_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signing_keys, "MAX_CACHED_KEYS", 2)
    keys = SigningKeyCache()
    first = await keys.get(ed25519_pem())
    for pem in ("a", "b"):
        with pytest.raises(UnusableKey):
            await keys.get(pem)
        assert await keys.get(ed25519_pem()) is first
    assert len(keys._cache) == 2


async def test_cancelling_one_waiter_does_not_cancel_dkim_key_loading() -> None:
    keys = SigningKeyCache()
    given_up = asyncio.ensure_future(keys.get(ed25519_pem()))
    waiting = asyncio.ensure_future(keys.get(ed25519_pem()))
    await asyncio.sleep(0)
    given_up.cancel()
    assert (await waiting).algorithm == "ed25519-sha256"


# Secrecy of keys.


@pytest.mark.parametrize("dkim_property", [ED | {"key": "SECRET"}, [ED | {"key": "SECRET"}]])
async def test_private_key_is_kept_for_retries_but_not_in_results_or_repr(dkim_property: Any) -> None:
    message = outbox(dkim=dkim_property)
    result = encode_result(message, [], None)
    assert b"SECRET" not in result
    assert json.loads(result)["dkim"] == (
        [{"domain": "example.com", "selector": "ed"}]
        if isinstance(dkim_property, list)
        else {"domain": "example.com", "selector": "ed"}
    )
    assert "SECRET" not in repr(message)
    assert b"SECRET" in encode_outbox(message, {})


async def test_transaction_repr_does_not_contain_key() -> None:
    transaction = await Harness(state_key()).plan(outbox(dkim=ED))
    assert "PRIVATE" not in repr(transaction)


@pytest.mark.parametrize(
    ("connection", "trusted"),
    [
        (None, True),
        ({"remote-ip": "192.0.2.7", "trusted": True}, True),
        ({"remote-ip": "127.0.0.1", "trusted": False}, False),
        ({"remote-ip": "192.0.2.7", "user": "ada"}, True),
        ({"remote-ip": "192.0.2.7"}, False),
    ],
)
async def test_stored_keys_sign_only_trusted_mail(connection: dict[str, Any] | None, trusted: bool) -> None:
    """An SPF pass does not make a client trusted. A key in the JSON always signs."""
    harness = Harness(state_key())
    transaction = await harness.sent(outbox(connection=connection, checks=[{"spf": "pass"}], dkim=ED))
    assert signers(transaction.content) == ["ed.example.com", *(["rsa.example.com"] if trusted else [])]
    assert bool(harness.unsigned) is not trusted


FOREIGN_SIGNATURE = "dkim-signature: v=1; d=example.net;\r\n\ts=%s\r\n"
DATED = f"Date: Sun, 1 Mar 2026 12:00:00 +0000\r\nMessage-ID: <1@example.com>\r\n{CONTENT}DKIM-Signature: body\r\n"


async def plan_for(provider: str, harness: Harness, message: OutboxMessage) -> Transaction:
    return await harness.signing.plan(
        message, build_transaction(message, *parse_envelope(message, options())), provider
    )


@pytest.mark.parametrize("existing", ["", FOREIGN_SIGNATURE % "a"])
async def test_ses_gets_one_rsa_signature_that_survives_its_header_changes(existing: str):
    message = outbox(mime=existing + DATED, dkim=ED)
    transaction = await plan_for("ses", Harness(state_key(headers=("Date",))), message)
    content = (await transaction.prepare_for_peer(transaction, PLAIN)).content
    assert content.endswith(DATED.encode())
    assert signers(content.replace(b"<1@example.com>", b"<ses>").replace(b"12:00", b"12:01")) == ["rsa.example.com"]


@pytest.mark.parametrize(("provider", "kept"), [("ses", "a"), ("gmail", "ab")])
async def test_surplus_signatures_are_removed_only_for_ses(provider: str, kept: str):
    message = outbox(mime=FOREIGN_SIGNATURE % "a" + FOREIGN_SIGNATURE % "b" + DATED)
    transaction = await plan_for(provider, Harness(), message)
    assert transaction.content.decode() == "".join(FOREIGN_SIGNATURE % name for name in kept) + DATED
