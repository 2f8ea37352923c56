"""No message is acked before what follows from it is safe, none is sent twice, and each comes to an outcome."""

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
from mtaq.localdb.claims import Claims
from mtaq.localdb.journal import Journal
from mtaq.model.errors import BrokerUnavailable, NoSuchDomain, ResolverTimeout, TopologyMismatch
from mtaq.model.queue_message import BrokerState
from mtaq.model.times import format_time
from tests.support.delivery import NAMES, START, DeliveryHarness, options, outbox_json
from tests.support.fake_mx import FakeMx, Script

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


# The order of safety.


@pytest.mark.parametrize(
    ("script", "history"),
    [
        (Script(), ["record", "publish success", "publish results", "settle", "ack"]),
        (PERMANENT, ["record", "publish failure", "publish results", "settle", "ack"]),
        (TRANSIENT, ["record", "publish outbox", "publish retry", "settle", "ack"]),
    ],
    ids=["delivered", "failed", "deferred"],
)
async def test_journal_then_results_then_ack(script, history):
    """The outbox message is acked only after its outcome is on disk and what follows is confirmed."""
    async with relay(script) as (harness, _):
        await harness.deliver(outbox_json())
        assert harness.history == history


async def test_nothing_is_acked_while_the_broker_is_away():
    """The results are published again and again; the ack waits for them, and nothing is sent twice."""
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


async def test_nothing_is_published_before_the_journal_has_it():
    """A journal that cannot be written holds everything up, and is tried again."""
    async with relay() as (harness, mx):
        harness.journal.failures = [BrokerUnavailable("disk full")] * 3
        await harness.deliver(outbox_json())
        assert harness.slept == [0.5, 1.0, 2.0]
        assert harness.history == ["record", "publish success", "publish results", "settle", "ack"]
        assert len(mx.mail) == 1


async def test_no_attempt_begins_while_the_journal_cannot_be_written():
    """What is sent then would be sent again after a restart; it goes out when the disk has room again."""
    async with relay() as (harness, mx):
        harness.journal.state = BrokerState.DOWN
        consumed = harness.queues.dispatch(outbox_json())
        while len(harness.slept) < 10:
            await asyncio.sleep(0.001)
        assert mx.dialogs == []
        harness.journal.state = BrokerState.UP
        assert await consumed.outcome() == "ack"
        assert len(mx.mail) == 1


async def test_who_waits_for_the_journal_is_given_back_when_stopping():
    """Nothing was begun."""
    async with relay() as (harness, mx):
        harness.journal.state = BrokerState.DOWN
        consumed = harness.queues.dispatch(outbox_json())
        while not harness.slept:
            await asyncio.sleep(0.001)
        await harness.service.stop(grace_s=20)
        assert consumed.settled.result() == "requeue"
        assert mx.dialogs == []


@pytest.mark.plain
async def test_the_journal_has_it_before_anything_else_is_done():
    """A bug in the reporting comes too late to have the mail sent again."""
    async with relay() as (harness, mx):
        message, report = outbox_json(), harness.service._logger.log_outcome
        harness.service._logger.log_outcome = lambda *_: 1 / 0
        assert await harness.deliver(message, publish_id="m1") == "requeue"
        harness.service._logger.log_outcome = report
        assert await harness.deliver(message, publish_id="m1", redelivered=True) == "ack"
        assert len(mx.mail) == 1
        assert len(harness.queues.stored["success"]) == 1


# Once, and only once.


async def test_a_redelivered_message_that_was_settled_is_only_acked():
    """The ack was lost; everything else was done."""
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
async def test_what_follows_is_done_again_exactly_so(script):
    """After a crash between journal and ack the same messages are published, with the same identity; none is sent."""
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


async def test_of_two_retry_copies_one_is_sent():
    """A crash may leave two copies with the same identity in the outbox; the second is recognised."""
    async with relay(TRANSIENT, Script(), delivery_idle=0) as (harness, mx):
        await harness.deliver(outbox_json())
        [retry] = harness.queues.stored["outbox"]
        harness.clock.forward(retry.delay_s)
        for _ in range(2):
            assert await harness.deliver(retry.queue_message.body, publish_id=retry.queue_message.publish_id) == "ack"
        assert [dialog.count("DATA") for dialog in mx.dialogs] == [1, 1]
        assert len(harness.lines.of("delivery.duplicate")) == 1


async def test_a_copy_that_comes_while_the_first_is_under_way_waits_for_its_end():
    """The broker was lost in between: the redelivered copy is not sent, and both are settled."""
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


