"""The trace of a dead letter shows its bounce, although that comes long after its other events."""

from datetime import timedelta

import pytest

from mtaq.admin.history import record_events
from mtaq.model.times import utc_now
from mtaq.telemetry.event_types import DELIVERY_DELIVERED, MESSAGE_ACCEPTED, MESSAGE_RETURNED, OUTBOX_DEAD
from mtaq.telemetry.message_trace import build_traces
from tests.support.waiting import MAX_WAIT_S
from tests.unit.console.mail.test_cancel import relay  # noqa: F401

# ruff: noqa: F811 - the imported fixture is used as an argument

ENVELOPE = {"message_id": "a.1", "reverse_path": "ada@example.org", "forward_path": "ann@example.com"}
ACCEPTED = MESSAGE_ACCEPTED, {"message_id": "a", "queue": "inbox", "peer_ip": "192.0.2.1"}
SEEN_BY_CONSOLE = OUTBOX_DEAD, {"queue": "dead", "reason": "KeyError"}
BOUNCED = MESSAGE_RETURNED, {"copy_id": "a.1", "notice": "failure", "queue": "outbox", "reason": "dead"}
DELIVERED = DELIVERY_DELIVERED, {"copy_id": "copy.1", "outcome": "delivered", "state": "message", "attempt": 1}


@pytest.mark.parametrize(
    ("events", "status"),
    [
        ([ACCEPTED, BOUNCED], "dead"),
        ([ACCEPTED, SEEN_BY_CONSOLE, BOUNCED], "dead"),
        ([ACCEPTED, SEEN_BY_CONSOLE, BOUNCED, DELIVERED], "delivered"),
    ],
)
async def test_bounce_is_a_step_in_the_only_trace(relay, events, status):
    records = []
    for number, (event, fields) in enumerate(events):
        at = utc_now() + timedelta(days=number)
        record_events(relay.settings, event, [ENVELOPE | fields], at=at)
        records.append(ENVELOPE | fields | {"event": event.name, "at": at.isoformat()})
    [trace] = build_traces(records)
    assert trace.status == status
    assert await relay.history.catch_up(MAX_WAIT_S)
    [row] = (await relay.queries.search("")).rows
    _, steps = await relay.queries.trace(row.copy_id)
    assert MESSAGE_RETURNED.name in [step.event for step in steps]
