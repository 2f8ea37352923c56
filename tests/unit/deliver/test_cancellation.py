"""What a delivery worker does with cancelled and paused mail."""

import pytest

from mtaq.model.amqp_headers import ARRIVED_HEADER, CANCELLED_HEADER
from mtaq.model.times import format_time
from mtaq.rules.scopes import Scope
from mtaq.rules.types.pause import Pause
from mtaq.storage.idempotency.local import IdempotencyKeys
from tests.integration.deliver.test_outcomes import order, relay
from tests.support.delivery import START, outbox_json, set_rules
from tests.support.fake_mx import Script

pytestmark = pytest.mark.compiled

DAY_S = 86_400
CANCELLED = {CANCELLED_HEADER.name: "request"}


@pytest.fixture
async def keys(tmp_path):
    keys = IdempotencyKeys(tmp_path)
    yield keys
    await keys.close()


async def redeliver(harness, **headers):
    [stored] = harness.queues.stored.pop("outbox")
    message = stored.queue_message
    await harness.deliver(message.body, publish_id=message.publish_id, headers={**message.headers, **headers})


def pause(harness, *, automatic=False):
    set_rules(harness.control, "pauses", Pause(scope=Scope(), automatic=automatic, created_at=START))


@pytest.mark.parametrize("message_id", ["one", None])
@pytest.mark.parametrize("cause", ["paused", "deferred"])
async def test_cancelling_releases_the_idempotency_key(keys, message_id, cause):
    scripts = [Script(replies={"RCPT": b"450 4.2.0 later\r\n"})] if cause == "deferred" else []
    async with relay(*scripts, Script(), keys=keys, delivery_idle=0) as (harness, mx):
        if cause == "paused":
            pause(harness)
        await harness.deliver(order(message_id), publish_id="")
        await redeliver(harness, **CANCELLED)
        await mx.wait_for(lambda: mx.open == 0)
        set_rules(harness.control, "pauses")
        await harness.deliver(order("two"))
        assert harness.result("failure")["description"] == "cancelled by the operator"
        assert harness.result("success")["result"] == "accepted"


@pytest.mark.parametrize("message_ids", [("one", "two"), (None, None)])
async def test_cancelling_a_duplicate_keeps_idempotency_key_of_the_original(keys, message_ids):
    async with relay(keys=keys) as (harness, mx):
        await harness.deliver(order(message_ids[0]))
        await harness.deliver(order(message_ids[1]), headers=CANCELLED)
        await harness.deliver(order("three"))
        assert len(mx.mail) == 1


@pytest.mark.parametrize("message_id", ["one", None])
async def test_dead_letter_holds_no_idempotency_key_until_it_is_requeued(keys, message_id):
    async with relay(keys=keys) as (harness, mx):
        await harness.deliver(order(message_id) | {"mime": None, "key": "needs-a-store.eml"})
        [dead_letter] = harness.queues.stored["dead"]
        await harness.deliver(order("corrected"))
        assert len(mx.mail) == 1
        message = dead_letter.queue_message
        await harness.deliver(message.body, publish_id=message.publish_id, headers={"redelivered": True})
        assert "duplicate of message corrected" in harness.result("failure")["description"]


async def test_arrival_time_survives_dead_lettering():
    async with relay() as (harness, _):
        await harness.deliver(outbox_json(maxattempts="lots"), headers={ARRIVED_HEADER.name: 4711})
        assert harness.queues.stored["dead"][0].queue_message.headers[ARRIVED_HEADER.name] == 4711


async def test_arrival_time_survives_parking_and_retries():
    async with relay(Script(replies={"RCPT": b"450 4.2.0 later\r\n"})) as (harness, _):
        pause(harness)
        await harness.deliver(outbox_json())
        arrived_ms = harness.queues.stored["outbox"][0].queue_message.headers[ARRIVED_HEADER.name]
        set_rules(harness.control, "pauses")
        await redeliver(harness)
        [retry] = harness.queues.stored["outbox"]
        assert (len(retry.json["results"]), retry.queue_message.headers[ARRIVED_HEADER.name]) == (1, arrived_ms)


@pytest.mark.parametrize(
    ("automatic", "has_deadline", "is_sent"), [(False, False, True), (True, False, False), (False, True, False)]
)
async def test_only_manual_pause_keeps_mail_beyond_default_lifetime(automatic, has_deadline, is_sent):
    async with relay(max_delivertime=DAY_S) as (harness, mx):
        pause(harness, automatic=automatic)
        deadline = {"maxdelivertime": format_time(START.replace(hour=23))} if has_deadline else {}
        await harness.deliver(outbox_json(**deadline))
        harness.clock.forward(5 * DAY_S)
        await redeliver(harness)
        if is_sent:
            assert harness.queues.stored["outbox"][0].delay_s > 60
            set_rules(harness.control, "pauses")
            await redeliver(harness)
        assert (len(mx.mail), len(harness.queues.stored["failure"])) == (is_sent, not is_sent)


@pytest.mark.parametrize(("wait_s", "is_sent"), [(DAY_S // 2, True), (2 * DAY_S, False)])
async def test_lifetime_is_extended_once_for_mail_resumed_after_pause(wait_s, is_sent):
    async with relay(max_delivertime=DAY_S) as (harness, mx):
        pause(harness)
        await harness.deliver(outbox_json())
        harness.clock.forward(5 * DAY_S)
        pause(harness, automatic=True)
        await redeliver(harness)
        harness.clock.forward(wait_s)
        set_rules(harness.control, "pauses")
        await redeliver(harness)
        assert len(mx.mail) == is_sent
