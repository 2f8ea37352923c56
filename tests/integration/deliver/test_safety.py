"""Delivery acks only durable outcomes, never sends a message twice, and always reaches an outcome."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import orjson
import pytest

from mtaq.deliver.report import REDELIVERED
from mtaq.model.errors import BrokerUnavailable, NoSuchDomain, ResolverTimeout, TopologyMismatch
from mtaq.model.queue_message import BrokerState
from mtaq.model.times import format_time
from mtaq.storage.journal.claims import Claims
from mtaq.storage.journal.file import Journal
from tests.support.delivery import NAMES, START, DeliveryHarness, options, outbox_json
from tests.support.fake_mx import FakeMx, Script
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.compiled


@asynccontextmanager
async def relay(*scripts: Script, **changes) -> AsyncIterator[tuple[DeliveryHarness, FakeMx]]:
    """A delivery service, and one MX for ``example.com`` with these scripts."""
    world_changes = {name: changes.pop(name) for name in ("names", "declare", "journal", "claims") if name in changes}
    async with (
        FakeMx(*scripts) as mx,
        DeliveryHarness(options=options(delivery_port=mx.port, **changes), **world_changes) as harness,
    ):
        harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
        yield harness, mx


def published(stored):
    """Return a published message without its ``arrived`` header, which has the time at which it was consumed."""
    headers = {name: value for name, value in stored.queue_message.headers.items() if name != "arrived"}
    return replace(stored.queue_message, headers=headers)


TRANSIENT = Script(replies={"RCPT": b"450 4.2.0 later\r\n"})
PERMANENT = Script(replies={"RCPT": b"550 5.1.1 no\r\n"})


# The order of journal, results and ack.


@pytest.mark.parametrize(
    ("script", "history"),
    [
        (Script(), ["record", "publish success", "publish results", "settle", "ack"]),
        (PERMANENT, ["record", "publish failure", "publish results", "settle", "ack"]),
        (TRANSIENT, ["record", "publish outbox", "publish retry", "settle", "ack"]),
    ],
    ids=["delivered", "failed", "deferred"],
)
async def test_delivery_writes_journal_then_publishes_results_then_acks(script, history):
    async with relay(script) as (harness, _):
        await harness.deliver(outbox_json())
        assert harness.history == history


async def test_ack_waits_for_results_during_broker_outage_without_resending():
    async with relay() as (harness, mx):
        harness.queues.down = True
        consumed = harness.queues.dispatch(outbox_json())
        await mx.wait_for(lambda: mx.mail)
        while len(harness.slept) < 10:
            await asyncio.sleep(0.001)
        assert harness.history == ["record"]
        assert harness.slept[:7] == [0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 30.0]
        harness.queues.down = False
        assert await consumed.outcome() == "ack"
        assert harness.history == ["record", "publish success", "publish results", "settle", "ack"]
        assert len(mx.mail) == 1


async def test_results_are_not_published_until_journal_write_succeeds():
    async with relay() as (harness, mx):
        harness.journal.failures = [BrokerUnavailable("disk full")] * 3
        await harness.deliver(outbox_json())
        assert harness.slept == [0.5, 1.0, 2.0]
        assert harness.history == ["record", "publish success", "publish results", "settle", "ack"]
        assert len(mx.mail) == 1


async def test_no_delivery_starts_while_journal_is_unwritable():
    """Mail sent in that state would be sent again after a restart."""
    async with relay() as (harness, mx):
        harness.journal.state = BrokerState.DOWN
        consumed = harness.queues.dispatch(outbox_json())
        while len(harness.slept) < 10:
            await asyncio.sleep(0.001)
        assert mx.dialogs == []
        harness.journal.state = BrokerState.UP
        assert await consumed.outcome() == "ack"
        assert len(mx.mail) == 1


async def test_shutdown_requeues_message_waiting_for_journal():
    async with relay() as (harness, mx):
        harness.journal.state = BrokerState.DOWN
        consumed = harness.queues.dispatch(outbox_json())
        while not harness.slept:
            await asyncio.sleep(0.001)
        await harness.service.stop(grace_s=20)
        assert consumed.settled.result() == "requeue"
        assert mx.dialogs == []


@pytest.mark.plain
async def test_exception_while_logging_outcome_does_not_cause_duplicate_delivery():
    async with relay() as (harness, mx):
        message, report = outbox_json(), harness.service._logger.log_outcome
        harness.service._logger.log_outcome = lambda *_: 1 / 0
        assert await harness.deliver(message, publish_id="m1") == "requeue"
        harness.service._logger.log_outcome = report
        assert await harness.deliver(message, publish_id="m1", redelivered=True) == "ack"
        assert len(mx.mail) == 1
        assert len(harness.queues.stored["success"]) == 1


# Duplicate detection.


async def test_redelivery_of_completed_message_is_acked_without_resending():
    async with relay() as (harness, mx):
        message = outbox_json()
        await harness.deliver(message, publish_id="m1")
        del harness.history[:]
        assert await harness.deliver(message, publish_id="m1", redelivered=True) == "ack"
        assert harness.history == ["ack"]
        assert len(mx.mail) == 1
        [line] = harness.lines.of("delivery.duplicate")
        assert line["outcome"] == "delivered"


@pytest.mark.parametrize("script", [Script(), TRANSIENT, PERMANENT])
async def test_redelivery_after_crash_republishes_identical_results_without_resending(script):
    async with relay(script) as (harness, mx):
        message = outbox_json()
        await harness.deliver(message, publish_id="m1")
        first, dialogs = dict(harness.queues.stored), [list(dialog) for dialog in mx.dialogs]
        for entry in harness.journal.entries.values():
            entry.settled = False
        harness.queues.stored.clear()
        harness.clock.forward(60)
        del harness.history[:]
        assert await harness.deliver(message, publish_id="m1", redelivered=True) == "ack"
        assert {queue: [published(stored) for stored in queued] for queue, queued in harness.queues.stored.items()} == {
            queue: [published(stored) for stored in queued] for queue, queued in first.items()
        }
        assert "record" not in harness.history
        assert harness.history[-2:] == ["settle", "ack"]
        assert [dialog for dialog in mx.dialogs if "DATA" in dialog] == [d for d in dialogs if "DATA" in d]


async def test_duplicate_retry_message_is_sent_only_once():
    async with relay(TRANSIENT, Script(), delivery_idle=0) as (harness, mx):
        await harness.deliver(outbox_json())
        [retry] = harness.queues.stored["outbox"]
        harness.clock.forward(retry.delay_s)
        for _ in range(2):
            assert await harness.deliver(retry.queue_message.body, publish_id=retry.queue_message.publish_id) == "ack"
        assert [dialog.count("DATA") for dialog in mx.dialogs] == [1, 1]
        assert len(harness.lines.of("delivery.duplicate")) == 1


async def test_broker_redelivery_of_message_being_sent_waits_and_is_not_sent_again():
    async with relay() as (harness, mx):
        mx.gate.clear()
        first = harness.queues.dispatch(outbox_json(), publish_id="m1")
        await mx.wait_for(lambda: mx.dialogs and mx.dialogs[0][-1:] == ["DATA"])
        second = harness.queues.dispatch(outbox_json(), publish_id="m1", redelivered=True)
        while len(harness.slept) < 3:
            await asyncio.sleep(0.001)
        assert not second.settled.done()
        mx.gate.set()
        assert [await first.outcome(), await second.outcome()] == ["ack", "ack"]
        assert len(mx.mail) == 1
        assert harness.claims.held == set()


async def test_message_given_to_two_workers_is_sent_only_once(tmp_path: Path):
    is_waiting = asyncio.Event()

    async def wait_for_first_worker(seconds):
        is_waiting.set()
        await first.outcome()

    async with AsyncExitStack() as stack:
        mx = await stack.enter_async_context(FakeMx())
        harnesses = []
        for _ in range(2):
            journal, claims = Journal(tmp_path), Claims(tmp_path / "claims")
            await journal.start()
            stack.push_async_callback(journal.close)
            stack.callback(claims.close)
            harness = DeliveryHarness(
                options=options(delivery_port=mx.port), journal=journal, claims=claims, sleep=wait_for_first_worker
            )
            harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
            harnesses.append(await stack.enter_async_context(harness))
        mx.gate.clear()
        one, other = harnesses
        first = one.queues.dispatch(outbox_json(), publish_id="m1")
        await mx.wait_for(lambda: mx.dialogs and mx.dialogs[0][-1:] == ["DATA"])
        second = other.queues.dispatch(outbox_json(), publish_id="m1", redelivered=True)
        await asyncio.wait_for(is_waiting.wait(), MAX_WAIT_S)
        mx.gate.set()
        assert [await first.outcome(), await second.outcome()] == ["ack", "ack"]
        assert (len(mx.dialogs), len(mx.mail)) == (1, 1)
        assert len(other.lines.of("delivery.duplicate")) == 1


async def test_identical_json_published_twice_is_delivered_twice():
    async with relay() as (harness, mx):
        for message_id in (None, None, "", ""):
            await harness.deliver(outbox_json(), publish_id=message_id)
        both = [harness.queues.dispatch(outbox_json(), publish_id="") for _ in range(2)]
        for consumed in both:
            assert await consumed.outcome() == "ack"
        assert len(mx.mail) == 6


async def test_first_delivery_attempt_skips_journal_lookup():
    """The lookup would slow down every message."""
    async with relay() as (harness, mx):
        for message_id in (None, ""):
            await harness.deliver(outbox_json(), publish_id=message_id)
        assert len(mx.mail) == 2
        assert harness.journal.asked == 0


async def test_redelivered_header_from_script_triggers_duplicate_check():
    async with relay() as (harness, mx):
        for _ in range(2):
            await harness.deliver(outbox_json(), publish_id="m1", headers={"redelivered": True})
        assert len(mx.mail) == 1


async def test_duplicate_is_detected_when_original_arrives_after_copy_marked_as_redelivered():
    """After a broker crash, two publishes of one message can arrive in either order."""
    async with relay() as (harness, mx):
        await harness.deliver(outbox_json(), publish_id="m1", headers={"redelivered": True})
        await harness.deliver(outbox_json(), publish_id="m1")
        assert len(mx.mail) == 1
        assert len(harness.lines.of("delivery.duplicate")) == 1


async def test_message_locked_by_another_worker_is_postponed_with_same_id():
    async with relay() as (harness, mx):
        try_claim, harness.claims.try_claim = harness.claims.try_claim, lambda key: False
        assert await harness.deliver(outbox_json(), publish_id="m1", headers={"traceparent": "t"}) == "ack"
        assert harness.history == ["publish outbox", "ack"]
        [postponed] = harness.queues.stored["outbox"]
        assert (postponed.delay_s, postponed.json, postponed.queue_message.publish_id) == (60, outbox_json(), "m1")
        assert postponed.queue_message.headers == {"traceparent": "t", "redelivered": True, "parked-reason": "other"}
        harness.claims.try_claim = try_claim
        for _ in range(2):
            await harness.deliver(
                postponed.queue_message.body, publish_id="m1", headers=dict(postponed.queue_message.headers)
            )
        assert len(mx.mail) == 1


async def test_message_without_id_waits_for_other_workers_lock_instead_of_being_postponed():
    """If it were postponed or requeued, it could be mistaken for the other worker's message and never be sent."""
    async with relay() as (harness, mx):
        try_claim, harness.claims.try_claim = harness.claims.try_claim, lambda key: False
        consumed = harness.queues.dispatch(outbox_json(), publish_id="")
        while len(harness.slept) < 200:
            await asyncio.sleep(0.001)
        assert not consumed.settled.done()
        harness.claims.try_claim = try_claim
        assert await consumed.outcome() == "ack"
        assert len(mx.mail) == 1


