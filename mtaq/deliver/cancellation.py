"""Fail cancelled messages instead of sending them; see ``mtaq.state.cancellations``."""

from __future__ import annotations

import asyncio
import contextlib
from datetime import datetime

from mtaq.broker.port import Broker
from mtaq.deliver.attempt_result import AttemptResult
from mtaq.model.errors import BrokerError
from mtaq.model.message import OutboxMessage
from mtaq.state.cancellations import CANCELLATIONS, CancellationKey, CancellationTable, cancellation_key
from mtaq.state.rule_set import LiveRules
from mtaq.telemetry.event_types import CANCELLED

#: The ``description`` in the result of a cancelled message.
CANCELLED_DESCRIPTION = "cancelled by the operator"
#: Scans skip the shortest delay queues, whose messages reach the outbox within this time.
SHORT_DELAY_S = 5.0
#: Polling interval for the outbox depth, which is also the time allowed for workers to read what they prefetched.
DRAIN_POLL_S = 2.0


def check_cancelled(rules: LiveRules, message: OutboxMessage, seen_at: datetime | None = None) -> AttemptResult | None:
    """Return the final result of *message* if it was cancelled, otherwise ``None``.

    Args:
        seen_at: When a delivery worker first saw the message (default: now). Used if the JSON lacks this time.
    """
    table: CancellationTable | None = rules.tables.get(CANCELLATIONS)
    if table is None or (key := _find_cancellation(table, message, seen_at or rules.now())) is None:
        return None
    return AttemptResult(
        state="process",
        result="error",
        code=554,
        status="5.3.0",
        description=CANCELLED_DESCRIPTION,
        final=True,
        suppress_dsn=not table.bounces[key],
        reason=CANCELLED,
    )


def complete_cancellation(rules: LiveRules, message: OutboxMessage, seen_at: datetime | None = None) -> None:
    """Remove the message's cancellation request, if any. Call this only after its final outcome is journaled."""
    table: CancellationTable | None = rules.tables.get(CANCELLATIONS)
    if table is not None and (key := _find_cancellation(table, message, seen_at or rules.now())) is not None:
        table.progress.completed[key] += 1


async def close_when_drained(table: CancellationTable, rules: LiveRules, broker: Broker, outbox: str) -> None:
    """Wait until the outbox has drained, then stop applying the cancellations in *table* to new mail.

    Call this after a sweep of the delay queues has applied *table*.
    """
    await asyncio.sleep(SHORT_DELAY_S)
    is_drained = False
    while not is_drained:
        with contextlib.suppress(BrokerError):
            depth = (await broker.depths([outbox]))[outbox]
            is_drained = depth is not None and not depth.ready
        await asyncio.sleep(DRAIN_POLL_S)
    table.progress.drained[table.latest_request] = rules.now()


def _find_cancellation(table: CancellationTable, message: OutboxMessage, seen_at: datetime) -> CancellationKey | None:
    key = cancellation_key(message.message_id, message.recipient, message.envelope, message.tags)
    return table.find(key, message.seen_at or seen_at)
