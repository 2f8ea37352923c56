"""Delivery results: the properties of ``results[]``, failure categories, greylisting and idempotency keys."""

from __future__ import annotations

import errno
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trustme
from reference.schema import ATTEMPT

from mtaq.cli.sink.script import PROVIDER_REPLIES
from mtaq.deliver import connector
from mtaq.deliver.attempt import FD_SHORTAGE_DELAY_S
from mtaq.model.errors import BrokerUnavailable, OutOfFiles
from mtaq.net.tls import client_context
from mtaq.protocols.reports.categories import categorize_reply
from mtaq.rules.scopes import Scope
from mtaq.rules.types.pool import Pool, PoolMember
from mtaq.rules.types.throttle import Limits, Throttle
from mtaq.storage.idempotency.local import IdempotencyKeys
from tests.support.delivery import NAMES, START, DeliveryHarness, network_context, options, outbox_json, set_rules
from tests.support.fake_mx import OK, FakeMx, Script

pytestmark = pytest.mark.compiled

GREYLISTED = Script(replies={"RCPT": b"450 4.7.1 Greylisted, please come back in 300 seconds\r\n"})


@asynccontextmanager
async def relay(*scripts: Script, **changes: Any) -> AsyncIterator[tuple[DeliveryHarness, FakeMx]]:
    """A delivery service, and one MX for ``example.com`` with these scripts."""
    extra = {name: changes.pop(name) for name in ("keys", "names", "network") if name in changes}
    async with (
        FakeMx(*scripts) as mx,
        DeliveryHarness(options=options(delivery_port=mx.port, **changes), **extra) as harness,
    ):
        harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
        yield harness, mx


# Result properties.