async def test_worker_stops_waiting_for_message_lock_when_broker_connection_is_lost():
    """The broker redelivers the message, so each reconnect would otherwise add another waiter."""
    async with relay() as (harness, _):
        harness.claims.try_claim = lambda key: False
        consumed = harness.queues.dispatch(outbox_json(), publish_id="m1")
        while len(harness.slept) < 3:
            await asyncio.sleep(0.001)
        consumed.is_stale = True
        assert await consumed.outcome() == "requeue"


async def test_on_disk_journal_prevents_duplicate_delivery_after_restart(tmp_path: Path):
    message = outbox_json()
    async with FakeMx() as mx:
        for number in range(2):
            journal, claims = Journal(tmp_path), Claims(tmp_path / "claims")
            await journal.start()
            async with DeliveryHarness(
                options=options(delivery_port=mx.port), journal=journal, claims=claims
            ) as harness:
                harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
                assert await harness.deliver(message, publish_id="m1", redelivered=number > 0) == "ack"
            await journal.close()
            claims.close()
        assert len(mx.mail) == 1


# Every message reaches an outcome.


async def test_deferred_message_returns_to_outbox_with_properties_and_attempt_history():
    async with relay(TRANSIENT) as (harness, _):
        message = outbox_json(
            tags=["x"], strange={"a": [1]}, nextattempt={"note": "kept"}, results=[{"attempt": 1, "state": "dns"}]
        )
        await harness.deliver(message, headers={"traceparent": "00-1-2-03", "x-death": "no"})
        [retry] = harness.queues.stored["outbox"]
        assert retry.delay_s == 600
        assert retry.queue_message.type == "mtaq.outbox.v1"
        assert published(retry).headers == {"traceparent": "00-1-2-03", "parked-site": "mx.example.com"}
        assert (retry.queue_message.priority, retry.queue_message.correlation_id) == (3, "test.1")
        body = retry.json
        assert body.pop("copy-id") == harness.queues.stored["retry"][0].json["copy-id"]
        assert body["nextattempt"] == {"note": "kept", "time": "2026-01-02 03:14:05"}
        assert body["seen"] == "2026-01-02 03:04:05"
        assert [item["attempt"] for item in body["results"]] == [1, 2]
        assert {**body, "results": 0, "nextattempt": 0, "seen": 0} == {
            **message, "results": 0, "nextattempt": 0, "seen": 0,
        }  # fmt: skip
        copy = harness.queues.stored["retry"][0].json
        assert copy["results"] == body["results"]
        assert "mime" not in copy


