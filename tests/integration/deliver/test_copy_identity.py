"""Delivery sends each copy once, under one ID, and never mistakes different mail for a duplicate."""

from __future__ import annotations

import hashlib
from contextlib import asynccontextmanager
from dataclasses import replace

import orjson
import pytest

from mtaq.client.encoding import encode_new_message, new_copy_id
from mtaq.model.copies import RECEIVED_STEP, compute_checksum, compute_digest, format_amqp_id
from mtaq.model.times import format_time
from tests.support.delivery import NAMES, DeliveryHarness, FakeEntry, options, outbox_json
from tests.support.fake_mx import OK, FakeMx, Script

pytestmark = pytest.mark.compiled

MIME = "Message-ID: <1@example.org>\r\nSubject: Invoice\r\n\r\nHello\r\n"
MAIL = outbox_json(mime=MIME)
DEFER, REJECT = b"451 4.3.0 later\r\n", b"550 5.1.1 no such user\r\n"


@asynccontextmanager
async def relay(*rcpt_replies):
    replies = {"RCPT": [*rcpt_replies, OK["RCPT"]], "DATA": [*[b"554 no\r\n"] * len(rcpt_replies), OK["DATA"]]}
    async with (
        FakeMx(Script(replies=replies)) as mx,
        DeliveryHarness(
            options=options(smarthost="127.0.0.1", smarthost_port=mx.port), names=replace(NAMES, dsn="outbox")
        ) as harness,
    ):
        yield harness, mx


def new_amqp_id(mail=MAIL):
    return encode_new_message(mail, new_copy_id()).publish_id


async def deliver_again(harness, stored, **headers):
    message = stored.queue_message
    harness.clock.forward(stored.delay_s)
    await harness.deliver(message.body, publish_id=message.publish_id, headers={**message.headers, **headers})


@pytest.mark.parametrize("amqp_id", [new_amqp_id(), "mtaq-copy-1", "order-1", ""])
@pytest.mark.parametrize("mime", [MIME, {"subject": "Hello {$name}", "text": "Hello"}])
async def test_copy_id_is_unchanged_by_delay_dead_lettering_and_retry(amqp_id, mime):
    """The copy ID identifies one recipient's copy of a message in logs and results."""
    async with relay(DEFER) as (harness, mx):
        delayed = format_time(harness.clock().replace(year=2026, month=1, day=3))
        await harness.deliver(MAIL | {"mime": mime, "data": {"name": "Bob"}, "delayed": delayed}, publish_id=amqp_id)
        parked = harness.queues.stored["outbox"].pop()
        harness.queues.missing = {"outbox"}
        await deliver_again(harness, parked)
        harness.queues.missing = set()
        harness.clock.forward(600)
        await deliver_again(harness, harness.queues.stored["dead"].pop(), redelivered=True)

        events = [record for record in harness.lines.records if "copy_id" in record]
        assert [record["event"] for record in events] == [
            "delivery.parked", "delivery.deferred", "outbox.dead", "delivery.delivered",
        ]  # fmt: skip
        assert {record["copy_id"] for record in events} == {harness.queues.stored["results"][0].json["copy-id"]}
        assert len(mx.mail) == 1


async def test_requeued_dead_letter_is_retried_despite_earlier_journal_entry():
    async with relay(DEFER) as (harness, mx):
        harness.queues.max_bytes = len(orjson.dumps(MAIL))
        await harness.deliver(MAIL, publish_id=new_amqp_id())
        harness.queues.max_bytes = 1 << 20
        await deliver_again(harness, harness.queues.stored["dead"][0], redelivered=True)
        assert len(mx.mail) == 1


@pytest.mark.parametrize("amqp_id", [new_amqp_id(), "mtaq-copy-1"])
async def test_different_messages_sharing_one_amqp_id_are_each_delivered_once(amqp_id):
    copies = [MAIL | {"recipient": f"member{number}@example.com"} for number in range(3)]
    copies.append(copies[0] | {"mime": MIME.replace("Invoice", "Reminder")})
    copies.append(copies[0] | {"mime": MIME.replace("Hello", "The second invoice")})
    copies.append(copies[0] | {"route": "default"})
    async with relay() as (harness, mx):
        for run in range(2):
            for copy in copies:
                await harness.deliver(copy | {"checked-at": run}, publish_id=amqp_id)
        assert len(mx.mail) == len(harness.lines.of("delivery.duplicate")) == len(copies)
        if not amqp_id.startswith("mtaq-copy"):
            assert len({stored.json["copy-id"] for stored in harness.queues.stored["results"]}) == len(copies)


@pytest.mark.parametrize("digest", [compute_digest(MAIL), ""])
async def test_inbound_message_forwarded_to_outbox_twice_is_delivered_once(digest):
    amqp_id = format_amqp_id(new_copy_id(), compute_checksum(MAIL), step=RECEIVED_STEP + digest)
    async with relay() as (harness, mx):
        for _ in range(2):
            await harness.deliver(MAIL, publish_id=amqp_id)
            harness.claims.here.clear()
        assert len(mx.mail) == 1


async def test_message_published_twice_with_same_custom_amqp_message_id_is_delivered_twice():
    async with relay() as (harness, mx):
        for _ in range(2):
            await harness.deliver(MAIL, publish_id="nightly-report")
        assert len(mx.mail) == 2