def server_context(authority: trustme.CA) -> ssl.SSLContext:
    """Return a server TLS context with a certificate issued by *authority*."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    return context


async def test_result_of_authenticated_tls_delivery_has_every_attempt_property():
    """``category`` and ``notice`` are absent, because only failures have them."""
    authority = trustme.CA()
    verified_context = client_context(verified=True)
    authority.configure_trust(verified_context)
    ehlo = OK["EHLO"].replace(b"250-PIPELINING", b"250-DSN\r\n250-AUTH PLAIN\r\n250-STARTTLS\r\n250-PIPELINING")
    script = Script(tls=server_context(authority), replies={"EHLO": ehlo, "AUTH": b"235 2.7.0 welcome\r\n"})
    async with relay(script, network=network_context(verified_tls=verified_context)) as (harness, mx):
        login = {"hostname": mx.ip, "port": mx.port, "username": "mtaq", "password": "secret", "security": "verified"}
        message = outbox_json(smarthost=login)
        await harness.deliver(message)
        result = harness.result("success")
        assert set(result) == {row.name for row in ATTEMPT} - {"category", "notice", "feedback"}
        expected = {
            "attempt": 1, "time": "2026-01-02 03:04:05", "state": "message", "result": "accepted", "mta": "mx.test",
            "from": "127.0.0.1", "to": "127.0.0.1", "code": 250, "status": "2.0.0", "description": "queued as 42",
            "tls-policy": "verified", "authentication": "PLAIN", "messages": 1, "dsn": True,
        }  # fmt: skip
        assert {name: result[name] for name in expected} == expected
        assert result["cipher"]["version"].startswith("TLSv1.")
        assert (result["cipher"]["bits"] >= 128, bool(result["cipher"]["name"])) == (True, True)
        assert result["certificate"]["verified"] is True
        assert result["certificate"].keys() >= {"subject", "issuer", "notafter"}
        assert result["sent"]["data"] == len(message["mime"]) + 3  # and the final dot
        assert result["sent"]["connection"] > result["sent"]["data"]
        assert result["duration"] >= 0
        await harness.deliver(message)
        second_result = harness.queues.stored["success"][1].json["results"][0]
        assert second_result["messages"] == 2
        assert second_result["sent"]["connection"] > result["sent"]["connection"]


async def test_each_attempt_appends_numbered_result_with_time_and_source_ip():
    async with relay(Script(replies={"RCPT": b"450 4.2.0 later\r\n"}), Script(), delivery_idle=0) as (harness, mx):
        await harness.deliver(outbox_json(ips=["127.0.0.2"]))
        [retry] = harness.queues.stored["outbox"]
        await mx.wait_for(lambda: mx.open == 0)
        harness.clock.forward(600)
        await harness.deliver(retry.json)
        [final] = harness.queues.stored["success"]
        summary = [(each["attempt"], each["time"], each["from"], each["state"]) for each in final.json["results"]]
        assert summary == [
            (1, "2026-01-02 03:04:05", "127.0.0.2", "rcptto"),
            (2, "2026-01-02 03:14:05", "127.0.0.2", "message"),
        ]


async def test_result_outcome_header_distinguishes_deferred_from_failed():
    deferring, rejecting = (
        Script(replies={"RCPT": reply}) for reply in (b"450 4.2.0 later\r\n", b"550 5.1.1 unknown\r\n")
    )
    async with relay(deferring, rejecting, delivery_idle=0) as (harness, mx):
        await harness.deliver(outbox_json())
        [retry] = harness.queues.stored["outbox"]
        await mx.wait_for(lambda: mx.open == 0)
        harness.clock.forward(600)
        await harness.deliver(retry.json)
        results = [*harness.queues.stored["retry"], *harness.queues.stored["failure"]]
        assert [result.queue_message.headers["outcome"] for result in results] == ["deferred", "failed"]


@pytest.mark.parametrize(
    "name",
    [name for name in PROVIDER_REPLIES if PROVIDER_REPLIES[name].stage in ("connect", "mail", "rcpt", "message")],
)
async def test_real_provider_replies_are_deferred_or_failed_with_expected_category(name: str):
    """A 4xx reply is retried. A 5xx reply is permanent, except in the greeting."""
    text, reply = PROVIDER_REPLIES[name], PROVIDER_REPLIES[name].fault.reply
    assert reply is not None
    is_transient = reply.is_transient or text.stage == "connect"
    stage = {"connect": "banner", "mail": "MAIL", "rcpt": "RCPT", "message": "content"}[text.stage]
    async with relay(Script(replies={stage: reply.wire})) as (harness, _):
        await harness.deliver(outbox_json())
        result = harness.result("retry" if is_transient else "failure")
        category = categorize_reply(reply.code, reply.status, reply.text)
        assert (result["code"], result.get("status"), result["category"]) == (reply.code, reply.status, category)
        [line] = harness.lines.of("delivery.deferred" if is_transient else "delivery.failed")
        assert line["concerns"] in ("message", "recipient", "host", "site")


# Greylisting.


async def test_greylisted_message_is_retried_from_same_source_ip():
    """Source IPs are normally chosen at random, but a greylisting server remembers the client's IP."""
    addresses = tuple(f"127.0.0.{number}" for number in range(2, 10))
    async with relay(GREYLISTED, Script(), delivery_idle=0, smtp_default_ips=addresses) as (harness, mx):
        for _ in range(6):
            mx.scripts[:] = [*([Script()] * len(mx.dialogs)), GREYLISTED, Script()]
            await harness.deliver(outbox_json())
            [retry] = harness.queues.stored.pop("outbox")
            await mx.wait_for(lambda: mx.open == 0)
            [greylisted] = retry.json["results"]
            assert greylisted["category"] == "greylist"
            await harness.deliver({**retry.json, "nextattempt": None})
            assert mx.mail[-1].client_ip == greylisted["from"]
            await mx.wait_for(lambda: mx.open == 0)
        assert len({mail.client_ip for mail in mx.mail}) > 1


async def test_greylisted_message_is_retried_from_same_pool_ip_if_still_in_pool():
    async with relay() as (harness, mx):
        members = tuple(PoolMember(f"127.0.0.{number}") for number in range(2, 10))
        set_rules(harness.control, "pools", Pool(created_at=START, name="bulk", members=members))
        for source, expected in [("127.0.0.7", {"127.0.0.7"}), ("127.0.0.99", {member.ip for member in members})]:
            before = [{"attempt": 1, "category": "greylist", "from": source}]
            await harness.deliver(outbox_json(pool="bulk", results=before))
            assert mx.mail[-1].client_ip in expected


# Idempotency keys.


@asynccontextmanager
async def relay_with_idempotency_keys(
    directory: Path, *scripts: Script, **changes: Any
) -> AsyncIterator[tuple[DeliveryHarness, FakeMx]]:
    """A relay that keeps idempotency keys in *folder*."""
    keys = IdempotencyKeys(directory)
    async with relay(*scripts, keys=keys, **changes) as (harness, mx):
        yield harness, mx
    await keys.close()