async def test_retries_follow_configured_intervals_until_message_expires():
    async with relay(TRANSIENT, retry_interval=(600, 3600), max_delivertime=10_000) as (harness, _):
        body, message_id, waits = orjson.dumps(outbox_json()), None, []
        while True:
            await harness.deliver(body, publish_id=message_id)
            if not harness.queues.stored["outbox"]:
                break
            retry = harness.queues.stored["outbox"].pop()
            waits.append(retry.delay_s)
            harness.clock.forward(retry.delay_s)
            body, message_id = retry.queue_message.body, retry.queue_message.publish_id
        assert waits == [600, 3600, 3600]
        [failure] = harness.queues.stored["failure"]
        assert [item["attempt"] for item in failure.json["results"]] == [1, 2, 3, 4]
        assert failure.json["results"][-1]["code"] == 450


@pytest.mark.parametrize(
    ("properties", "queue", "attempts"),
    [
        ({"maxattempts": 1}, "failure", 1),
        ({"maxattempts": 2}, "retry", 1),
        ({"retries": [7]}, "retry", 1),
        ({"maxdelivertime": format_time(START + timedelta(minutes=9))}, "failure", 1),
        ({"maxdelivertime": format_time(START)}, "failure", 0),
    ],
)
async def test_message_retry_and_expiry_properties_override_configuration(properties, queue, attempts):
    async with relay(TRANSIENT) as (harness, mx):
        await harness.deliver(outbox_json(**properties))
        result = harness.result(queue)
        assert len(mx.dialogs) == attempts
        if not attempts:
            assert (result["state"], result["result"]) == ("process", "timeout")
        if "retries" in properties:
            assert harness.queues.stored["outbox"][0].delay_s == 7


