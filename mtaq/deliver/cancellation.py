"""Fail cancelled messages instead of sending them; see ``mtaq.state.cancellations``."""

from __future__ import annotations

from mtaq.deliver.attempt_result import AttemptResult
from mtaq.model.message import OutboxMessage
from mtaq.state.cancellations import CANCELLATIONS, CancellationKey, CancellationTable, cancellation_key
from mtaq.state.rule_set import LiveRules
from mtaq.telemetry.event_types import CANCELLED

#: The ``description`` in the result of a cancelled message.
CANCELLED_DESCRIPTION = "cancelled by the operator"


def check_cancelled(rules: LiveRules, message: OutboxMessage) -> AttemptResult | None:
    """Return the final result of *message* if it was cancelled, otherwise ``None``."""
    table: CancellationTable | None = rules.tables.get(CANCELLATIONS)
    if table is None or (key := table.find(_key_of(message))) is None:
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


def complete_cancellation(rules: LiveRules, message: OutboxMessage) -> None:
    """Drop any cancellation of *message*. Call this only after its final outcome is in the journal."""
    table: CancellationTable | None = rules.tables.get(CANCELLATIONS)
    if table is not None and (key := table.find(_key_of(message))) is not None:
        table.completed[key] += 1


def _key_of(message: OutboxMessage) -> CancellationKey:
    return cancellation_key(message.message_id, message.recipient, message.envelope, message.tags)