async def test_of_two_processes_one_sends(tmp_path: Path):
    """They share journal and claims, and the broker gave the message to both: the other one waits for the end."""
    async with AsyncExitStack() as stack:
        mx = await stack.enter_async_context(FakeMx())
        worlds = []
        for _ in range(2):
            journal, claims = Journal(tmp_path), Claims(tmp_path / "claims")
            await journal.start()
            stack.push_async_callback(journal.close)
            stack.callback(claims.close)
            harness = DeliveryHarness(options=options(delivery_port=mx.port), journal=journal, claims=claims)
            harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
            worlds.append(await stack.enter_async_context(harness))
        mx.gate.clear()
        one, other = worlds
        first = one.queues.dispatch(outbox_json(), publish_id="m1")
        await mx.wait_for(lambda: mx.dialogs and mx.dialogs[0][-1:] == ["DATA"])
        second = other.queues.dispatch(outbox_json(), publish_id="m1", redelivered=True)
        while len(other.slept) < 3:
            await asyncio.sleep(0.001)
        mx.gate.set()
        assert [await first.outcome(), await second.outcome()] == ["ack", "ack"]
        assert (len(mx.dialogs), len(mx.mail)) == (1, 1)
        assert len(other.lines.of("delivery.duplicate")) == 1


async def test_two_publishes_of_equal_json_are_two_messages():
    """They differ by their AMQP message_id, and without one as well."""
    async with relay() as (harness, mx):
        for message_id in (None, None, "", ""):
            await harness.deliver(outbox_json(), publish_id=message_id)
        both = [harness.queues.dispatch(outbox_json(), publish_id="") for _ in range(2)]
        for consumed in both:
            assert await consumed.outcome() == "ack"
        assert len(mx.mail) == 6


async def test_the_journal_is_not_asked_about_a_first_message():
    """With and without an AMQP message_id: it would cost."""
    async with relay() as (harness, mx):
        for message_id in (None, ""):
            await harness.deliver(outbox_json(), publish_id=message_id)
        assert len(mx.mail) == 2
        assert harness.journal.asked == 0


async def test_a_script_that_published_again_says_so():
    """The header ``redelivered`` makes delivery ask the journal."""
    async with relay() as (harness, mx):
        for _ in range(2):
            await harness.deliver(outbox_json(), publish_id="m1", headers={"redelivered": True})
        assert len(mx.mail) == 1


async def test_the_first_copy_may_come_after_the_one_that_says_so():
    """A broker that was killed hands out two publishes of one message in any order; the first says nothing."""
    async with relay() as (harness, mx):
        await harness.deliver(outbox_json(), publish_id="m1", headers={"redelivered": True})
        await harness.deliver(outbox_json(), publish_id="m1")
        assert len(mx.mail) == 1
        assert len(harness.lines.of("delivery.duplicate")) == 1


async def test_a_message_in_other_hands_for_long_is_sent_away_for_a_while():
    """It keeps its identity and says that it may have been dealt with; until then it took up a place here."""
    async with relay() as (harness, mx):
        take, harness.claims.try_claim = harness.claims.try_claim, lambda key: False
        assert await harness.deliver(outbox_json(), publish_id="m1", headers={"traceparent": "t"}) == "ack"
        assert harness.history == ["publish outbox", "ack"]
        [away] = harness.queues.stored["outbox"]
        assert (away.delay_s, away.json, away.queue_message.publish_id) == (60, outbox_json(), "m1")
        assert away.queue_message.headers == {"traceparent": "t", "redelivered": True, "parked-reason": "other"}
        harness.claims.try_claim = take
        for _ in range(2):
            await harness.deliver(away.queue_message.body, publish_id="m1", headers=dict(away.queue_message.headers))
        assert len(mx.mail) == 1


async def test_without_an_identity_a_message_in_other_hands_waits():
    """Sent away, or given back, it could be taken for the other one and never be sent."""
    async with relay() as (harness, mx):
        take, harness.claims.try_claim = harness.claims.try_claim, lambda key: False
        consumed = harness.queues.dispatch(outbox_json(), publish_id="")
        while len(harness.slept) < 200:
            await asyncio.sleep(0.001)
        assert not consumed.settled.done()
        harness.claims.try_claim = take
        assert await consumed.outcome() == "ack"
        assert len(mx.mail) == 1