async def test_scheduled_message_is_delayed_unchanged_and_later_sent_once():
    async with relay() as (harness, mx):
        message = outbox_json(nextattempt={"time": format_time(START + timedelta(days=40))})
        await harness.deliver(message)
        assert harness.history == ["publish outbox", "ack"]
        [parked] = harness.queues.stored["outbox"]
        assert parked.json == message
        assert parked.delay_s == timedelta(days=40).total_seconds()
        harness.clock.forward(parked.delay_s)
        for _ in range(2):  # a crash between publish and ack leaves two
            await harness.deliver(
                parked.queue_message.body,
                publish_id=parked.queue_message.publish_id,
                headers=dict(parked.queue_message.headers),
            )
        assert len(mx.mail) == 1


async def test_duplicates_of_scheduled_message_are_sent_once_even_if_delayed_again():
    async with relay() as (harness, mx):
        message = outbox_json(nextattempt={"time": format_time(START + timedelta(seconds=100))})
        await harness.deliver(message, publish_id="m1")
        await harness.deliver(message, publish_id="m1", redelivered=True)  # the ack of the first was lost
        one, other = harness.queues.stored.pop("outbox")
        harness.clock.forward(98)
        await harness.deliver(
            one.queue_message.body, publish_id=one.queue_message.publish_id, headers=dict(one.queue_message.headers)
        )
        [requeued] = harness.queues.stored["outbox"]
        assert requeued.delay_s == 2
        harness.clock.forward(2)
        for queue_message in (other.queue_message, requeued.queue_message):
            assert queue_message.publish_id == "m1"
            await harness.deliver(
                queue_message.body, publish_id=queue_message.publish_id, headers=dict(queue_message.headers)
            )
        assert len(mx.mail) == 1


async def test_identical_scheduled_messages_without_id_are_both_sent():
    async with relay() as (harness, mx):
        message = outbox_json(nextattempt={"time": format_time(START + timedelta(seconds=100))})
        for _ in range(2):
            await harness.deliver(message, publish_id="")
        harness.clock.forward(100)
        for stored in harness.queues.stored.pop("outbox"):
            queue_message = stored.queue_message
            await harness.deliver(
                queue_message.body, publish_id=queue_message.publish_id, headers=dict(queue_message.headers)
            )
        assert len(mx.mail) == 2


SCHEDULED = outbox_json(nextattempt={"time": format_time(START + timedelta(seconds=100))})


async def deliver_parked(harness: DeliveryHarness, count: int = 1) -> None:
    """Deliver the delayed messages in the outbox, of which there must be *count*."""
    waiting = harness.queues.stored.pop("outbox")
    assert len(waiting) == count
    for stored in waiting:
        queue_message = stored.queue_message
        await harness.deliver(
            queue_message.body, publish_id=queue_message.publish_id, headers=dict(queue_message.headers)
        )


