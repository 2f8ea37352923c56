"""A message is ``consumed`` only once its script is known to have acknowledged it."""

import time
from datetime import timedelta

from mtaq.console.mail import departures
from mtaq.model.queue_message import INBOX_TYPE, QueueDepth, QueueMessage
from mtaq.telemetry.event_types import MESSAGE_ACCEPTED
from tests.support.queues import Inbox
from tests.support.waiting import MAX_WAIT_S
from tests.unit.console.mail.test_cancel import relay  # noqa: F401

# ruff: noqa: F811 - the imported fixture is used as an argument


async def read_statuses(relay):
    await departures.DepartureWatcher(relay.state, relay.queries).check(time.time())
    assert await relay.history.catch_up(MAX_WAIT_S)
    return {row.id: row.status for row in (await relay.queries.search("")).rows}


async def test_inbox_message_is_shown_as_consumed_only_after_script_acknowledges_it(relay):
    for id in ("held", "stored"):
        await relay.record(MESSAGE_ACCEPTED, id, "ann@example.com", queue="inbox", peer_ip="192.0.2.1")
        message = QueueMessage(body=b"{}", type=INBOX_TYPE, correlation_id=f"{id}.1")
        await relay.broker.publish("inbox", message, timeout_s=MAX_WAIT_S)
    relay.broker.consume("inbox", prefetch=2, on_message=(script := Inbox()))
    (await script.wait(2))[1].ack()
    assert await read_statuses(relay) == {"held.1": "awaiting_script", "stored.1": "consumed"}


async def test_status_is_unknown_if_acknowledgement_by_script_cannot_be_determined(relay, monkeypatch):
    async def inspect(queue):
        return QueueDepth(ready=0, consumers=1)

    monkeypatch.setattr(relay.broker, "inspect", inspect)
    await relay.record(MESSAGE_ACCEPTED, "a", "ann@example.com", queue="inbox", peer_ip="192.0.2.1")
    assert await read_statuses(relay) == {"a.1": "awaiting_script"}
    monkeypatch.setattr(departures, "IN_FLIGHT_PERIOD", timedelta(seconds=1))
    assert await read_statuses(relay) == {"a.1": "unknown"}