def order(
    message_id: str | None = "one", recipient: str = "bob@example.com", key: str = "invoice 4711"
) -> dict[str, Any]:
    """Return a message with an idempotency key."""
    message = {**outbox_json(recipient), "idempotency-key": key, "message-id": message_id}
    return {name: value for name, value in message.items() if value is not None}


async def test_second_message_with_same_idempotency_key_fails_without_bounce(tmp_path: Path):
    """Its result names the first message. No bounce is sent, because the mail was delivered."""
    names = replace(NAMES, dsn="dsn")
    async with relay_with_idempotency_keys(tmp_path, names=names) as (harness, mx):
        await harness.deliver(order("one"))
        await harness.deliver(order("two"))
        assert len(mx.mail) == 1
        result = harness.result("failure")
        assert (result["state"], result["result"], result["category"]) == ("process", "invalid", "other")
        assert "message one" in result["description"]
        assert harness.queues.stored["dsn"] == []


async def test_idempotency_key_applies_per_recipient_ignoring_domain_case(tmp_path: Path):
    async with relay_with_idempotency_keys(tmp_path) as (harness, mx):
        for message in (order("one"), order("two", "eve@example.com"), order("three", key="invoice 4712")):
            await harness.deliver(message)
        assert len(mx.mail) == 3
        await harness.deliver(order("four", "bob@EXAMPLE.com"))
        assert len(mx.mail) == 3


async def test_idempotency_key_does_not_block_retry_or_redelivery_of_same_message(tmp_path: Path):
    async with relay_with_idempotency_keys(
        tmp_path, Script(replies={"RCPT": b"450 4.2.0 later\r\n"}), Script(), delivery_idle=0
    ) as (
        harness,
        mx,
    ):
        await harness.deliver(order("one"))
        [retry] = harness.queues.stored["outbox"]
        await mx.wait_for(lambda: mx.open == 0)
        harness.clock.forward(600)
        await harness.deliver(retry.json)
        await harness.deliver(order("one"), redelivered=True)
        assert [len(mx.mail), harness.queues.stored["failure"]] == [3, []]


async def test_republished_json_without_message_id_is_sent_once_per_idempotency_key(tmp_path: Path):
    """A script may publish again when it gets no confirm, with or without an AMQP ``message_id``."""
    async with relay_with_idempotency_keys(tmp_path) as (harness, mx):
        for message_id in ("m1", "m2", "", ""):
            await harness.deliver(order(None), publish_id=message_id)
        assert len(mx.mail) == 1
        assert "without message-id" in harness.queues.stored["failure"][-1].json["results"][0]["description"]


async def test_redelivered_message_without_ids_is_not_blocked_by_its_own_idempotency_key(tmp_path: Path):
    keys = IdempotencyKeys(tmp_path)
    async with relay(Script(drop=frozenset({"banner"})), keys=keys) as (harness, _):
        await harness.deliver(order(None), publish_id="")
    async with relay(keys=keys) as (harness, mx):
        await harness.deliver(order(None), publish_id="", redelivered=True)
        assert len(mx.mail) == 1
    await keys.close()


@pytest.mark.parametrize("message_id", ["m1", ""])
async def test_throttled_message_keeps_its_idempotency_key_while_delayed(tmp_path: Path, message_id: str):
    """Its AMQP ``message_id`` may have changed by the time it returns from the delay queue."""
    async with relay_with_idempotency_keys(tmp_path, smtp_sink_address="127.0.0.1", smtp_sink_port=1) as (harness, mx):
        harness.pipeline.reload(options(smtp_sink_address="127.0.0.1", smtp_sink_port=mx.port))
        limits = Limits(messages_per_minute=1.0)
        entry = Throttle(created_at=START, scope=Scope(domain="example.com"), limits=limits)
        set_rules(harness.control, "throttles", entry)
        await harness.deliver(order("first", key="another"))
        await harness.deliver(order(None), publish_id=message_id)
        [parked] = harness.queues.stored.pop("outbox")
        set_rules(harness.control, "throttles")
        harness.clock.forward(parked.delay_s)
        await harness.deliver(
            parked.queue_message.body,
            publish_id=parked.queue_message.publish_id,
            headers=dict(parked.queue_message.headers),
        )
        assert len(mx.mail) == 2


async def test_idempotency_key_expires_after_ttl(tmp_path: Path):
    """``idempotency-ttl`` counts from the first use of the key."""
    now = [1e9]
    keys = IdempotencyKeys(tmp_path, clock=lambda: now[0])
    async with relay(keys=keys, idempotency_ttl=100) as (harness, mx):
        await harness.deliver(order("one"))
        now[0] += 99
        await harness.deliver(order("two"))
        now[0] += 2
        await harness.deliver(order("three"))
        assert len(mx.mail) == 2
    await keys.close()