@pytest.mark.parametrize("first", ["copy", "original"])
async def test_scheduled_message_without_id_is_sent_once_after_lost_ack(first: str):
    """The original and its delayed copy may come back in either order."""
    async with relay() as (harness, mx):
        await harness.deliver(SCHEDULED, publish_id="")
        harness.clock.forward(100)
        if first == "copy":
            await deliver_parked(harness)
        assert await harness.deliver(SCHEDULED, publish_id="", redelivered=True) == "ack"
        if first == "original":
            await deliver_parked(harness)
        assert len(mx.mail) == 1
        assert [line["outcome"] for line in harness.lines.of("delivery.duplicate")] == ["parked"]


async def test_scheduled_message_without_id_is_sent_once_after_worker_crash():
    async with relay() as (harness, mx):
        await harness.deliver(SCHEDULED, publish_id="")
        [entry] = harness.journal.entries.values()
        entry.settled = False
        await harness.deliver(SCHEDULED, publish_id="", redelivered=True)
        one, other = harness.queues.stored["outbox"]
        assert published(one) == published(other)
        harness.clock.forward(100)
        await deliver_parked(harness, 2)
        assert len(mx.mail) == 1


@pytest.mark.parametrize("message", [outbox_json(), SCHEDULED], ids=["sent", "parked"])
@pytest.mark.parametrize("lost_acks", [0, 1, 2])
async def test_identical_messages_without_id_are_each_sent_once_after_broker_crash(message, lost_acks: int):
    async with relay() as (harness, mx):
        try_claim, harness.claims.try_claim = harness.claims.try_claim, lambda key: False
        waiting = [harness.queues.dispatch(message, publish_id="") for _ in range(2)]
        while len(harness.slept) < 2:
            await asyncio.sleep(0.001)
        for consumed in waiting:
            consumed.is_stale = True
            assert await consumed.outcome() == "requeue"
        harness.claims.try_claim = try_claim
        for _ in range(2):
            await harness.deliver(message, publish_id="")
        for _ in range(2 + lost_acks):
            await harness.deliver(message, publish_id="", redelivered=True)
        if message is SCHEDULED:
            harness.clock.forward(100)
            await deliver_parked(harness, 4)
        assert len(mx.mail) == 4


async def test_identical_messages_without_id_get_distinct_ids_when_deferred():
    async with relay(TRANSIENT) as (harness, _):
        for _ in range(2):
            await harness.deliver(outbox_json(), publish_id="")
        one, other = harness.queues.stored["outbox"]
        assert one.queue_message.publish_id != other.queue_message.publish_id


async def test_result_in_retry_queue_includes_next_attempt_time():
    async with relay(TRANSIENT) as (harness, _):
        await harness.deliver(outbox_json(nextattempt={"time": format_time(START), "mine": 1}))
        [copy], [requeued] = harness.queues.stored["retry"], harness.queues.stored["outbox"]
        assert copy.json["nextattempt"] == requeued.json["nextattempt"]
        assert copy.json["nextattempt"] == {"time": format_time(START + timedelta(seconds=requeued.delay_s)), "mine": 1}


async def test_scheduled_message_is_dead_lettered_if_outbox_rejects_delayed_copy():
    async with relay() as (harness, mx):
        harness.queues.missing = {"outbox"}
        message = outbox_json(nextattempt={"time": format_time(START + timedelta(days=1))})
        assert await harness.deliver(message) == "ack"
        [dead] = harness.queues.stored["dead"]
        assert dead.json == message
        assert "not due yet" in dead.queue_message.headers["reason"]
        assert mx.dialogs == []


async def test_message_locked_by_another_worker_is_requeued_if_postponing_fails():
    async with relay() as (harness, _):
        harness.claims.try_claim = lambda key: False
        harness.queues.missing = {"outbox"}
        assert await harness.deliver(outbox_json(), publish_id="m1") == "requeue"


@pytest.mark.parametrize(
    ("answer", "queue", "expected"),
    [
        (NoSuchDomain("no such domain"), "failure", ("dns", "error", 550, "5.1.2")),
        (NoSuchDomain("null", null_mx=True), "failure", ("dns", "error", 556, "5.1.10")),
        (ResolverTimeout("silence"), "retry", ("dns", "timeout", 451, "4.4.3")),
    ],
)
async def test_nxdomain_and_null_mx_fail_but_dns_timeout_defers(answer, queue, expected):
    async with relay() as (harness, _):
        harness.resolver.mx["example.com"] = answer
        await harness.deliver(outbox_json())
        result = harness.result(queue)
        assert (result["state"], result["result"], result["code"], result["status"]) == expected