async def test_who_waits_for_a_claim_on_a_lost_connection_goes_away():
    """The broker hands the message out again: each loss of the connection would add one that waits."""
    async with relay() as (harness, _):
        harness.claims.try_claim = lambda key: False
        consumed = harness.queues.dispatch(outbox_json(), publish_id="m1")
        while len(harness.slept) < 3:
            await asyncio.sleep(0.001)
        consumed.is_stale = True
        assert await consumed.outcome() == "requeue"


async def test_with_the_real_journal_across_a_restart(tmp_path: Path):
    """What one process recorded, the next one recognises."""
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


# Every message comes to an outcome.


async def test_a_deferred_message_goes_back_with_its_history():
    """The retry copy keeps every property, and knows when it was first seen and when it is next tried."""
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


async def test_a_message_is_tried_until_its_time_is_over():
    """The waits are the configured ones; the last attempt fails when the next would come too late."""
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
async def test_a_message_may_have_its_own_limits(properties, queue, attempts):
    """``maxattempts``, ``retries`` and ``maxdelivertime`` go before the configuration."""
    async with relay(TRANSIENT) as (harness, mx):
        await harness.deliver(outbox_json(**properties))
        result = harness.result(queue)
        assert len(mx.dialogs) == attempts
        if not attempts:
            assert (result["state"], result["result"]) == ("process", "timeout")
        if "retries" in properties:
            assert harness.queues.stored["outbox"][0].delay_s == 7


async def test_a_message_that_is_not_due_is_parked():
    """It goes back to the outbox as it is, confirmed before the ack; that is no attempt and no result."""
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


async def test_copies_of_a_parked_message_are_one_message_on_whatever_trips():
    """One of them may come out early and be parked again: it keeps its identity, and one is sent."""
    async with relay() as (harness, mx):
        message = outbox_json(nextattempt={"time": format_time(START + timedelta(seconds=100))})
        await harness.deliver(message, publish_id="m1")
        await harness.deliver(message, publish_id="m1", redelivered=True)  # the ack of the first was lost
        one, other = harness.queues.stored.pop("outbox")
        harness.clock.forward(98)
        await harness.deliver(
            one.queue_message.body, publish_id=one.queue_message.publish_id, headers=dict(one.queue_message.headers)
        )
        [again] = harness.queues.stored["outbox"]
        assert again.delay_s == 2
        harness.clock.forward(2)
        for queue_message in (other.queue_message, again.queue_message):
            assert queue_message.publish_id == "m1"
            await harness.deliver(
                queue_message.body, publish_id=queue_message.publish_id, headers=dict(queue_message.headers)
            )
        assert len(mx.mail) == 1


async def test_equal_messages_without_identity_are_both_sent_when_they_were_parked():
    """Two publishes of one JSON, both meant."""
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
    """Hand out what waits in the outbox, which must be *count* messages."""
    waiting = harness.queues.stored.pop("outbox")
    assert len(waiting) == count
    for stored in waiting:
        queue_message = stored.queue_message
        await harness.deliver(
            queue_message.body, publish_id=queue_message.publish_id, headers=dict(queue_message.headers)
        )


@pytest.mark.parametrize("first", ["copy", "original"])
async def test_a_parked_message_without_identity_comes_back_beside_its_copy(first: str):
    """The broker was killed before it heard the ack: the one is known by the other, whichever comes first."""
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


async def test_a_parked_message_without_identity_whose_process_died():
    """Nobody knows whether its copy was published: it is published again, as the same message."""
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
async def test_of_equal_messages_without_identity_none_is_taken_for_another(message, lost_acks: int):
    """Four were published, two were dealt with when the broker was killed: four mails, whatever comes back."""
    async with relay() as (harness, mx):
        take, harness.claims.try_claim = harness.claims.try_claim, lambda key: False
        waiting = [harness.queues.dispatch(message, publish_id="") for _ in range(2)]
        while len(harness.slept) < 2:
            await asyncio.sleep(0.001)
        for consumed in waiting:
            consumed.is_stale = True
            assert await consumed.outcome() == "requeue"
        harness.claims.try_claim = take
        for _ in range(2):
            await harness.deliver(message, publish_id="")
        for _ in range(2 + lost_acks):
            await harness.deliver(message, publish_id="", redelivered=True)
        if message is SCHEDULED:
            harness.clock.forward(100)
            await deliver_parked(harness, 4)
        assert len(mx.mail) == 4


async def test_equal_messages_without_identity_are_each_tried_again():
    """Their retry copies are equal too, and must not be taken for one."""
    async with relay(TRANSIENT) as (harness, _):
        for _ in range(2):
            await harness.deliver(outbox_json(), publish_id="")
        one, other = harness.queues.stored["outbox"]
        assert one.queue_message.publish_id != other.queue_message.publish_id


