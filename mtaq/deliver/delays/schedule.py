# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Decide whether a message is due, expired, or must be parked until later."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, Literal

from mtaq.model.message import OutboxMessage

#: JSON times have one-second resolution and delay queues can return slightly early; shorter waits are skipped.
TOLERANCE: Final = timedelta(seconds=1)
#: Delay queues can be two seconds late. A retry scheduled just before expiry is still attempted within this margin.
DELAY_QUEUE_PRECISION: Final = timedelta(seconds=2)
#: Clamps implausible ``seen`` times so that adding the message lifetime cannot overflow.
_MAX_SEEN_AT: Final = datetime(9000, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class Schedule:
    """The scheduling decision for a message.

    Attributes:
        action: ``attempt`` now, ``expire`` (fail), or ``park``.
        seen_at: When the message first became eligible for delivery. Its lifetime starts then, so an initial wait for
            ``nextattempt`` does not count.
        expires_at: When the message expires.
        until: When a parked message returns.
        grace_until: A message that an operator's pause has held may wait this long for one attempt, even if it expires.
    """

    action: Literal["attempt", "expire", "park"]
    seen_at: datetime
    expires_at: datetime
    until: datetime | None = None
    grace_until: datetime | None = None

    @property
    def parking_deadline(self) -> datetime:
        """When the message fails if it is still waiting for an attempt."""
        return self.expires_at if self.grace_until is None else max(self.expires_at, self.grace_until)


def schedule_message(
    message: OutboxMessage,
    *,
    now: datetime,
    max_delivertime: timedelta,
    seen_at: datetime | None = None,
    was_held: bool = False,
    grace_until: datetime | None = None,
    flushed: bool = False,
) -> Schedule:
    """Schedule *message* according to its ``maxdelivertime`` and ``nextattempt``.

    Args:
        seen_at: When a delivery worker first saw the message. Used if the JSON lacks this time.
        was_held: Whether an operator's pause held it when it was parked, so that its grace period starts now.
        grace_until: The end of the grace period that it was parked with. Its own ``maxdelivertime`` overrides this.
        flushed: Whether the operator requested an immediate attempt.
    """
    first_seen_at = message.seen_at or seen_at
    seen_at = first_seen_at or now
    expires_at = message.expires_at or min(seen_at, _MAX_SEEN_AT) + max_delivertime
    if was_held and message.expires_at is None:
        return Schedule("attempt", seen_at, expires_at, None, now + max_delivertime)
    if grace_until is not None and now < grace_until and message.expires_at is None:
        return Schedule("attempt", seen_at, expires_at, None, min(grace_until, now + max_delivertime))
    due_at = None if flushed else message.due_at
    was_delayed = due_at is not None and due_at <= expires_at
    # Subtract rather than add: "never" is the end of year 9999, which would overflow.
    if now >= expires_at and (not was_delayed or now - expires_at >= DELAY_QUEUE_PRECISION):
        return Schedule("expire", seen_at, expires_at)
    if due_at is not None and due_at - now >= TOLERANCE:
        lifetime_starts_when_due = message.expires_at is None and first_seen_at is None
        return Schedule("park", seen_at, expires_at, due_at if lifetime_starts_when_due else min(due_at, expires_at))
    return Schedule("attempt", seen_at, expires_at)