@pytest.mark.parametrize(
    ("properties", "option_changes", "queue"),
    [
        ({"recipient": "nobody"}, {}, "failure"),
        ({"recipient": "a b@example.com"}, {}, "success"),
        ({"recipient": "a b@example.com"}, {"validate_recipient": "strict"}, "failure"),
        ({"recipient": "a\r\nRCPT TO:<b>@example.com"}, {}, "failure"),
        ({"envelope": "nobody"}, {}, "failure"),
        ({"envelope": ".a@example.org"}, {}, "success"),
        ({"envelope": ".a@example.org"}, {"validate_envelope": "strict"}, "failure"),
        ({"envelope": ""}, {}, "success"),
    ],
)
async def test_malformed_sender_or_recipient_fails_delivery_according_to_strict_or_loose_validation(
    properties, option_changes, queue
):
    async with relay(**option_changes) as (harness, _):
        await harness.deliver(outbox_json(**properties))
        result = harness.result(queue)
        if queue == "failure":
            assert (result["state"], result["result"]) == ("process", "invalid")


@pytest.mark.parametrize(
    "body",
    [
        b"not JSON",
        b"[]",
        b"{}",
        b'{"recipient": "bob@example.com"}',
        b'{"recipient": "bob@example.com", "mime": 1}',
        orjson.dumps(outbox_json(headers={"dance": "x"})),
        orjson.dumps(outbox_json(headers={"prepend": {"X": "a\r\nb"}})),
        orjson.dumps(outbox_json(queues={"success": "outbox"})),
        orjson.dumps(outbox_json(queues={"success": "outbox.delay.3"})),
        orjson.dumps(outbox_json(queues={"results": "amq.rabbitmq.trace"})),
        orjson.dumps(outbox_json())[:-1] + b',"deep":' + b"[" * 300 + b"]" * 300 + b"}",
        orjson.dumps(outbox_json())[:-1] + b',"results":[' + b"[" * 300 + b"]" * 300 + b"]}",
    ],
)
async def test_invalid_outbox_json_is_dead_lettered_unchanged_with_reason(body):
    async with relay() as (harness, mx):
        await harness.deliver(body)
        [dead] = harness.queues.stored["dead"]
        assert dead.queue_message.body == body
        assert dead.queue_message.headers["reason"]
        assert harness.history == ["publish dead", "ack"]
        assert len(harness.lines.of("outbox.dead")) == 1
        assert mx.dialogs == []


async def test_dead_letter_log_event_includes_message_id_and_recipient():
    async with relay() as (harness, _):
        await harness.deliver(orjson.dumps(outbox_json(ips=7)))
        [dead] = harness.lines.of("outbox.dead")
        assert (dead["message_id"], dead["forward_path"]) == (outbox_json()["message-id"], outbox_json()["recipient"])


@pytest.mark.plain
async def test_exception_in_outbox_decoder_dead_letters_message_and_logs_bug(monkeypatch):
    monkeypatch.setattr("mtaq.deliver.preparation.read_delivery", lambda *_: 1 / 0)
    async with relay() as (harness, _):
        assert await harness.deliver(outbox_json()) == "ack"
        assert "ZeroDivisionError" in harness.queues.stored["dead"][0].queue_message.headers["reason"]
        assert len(harness.lines.of("bug")) == 1


async def test_unexpected_exception_during_attempt_defers_message_and_logs_bug():
    async with relay() as (harness, mx):
        harness.resolver.mx["example.com"] = ZeroDivisionError("surprise")
        await harness.deliver(outbox_json())
        result = harness.result("retry")
        assert (result["state"], result["result"], result["code"], result["status"]) == (
            "process",
            "error",
            451,
            "4.3.0",
        )
        assert "surprise" in harness.lines.of("bug")[0]["error"]
        assert "surprise" not in str(result)
        harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
        await harness.deliver(outbox_json())
        assert len(mx.mail) == 1


async def test_unexpected_exception_while_connecting_defers_all_waiting_messages():
    async with relay() as (harness, _):
        harness.resolver.ips["mx.example.com"] = ZeroDivisionError("surprise")
        consumed = [harness.queues.dispatch(outbox_json(f"user{n}@example.com")) for n in range(3)]
        for message in consumed:
            assert await message.outcome() == "ack"
        assert len(harness.queues.stored["retry"]) == 3


async def test_unexpected_exception_while_recording_outcome_requeues_after_pause():
    async with relay() as (harness, _):
        harness.journal.failures = [ZeroDivisionError("surprise")]
        assert await harness.deliver(outbox_json()) == "requeue"
        assert harness.slept == [30.0]
        assert harness.claims.held == set()