async def test_the_copy_in_the_retry_queue_says_when_the_next_attempt_is():
    """The same time as the message that is tried again."""
    async with relay(TRANSIENT) as (harness, _):
        await harness.deliver(outbox_json(nextattempt={"time": format_time(START), "mine": 1}))
        [copy], [again] = harness.queues.stored["retry"], harness.queues.stored["outbox"]
        assert copy.json["nextattempt"] == again.json["nextattempt"]
        assert copy.json["nextattempt"] == {"time": format_time(START + timedelta(seconds=again.delay_s)), "mine": 1}


async def test_a_message_that_cannot_be_parked_goes_to_the_dead_queue():
    """After some offers, with the reason; a full outbox would otherwise be kept full by who holds what is in it."""
    async with relay() as (harness, mx):
        harness.queues.missing = {"outbox"}
        message = outbox_json(nextattempt={"time": format_time(START + timedelta(days=1))})
        assert await harness.deliver(message) == "ack"
        [dead] = harness.queues.stored["dead"]
        assert dead.json == message
        assert "not due yet" in dead.queue_message.headers["reason"]
        assert mx.dialogs == []


async def test_a_message_in_other_hands_that_cannot_be_sent_away_is_given_back():
    """It is not lost, and not taken for dead: somebody is working on it."""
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
async def test_dns_decides(answer, queue, expected):
    """No such domain is final, silence is not."""
    async with relay() as (harness, _):
        harness.resolver.mx["example.com"] = answer
        await harness.deliver(outbox_json())
        result = harness.result(queue)
        assert (result["state"], result["result"], result["code"], result["status"]) == expected