async def test_delivery_waits_while_idempotency_key_store_is_unavailable(tmp_path: Path):
    class FailingKeyStore:
        def __init__(self) -> None:
            self.failures = 3

        async def claim(self, key: bytes, owner: str, *, ttl_s: int) -> str:
            if self.failures:
                self.failures -= 1
                raise BrokerUnavailable("disk full")
            return owner

    async with relay(keys=FailingKeyStore()) as (harness, mx):
        await harness.deliver(order())
        assert (len(mx.mail), harness.slept) == (1, [0.5] * 3)


async def test_mail_without_idempotency_key_creates_no_key_store_files(tmp_path: Path):
    directory = tmp_path / "keys"
    async with relay_with_idempotency_keys(directory) as (harness, mx):
        await harness.deliver(outbox_json())
        assert (len(mx.mail), directory.exists()) == (1, False)


# Address validation and 8-bit content.


@pytest.mark.parametrize(
    ("option", "message", "status"),
    [
        ("validate_recipient", {"recipient": "bob..smith@example.com"}, "5.1.3"),
        ("validate_envelope", {"envelope": "ada..l@example.org"}, "5.1.7"),
    ],
)
async def test_loose_address_validation_accepts_double_dots_but_not_line_breaks(
    option: str, message: dict[str, str], status: str
):
    """Strict validation rejects the double dots too."""
    async with relay(**{option: "strict"}) as (harness, mx):
        await harness.deliver({**outbox_json(), **message})
        result = harness.result("failure")
        assert (result["state"], result["result"], result["status"]) == ("process", "invalid", status)
        harness.pipeline.reload(options(delivery_port=mx.port, **{option: "loose"}))
        await harness.deliver({**outbox_json(), **message})
        assert len(mx.mail) == 1
        [(name, value)] = message.items()
        await harness.deliver({**outbox_json(), name: value.replace("..", "\r\n")})
        assert [len(mx.mail), len(harness.queues.stored["failure"])] == [1, 2]


@pytest.mark.parametrize("converts", [True, False])
async def test_declared_8bit_content_is_converted_for_server_without_8bitmime_if_enabled(converts: bool):
    mime = "Content-Type: text/plain; charset=utf-8\r\nContent-Transfer-Encoding: 8bit\r\n\r\nGrüße\r\n"
    async with relay(Script(replies={"EHLO": b"250 mx\r\n"}), delivery_convert_8bit=converts) as (harness, mx):
        await harness.deliver(outbox_json(mime=mime))
        encoded = mime.replace("8bit", "quoted-printable").replace("Grüße", "Gr=C3=BC=C3=9Fe")
        assert mx.mail[0].content.decode() == (encoded if converts else mime)


async def test_undeclared_8bit_content_is_sent_unchanged_to_server_without_8bitmime():
    """Without a declared charset, it cannot be converted safely."""
    async with relay(Script(replies={"EHLO": b"250 mx\r\n"}), Script()) as (harness, mx):
        await harness.deliver(outbox_json(mime="Subject: hi\r\n\r\nGrüße\r\n"))
        assert mx.mail[0].commands[0] == "MAIL FROM:<ada@example.org>"
        assert mx.mail[0].content == "Subject: hi\r\n\r\nGrüße\r\n".encode()


# Local errors that do not count as an attempt.


@pytest.mark.parametrize("where", ["look-up", "connection"])
async def test_file_descriptor_shortage_reschedules_message_without_counting_attempt(
    where: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    error = OSError(errno.EMFILE, "Too many open files")

    async def connect(*_: Any, **__: Any) -> None:
        raise error

    monkeypatch.setattr(connector, "connect", connect)
    async with DeliveryHarness() as harness:
        harness.resolver.add("example.com", (10, "mx.example.com", "127.0.0.9"))
        if where == "look-up":
            harness.resolver.mx["example.com"] = OutOfFiles(error.strerror)
        await harness.deliver(outbox_json())
        [waiting] = harness.queues.stored["outbox"]
        assert 0 < waiting.delay_s <= FD_SHORTAGE_DELAY_S
        assert "results" not in waiting.json
        assert "Too many open files" in str(harness.lines.of("delivery.waiting"))