@pytest.mark.parametrize(("stage", "outcome"), [("RCPT", "not-sent"), ("content", "unknown")])
async def test_redelivery_is_logged_as_possible_duplicate_only_if_content_was_sent_before_crash(
    stage: str, outcome: str
):
    count = REDELIVERED.labels(outcome)
    before = count._value.get()
    async with relay(Script(stall=frozenset({stage})), Script()) as (crashed, mx):
        crashed.queues.dispatch(outbox_json(), publish_id="m1")
        await mx.wait_for(lambda: mx.mail if stage == "content" else mx.dialogs and mx.dialogs[0][-1][:4] == "RCPT")
        async with DeliveryHarness(options=crashed.options) as harness:
            harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
            harness.claims.sending |= crashed.claims.sending
            assert await harness.deliver(outbox_json(), publish_id="m1", redelivered=True) == "ack"
            assert len(harness.lines.of("delivery.uncertain")) == (outcome == "unknown")
            assert harness.claims.sending == set()
    assert count._value.get() - before == 1


@pytest.mark.parametrize(
    ("peer_may_have_sent", "was_here", "reasons"), [(True, False, ["elsewhere"]), (True, True, []), (False, False, [])]
)
async def test_redelivery_is_logged_as_possible_duplicate_if_another_instance_may_have_sent_it(
    peer_may_have_sent: bool, was_here: bool, reasons: list[str]
):
    """Journals are not shared. A single instance must not raise this warning on every restart."""
    async with relay() as (harness, mx):
        harness.peer_may_have_sent = lambda: peer_may_have_sent
        if was_here:
            harness.claims.try_claim = lambda key: False
            consumed = harness.queues.dispatch(outbox_json(), publish_id="m1")
            consumed.is_stale = True
            await consumed.outcome()
            del harness.claims.try_claim
        await harness.deliver(outbox_json(), publish_id="m1", redelivered=True)
        assert len(mx.mail) == 1
        assert [line["reason"] for line in harness.lines.of("delivery.uncertain")] == reasons


async def test_redelivery_with_journaled_outcome_is_not_logged_as_possible_duplicate():
    async with relay() as (harness, mx):
        await harness.deliver(outbox_json(), publish_id="m1")
        harness.claims.sending |= set(harness.journal.entries)
        await harness.deliver(outbox_json(), publish_id="m1", redelivered=True)
        assert (len(mx.mail), harness.lines.of("delivery.uncertain"), harness.claims.sending) == (1, [], set())


# Result queues.


@pytest.mark.parametrize(
    ("queues", "expected"),
    [
        ({}, {"success", "results"}),
        ({"success": None}, {"results"}),
        ({"results": None}, {"success"}),
        ({"success": "mine", "results": "all"}, {"mine", "all"}),
        ({"failure": "mine", "retry": "mine"}, {"success", "results"}),
    ],
)
async def test_queues_property_overrides_or_disables_result_queues(queues, expected):
    async with relay() as (harness, _):
        await harness.deliver(outbox_json(queues=queues))
        assert set(harness.queues.stored) == expected


async def test_message_is_acked_right_after_journal_when_no_result_queues_are_set():
    async with relay(names=replace(NAMES, results=None, success=None, failure=None, retry=None)) as (harness, _):
        await harness.deliver(outbox_json())
        assert harness.history == ["record", "ack"]
        assert [entry.settled for entry in harness.journal.entries.values()] == [True]


async def test_missing_result_queue_is_declared_when_allowed():
    async with relay(declare=True) as (harness, _):
        harness.queues.missing = {"mine"}
        await harness.deliver(outbox_json(queues={"success": "mine"}))
        assert harness.queues.declared == ["mine"]
        assert len(harness.queues.stored["mine"]) == 1


async def test_result_for_missing_queue_is_dead_lettered_when_declaring_is_off():
    async with relay() as (harness, _):
        harness.queues.missing = {"mine"}
        await harness.deliver(outbox_json(queues={"success": "mine"}))
        [dead] = harness.queues.stored["dead"]
        assert dead.json["results"][0]["code"] == 250
        assert "mine" in dead.queue_message.headers["reason"]
        assert harness.history == ["record", "publish dead", "publish results", "settle", "ack"]


async def test_result_is_dead_lettered_when_declaring_its_queue_fails():
    async with relay(declare=True) as (harness, _):
        harness.queues.missing = {"mine"}
        harness.queues.not_declared = [TopologyMismatch("no such name")]
        await harness.deliver(outbox_json(queues={"success": "mine"}))
        assert "no such name" in harness.queues.stored["dead"][0].queue_message.headers["reason"]


async def test_broker_outage_while_declaring_result_queue_is_retried():
    async with relay(declare=True) as (harness, _):
        harness.queues.missing = {"mine"}
        harness.queues.not_declared = [BrokerUnavailable("away")] * 3
        await harness.deliver(outbox_json(queues={"success": "mine"}))
        assert len(harness.queues.stored["mine"]) == 1
        assert harness.queues.stored["dead"] == []