@pytest.mark.parametrize("reply", [DEFER, REJECT])
async def test_processing_a_message_twice_after_crash_sends_its_retry_or_bounce_only_once(reply):
    amqp_id = new_amqp_id()
    async with relay(reply) as (harness, mx):
        for stamp in ("first", "second"):
            await harness.deliver(MAIL | {"checked-at": stamp}, publish_id=amqp_id, redelivered=True)
            for entry in harness.journal.entries.values():
                entry.settled = False  # as after a crash, so that the second copy publishes the follow-up again
        follow_ups = list(harness.queues.stored["outbox"])
        assert len(follow_ups) == 2
        for stored in follow_ups:
            await deliver_again(harness, stored)
        assert len(mx.mail) == 1


async def test_redelivered_message_without_amqp_id_republishes_identical_result():
    async with relay() as (harness, _):
        await harness.deliver(MAIL, publish_id="")
        for entry in harness.journal.entries.values():
            entry.settled = False
        await harness.deliver(MAIL, publish_id="", redelivered=True)
        first, second = harness.queues.stored["results"]
        assert first.json == second.json


@pytest.mark.parametrize("replies", [(REJECT,), ()], ids=["failed", "delivered"])
async def test_reimported_message_is_sent_again_only_if_its_earlier_delivery_failed(replies):
    amqp_id = new_amqp_id()
    async with relay(*replies) as (harness, mx):
        await harness.deliver(MAIL, publish_id=amqp_id)
        for redelivered in (False, True):
            await harness.deliver(MAIL, publish_id=amqp_id, headers={"imported": "1"}, redelivered=redelivered)
        assert len(mx.mail) == 1
        assert len(harness.lines.of("delivery.delivered")) == 1


@pytest.mark.parametrize("amqp_id", ["mtaq-copy-1", new_amqp_id(), "order-1"])
async def test_journal_entry_from_version_0_2_prevents_duplicate_delivery(amqp_id):
    body = orjson.dumps(MAIL)
    key = hashlib.sha256(amqp_id.encode() + b"\0" + (b"" if amqp_id == "mtaq-copy-1" else body)).digest()
    async with relay() as (harness, mx):
        harness.journal.entries[key] = FakeEntry({"outcome": "delivered"}, settled=True)
        await harness.deliver(body, publish_id=amqp_id, redelivered=True)
        assert (mx.mail, len(harness.lines.of("delivery.duplicate"))) == ([], 1)


@pytest.mark.parametrize(("step", "redelivered"), [("in", False), ("", True), ("f" * 16, True)])
async def test_journal_entry_from_version_0_3_prevents_duplicate_delivery(step, redelivered):
    checksum = compute_checksum(MAIL)
    amqp_id = format_amqp_id(new_copy_id(), checksum, step=step)
    async with relay() as (harness, mx):
        key = hashlib.sha256(f"{amqp_id} {checksum}".encode()).digest()
        harness.journal.entries[key] = FakeEntry({"outcome": "delivered"}, settled=True)
        await harness.deliver(MAIL, publish_id=amqp_id, redelivered=redelivered)
        assert (mx.mail, len(harness.lines.of("delivery.duplicate"))) == ([], 1)


@pytest.mark.parametrize("is_legacy", [False, True])
async def test_success_result_republished_to_outbox_is_delivered_only_to_new_recipients(is_legacy):
    async with relay() as (harness, mx):
        await harness.deliver(MAIL | {"keepmime": True})
        result = harness.queues.stored["results"][0].json
        if is_legacy:
            del result["copy-id"], result["results"][0]["recipient"]
        await harness.deliver(result)
        assert "mtaq resend" in harness.queues.stored["dead"][0].queue_message.headers["reason"]
        await harness.deliver(result | {"recipient": "archive@example.com"})
        await harness.deliver(harness.queues.stored["results"][1].json | {"recipient": "BOB@example.com"})
        assert (len(mx.mail), len(harness.queues.stored["dead"])) == (2, 2)


async def test_failure_result_republished_to_outbox_is_dead_lettered_after_10_rejections():
    async with relay(*[REJECT] * 20) as (harness, _):
        message = MAIL | {"keepmime": True, "envelope": "", "queues": {"dsn": None}}
        for _ in range(11):
            await harness.deliver(message)
            message = harness.queues.stored["results"][-1].json
        assert len(harness.queues.stored["results"]) == 10
        assert "rejected 10 times" in harness.queues.stored["dead"][-1].queue_message.headers["reason"]


@pytest.mark.parametrize(
    ("count", "is_returned", "is_sent"), [(99, True, True), (100, True, False), (100, False, True)]
)
async def test_result_republished_to_outbox_is_dead_lettered_after_100_attempts(count, is_returned, is_sent):
    message = MAIL | {"results": [{"state": "connect", "result": "timeout"}] * count, "maxattempts": 1000}
    async with relay() as (harness, mx):
        await harness.deliver(message | ({"copy-id": "earlier"} if is_returned else {}))
        assert (len(mx.mail), len(harness.queues.stored["dead"])) == (is_sent, not is_sent)


async def test_identical_redelivered_messages_without_amqp_id_are_both_sent():
    async with relay() as (harness, mx):
        for _ in range(2):
            await harness.deliver(MAIL, publish_id="", redelivered=True)
        assert (len(mx.mail), len(harness.lines.of("delivery.uncertain"))) == (2, 1)