@pytest.mark.parametrize(
    ("properties", "options_changed", "queue"),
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
async def test_addresses_are_checked_before_sending(properties, options_changed, queue):
    """A bad one is a result, not a dead message."""
    async with relay(**options_changed) as (harness, _):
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
async def test_what_cannot_be_understood_goes_to_the_dead_queue(body):
    """As it came, with the reason; confirmed before the ack."""
    async with relay() as (harness, mx):
        await harness.deliver(body)
        [dead] = harness.queues.stored["dead"]
        assert dead.queue_message.body == body
        assert dead.queue_message.headers["reason"]
        assert harness.history == ["publish dead", "ack"]
        assert len(harness.lines.of("outbox.dead")) == 1
        assert mx.dialogs == []


async def test_the_log_names_what_cannot_be_understood():
    """By what can be read of it, so that it is found by its recipient."""
    async with relay() as (harness, _):
        await harness.deliver(orjson.dumps(outbox_json(ips=7)))
        [dead] = harness.lines.of("outbox.dead")
        assert (dead["message_id"], dead["forward_path"]) == (outbox_json()["message-id"], outbox_json()["recipient"])


@pytest.mark.plain
async def test_what_breaks_the_decoder_is_dead_and_a_bug(monkeypatch):
    """It would break it every time; nobody's place is taken by it for ever."""
    monkeypatch.setattr("mtaq.deliver.service.read_delivery", lambda *_: 1 / 0)
    async with relay() as (harness, _):
        assert await harness.deliver(outbox_json()) == "ack"
        assert "ZeroDivisionError" in harness.queues.stored["dead"][0].queue_message.headers["reason"]
        assert len(harness.lines.of("bug")) == 1


async def test_a_bug_defers_and_is_logged():
    """Unclassified means transient: whatever a stage throws, the message comes again."""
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


async def test_a_bug_while_connecting_defers():
    """The same where a connection's own task met it."""
    async with relay() as (harness, _):
        harness.resolver.ips["mx.example.com"] = ZeroDivisionError("surprise")
        consumed = [harness.queues.dispatch(outbox_json(f"user{n}@example.com")) for n in range(3)]
        for message in consumed:
            assert await message.outcome() == "ack"
        assert len(harness.queues.stored["retry"]) == 3


async def test_a_bug_in_the_results_gives_the_message_back():
    """It is not lost and it does not spin."""
    async with relay() as (harness, _):
        harness.journal.failures = [ZeroDivisionError("surprise")]
        assert await harness.deliver(outbox_json()) == "requeue"
        assert harness.slept == [30.0]
        assert harness.claims.held == set()


@pytest.mark.parametrize(("stage", "outcome"), [("RCPT", "not-sent"), ("content", "unknown")])
async def test_what_may_have_been_sent_is_told_from_what_was_not(stage: str, outcome: str):
    """Killed before the content nothing is in doubt; killed behind it a second mail is possible, logged and counted."""
    count = REDELIVERED.labels(outcome)
    before = count._value.get()
    async with relay(Script(stall=frozenset({stage})), Script()) as (dying, mx):
        dying.queues.dispatch(outbox_json(), publish_id="m1")
        await mx.wait_for(lambda: mx.mail if stage == "content" else mx.dialogs and mx.dialogs[0][-1][:4] == "RCPT")
        async with DeliveryHarness(options=dying.options) as harness:
            harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
            harness.claims.sending |= dying.claims.sending
            assert await harness.deliver(outbox_json(), publish_id="m1", redelivered=True) == "ack"
            assert len(harness.lines.of("delivery.uncertain")) == (outcome == "unknown")
            assert harness.claims.sending == set()
    assert count._value.get() - before == 1


@pytest.mark.parametrize(
    ("others", "was_here", "reasons"), [(True, False, ["elsewhere"]), (True, True, []), (False, False, [])]
)
async def test_what_another_instance_had_is_uncertain(others: bool, was_here: bool, reasons: list[str]):
    """Its journal is not ours. A single instance knows better, and does not worry anybody at each restart."""
    async with relay() as (harness, mx):
        harness.peer_may_have_sent = lambda: others
        if was_here:
            harness.claims.try_claim = lambda key: False
            consumed = harness.queues.dispatch(outbox_json(), publish_id="m1")
            consumed.is_stale = True
            await consumed.outcome()
            del harness.claims.try_claim
        await harness.deliver(outbox_json(), publish_id="m1", redelivered=True)
        assert len(mx.mail) == 1
        assert [line["reason"] for line in harness.lines.of("delivery.uncertain")] == reasons


async def test_what_the_journal_knows_is_not_uncertain():
    """Killed between the journal and anything else."""
    async with relay() as (harness, mx):
        await harness.deliver(outbox_json(), publish_id="m1")
        harness.claims.sending |= set(harness.journal.entries)
        await harness.deliver(outbox_json(), publish_id="m1", redelivered=True)
        assert (len(mx.mail), harness.lines.of("delivery.uncertain"), harness.claims.sending) == (1, [], set())


# Where results go.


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
async def test_a_message_may_choose_its_queues(queues, expected):
    """A name is an override, null is off, absent is as configured."""
    async with relay() as (harness, _):
        await harness.deliver(outbox_json(queues=queues))
        assert set(harness.queues.stored) == expected


async def test_no_queues_configured_no_results():
    """Then there is nothing between journal and ack."""
    async with relay(names=replace(NAMES, results=None, success=None, failure=None, retry=None)) as (harness, _):
        await harness.deliver(outbox_json())
        assert harness.history == ["record", "ack"]
        assert [entry.settled for entry in harness.journal.entries.values()] == [True]


async def test_a_missing_queue_is_declared():
    """When ``rabbitmq-declare`` allows."""
    async with relay(declare=True) as (harness, _):
        harness.queues.missing = {"mine"}
        await harness.deliver(outbox_json(queues={"success": "mine"}))
        assert harness.queues.declared == ["mine"]
        assert len(harness.queues.stored["mine"]) == 1


async def test_a_missing_queue_that_may_not_be_declared_makes_the_result_dead():
    """The result is kept with the reason, and the message is acked."""
    async with relay() as (harness, _):
        harness.queues.missing = {"mine"}
        await harness.deliver(outbox_json(queues={"success": "mine"}))
        [dead] = harness.queues.stored["dead"]
        assert dead.json["results"][0]["code"] == 250
        assert "mine" in dead.queue_message.headers["reason"]
        assert harness.history == ["record", "publish dead", "publish results", "settle", "ack"]


async def test_a_queue_that_cannot_be_declared_makes_the_result_dead():
    """A name that no queue can have, or another type of queue."""
    async with relay(declare=True) as (harness, _):
        harness.queues.missing = {"mine"}
        harness.queues.not_declared = [TopologyMismatch("no such name")]
        await harness.deliver(outbox_json(queues={"success": "mine"}))
        assert "no such name" in harness.queues.stored["dead"][0].queue_message.headers["reason"]


async def test_a_broker_lost_while_declaring_does_not_make_the_result_dead():
    """It is declared later."""
    async with relay(declare=True) as (harness, _):
        harness.queues.missing = {"mine"}
        harness.queues.not_declared = [BrokerUnavailable("away")] * 3
        await harness.deliver(outbox_json(queues={"success": "mine"}))
        assert len(harness.queues.stored["mine"]) == 1
        assert harness.queues.stored["dead"] == []


async def test_a_retry_copy_that_is_refused_for_long_goes_to_the_dead_queue():
    """With its history and the reason; nothing is lost, and its place is free for others."""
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


async def test_a_retry_copy_is_offered_again_before_its_refusal_is_believed():
    """A queue that is full for a minute is no reason to give up."""
    async with relay(TRANSIENT) as (harness, _):
        harness.queues.missing = {"outbox"}
        consumed = harness.queues.dispatch(outbox_json())
        while len(harness.slept) < 5:
            await asyncio.sleep(0.001)
        harness.queues.missing.clear()
        assert await consumed.outcome() == "ack"
        assert len(harness.queues.stored["outbox"]) == 1
        assert harness.queues.stored["dead"] == []


async def test_a_retry_copy_that_is_too_large_leaves_the_message_as_it_came():
    """Its history made it so; the dead queue would refuse it likewise, so it gets what the outbox held."""
    async with relay(TRANSIENT) as (harness, _):
        message = outbox_json()
        harness.queues.max_bytes = len(orjson.dumps(message))
        assert await harness.deliver(message) == "ack"
        [dead] = harness.queues.stored["dead"]
        assert dead.json == message
        assert "deferred" in dead.queue_message.headers["reason"]
        assert harness.slept == []


@pytest.mark.parametrize("keepmime", [True, False])
async def test_a_result_that_is_too_large_comes_without_what_is_large(keepmime):
    """Content and ``extracted`` are left out of it; it is not lost and holds nothing up."""
    async with relay() as (harness, _):
        message = outbox_json(keepmime=keepmime, mime="Subject: " + "x" * 5000 + "\r\n\r\n")
        harness.queues.max_bytes = 5000
        assert await harness.deliver(message) == "ack"
        result = harness.queues.stored["success"][0].json
        assert result["results"][0]["code"] == 250
        assert not {"mime", "extracted"} & result.keys()
        assert len(harness.queues.stored["results"]) == 1
        assert harness.slept == []


async def test_a_result_that_nothing_makes_small_enough_leaves_the_message_as_it_came():
    """The reason says that it was delivered."""
    async with relay() as (harness, mx):
        message = outbox_json(large="x" * 5000)
        harness.queues.max_bytes = len(orjson.dumps(message))
        assert await harness.deliver(message) == "ack"
        [dead] = harness.queues.stored["dead"]
        assert dead.json == message
        assert "delivered, but queue success" in dead.queue_message.headers["reason"]
        assert "delivered, but queue results" in dead.queue_message.headers["reason"]
        assert len(mx.mail) == 1


async def test_while_the_dead_queue_refuses_the_message_stays():
    """It is said, and offered again and again; nothing is acked."""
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


async def test_a_message_id_longer_than_amqp_allows_is_cut_on_the_result():
    """In the JSON it is whole."""
    async with relay() as (harness, _):
        message = outbox_json()
        message["message-id"] = "ü" * 200
        assert await harness.deliver(message) == "ack"
        [stored] = harness.queues.stored["success"]
        assert stored.queue_message.correlation_id == "ü" * 127
        assert stored.json["message-id"] == "ü" * 200


async def test_keepmime_keeps_the_content_in_the_result():
    """Text as text, other content as base64."""
    async with relay() as (harness, _):
        await harness.deliver(outbox_json(keepmime=True))
        assert harness.queues.stored["success"][0].json["mime"] == outbox_json()["mime"]


async def test_one_line_tells_each_outcome():
    """Event names and fields are the vocabulary's."""
    async with relay(TRANSIENT, Script(), delivery_idle=0) as (harness, mx):
        await harness.deliver(outbox_json())
        await mx.wait_for(lambda: mx.open == 0)
        await harness.deliver(outbox_json())
        [deferred], [delivered] = harness.lines.of("delivery.deferred"), harness.lines.of("delivery.delivered")
        assert (deferred["reply_code"], deferred["state"], deferred["site"]) == (450, "rcptto", "mx.example.com")
        assert deferred["next_attempt_at"] == START + timedelta(seconds=600)
        assert (delivered["forward_path"], delivered["mx_host"]) == ("bob@example.com", "mx.example.com")
        assert (delivered["message_id"], delivered["remote_ip"]) == ("test.1", "127.0.0.1")