async def test_deferred_message_is_dead_lettered_if_outbox_keeps_rejecting_it():
    async with relay(TRANSIENT) as (harness, mx):
        harness.queues.missing = {"outbox"}
        assert await harness.deliver(outbox_json(), publish_id="m1") == "ack"
        [dead] = harness.queues.stored["dead"]
        assert dead.json["results"][0]["code"] == 450
        assert dead.json["mime"] == outbox_json()["mime"]
        assert dead.json["nextattempt"]["time"]
        assert "no queue outbox" in dead.queue_message.headers["reason"]
        assert len(harness.slept) == 9
        assert harness.history == ["record", "publish dead", "publish retry", "settle", "ack"]
        assert "no queue outbox" in harness.lines.of("outbox.dead")[0]["reason"]
        assert len(mx.dialogs) == 1


async def test_deferred_message_survives_temporary_rejection_by_outbox():
    async with relay(TRANSIENT) as (harness, _):
        harness.queues.missing = {"outbox"}
        consumed = harness.queues.dispatch(outbox_json())
        while len(harness.slept) < 5:
            await asyncio.sleep(0.001)
        harness.queues.missing.clear()
        assert await consumed.outcome() == "ack"
        assert len(harness.queues.stored["outbox"]) == 1
        assert harness.queues.stored["dead"] == []


async def test_original_is_dead_lettered_if_retry_message_exceeds_broker_size_limit():
    async with relay(TRANSIENT) as (harness, _):
        message = outbox_json()
        harness.queues.max_bytes = len(orjson.dumps(message))
        assert await harness.deliver(message) == "ack"
        [dead] = harness.queues.stored["dead"]
        assert dead.json == message
        assert "deferred" in dead.queue_message.headers["reason"]
        assert harness.slept == []


@pytest.mark.parametrize("keepmime", [True, False])
async def test_oversized_result_is_published_without_content_and_extracted_fields(keepmime):
    async with relay() as (harness, _):
        message = outbox_json(keepmime=keepmime, mime="Subject: " + "x" * 5000 + "\r\n\r\n")
        harness.queues.max_bytes = 5000
        assert await harness.deliver(message) == "ack"
        result = harness.queues.stored["success"][0].json
        assert result["results"][0]["code"] == 250
        assert not {"mime", "extracted"} & result.keys()
        assert len(harness.queues.stored["results"]) == 1
        assert harness.slept == []


async def test_delivered_message_is_dead_lettered_with_note_if_its_result_exceeds_broker_size_limit():
    async with relay() as (harness, mx):
        message = outbox_json(large="x" * 5000)
        harness.queues.max_bytes = len(orjson.dumps(message))
        assert await harness.deliver(message) == "ack"
        [dead] = harness.queues.stored["dead"]
        assert dead.json == message
        assert "delivered, but queue success" in dead.queue_message.headers["reason"]
        assert "delivered, but queue results" in dead.queue_message.headers["reason"]
        assert len(mx.mail) == 1


async def test_invalid_message_stays_unacked_while_dead_letter_queue_is_missing():
    async with relay() as (harness, _):
        harness.queues.missing = {"dead"}
        consumed = harness.queues.dispatch(b"not JSON")
        while len(harness.slept) < 20:
            await asyncio.sleep(0.001)
        assert not consumed.settled.done()
        assert "no queue dead" in harness.lines.of("delivery.held")[0]["reason"]
        harness.queues.missing.clear()
        assert await consumed.outcome() == "ack"
        assert len(harness.queues.stored["dead"]) == 1


async def test_long_message_id_is_truncated_in_amqp_correlation_id_but_not_in_json():
    async with relay() as (harness, _):
        message = outbox_json()
        message["message-id"] = "ü" * 200
        assert await harness.deliver(message) == "ack"
        [stored] = harness.queues.stored["success"]
        assert stored.queue_message.correlation_id == "ü" * 127
        assert stored.json["message-id"] == "ü" * 200


async def test_keepmime_property_keeps_message_content_in_delivery_result():
    async with relay() as (harness, _):
        await harness.deliver(outbox_json(keepmime=True))
        assert harness.queues.stored["success"][0].json["mime"] == outbox_json()["mime"]


async def test_deferral_and_delivery_each_log_one_event_with_details():
    async with relay(TRANSIENT, Script(), delivery_idle=0) as (harness, mx):
        await harness.deliver(outbox_json())
        await mx.wait_for(lambda: mx.open == 0)
        await harness.deliver(outbox_json())
        [deferred], [delivered] = harness.lines.of("delivery.deferred"), harness.lines.of("delivery.delivered")
        assert (deferred["reply_code"], deferred["state"], deferred["site"]) == (450, "rcptto", "mx.example.com")
        assert deferred["next_attempt_at"] == START + timedelta(seconds=600)
        assert (delivered["forward_path"], delivered["mx_host"]) == ("bob@example.com", "mx.example.com")
        assert (delivered["message_id"], delivered["remote_ip"]) == ("test.1", "127.0.0.1")
