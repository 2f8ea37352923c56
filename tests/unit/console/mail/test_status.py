"""The customer-facing summary of a message's status."""

from __future__ import annotations

import contextlib
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from mtaq.console.mail.index import MailIndex
from mtaq.console.mail.search import find_messages
from mtaq.telemetry.message_trace import build_traces
from tests.unit.telemetry.test_message_trace import ACCEPTED, DEFERRED, DELIVERED, ID

FAILED = DELIVERED | {"event": "delivery.failed", "outcome": "failed", "reply_code": 550, "enhanced_code": "5.1.1"}
DEAD = {
    "at": DELIVERED["at"], "event": "outbox.dead", "message_id": f"{ID}.1", "queue": "dead",
    "forward_path": "ann@example.com", "reason": "ips: an array is expected",
}  # fmt: skip
REFUSED = {
    "at": ACCEPTED["at"], "event": "message.refused", "session_id": "s1", "forward_path": "ann@example.com",
    "reply_code": 450, "reason": "too many messages",
}  # fmt: skip


@pytest.mark.parametrize(
    "events",
    [
        [ACCEPTED],
        [ACCEPTED, DEFERRED],
        [ACCEPTED, DEFERRED, DELIVERED],
        [ACCEPTED, DEFERRED, DELIVERED | {"mx_host": None}],
        [ACCEPTED, FAILED],
        [ACCEPTED, FAILED | {"reason": "repeated", "mx_host": None}],
        [ACCEPTED, FAILED | {"enhanced_code": "5.7.1", "mx_host": None}],
        [ACCEPTED, DEFERRED | {"event": "delivery.parked", "outcome": None, "reason": "pause"}],
        [ACCEPTED | {"event": "message.dropped", "hook": "drop.py"}],
        [ACCEPTED, DEAD],
        [ACCEPTED, DELIVERED, DEAD | {"at": "2026-12-15T14:05:00Z"}],
        [REFUSED],
        [ACCEPTED, DEFERRED | {"event": "delivery.parked", "outcome": None, "reason": "scheduled"}],
        [ACCEPTED, FAILED | {"reason": "cancelled", "mx_host": None}],
        [ACCEPTED, FAILED | {"state": "suppression", "mx_host": None}],
        [ACCEPTED, DEAD | {"event": "message.consumed"}],
        *([ACCEPTED, DEFERRED, DEAD | {"event": f"message.{name}"}] for name in ("cancelled", "purged", "missing")),
    ],
)
def test_message_list_and_trace_show_same_customer_facing_summary(tmp_path: Path, events: list[dict[str, Any]]) -> None:
    index = MailIndex(tmp_path / "console.db")
    with contextlib.closing(index):
        index.add(events)
        now = datetime(2026, 12, 15, 15, tzinfo=UTC)
        [row] = find_messages(index, "", outcome="all", cursor=None, domains=None, now=now).rows
    [trace] = build_traces(events)
    assert row.customer_reply == row.for_whoever_asks == trace.answer
