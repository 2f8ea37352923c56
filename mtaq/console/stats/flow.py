"""Message rates and ages for the queues.

Brokers report only queue depths, so a figure is ``None`` when it cannot be derived from them.
"""

from __future__ import annotations

from mtaq.console.queues.monitor import estimate_oldest_age_s
from mtaq.console.snapshot import ConsoleState
from mtaq.model.queue_message import QueueDepth


def get_current_depth(state: ConsoleState, name: str | None) -> QueueDepth | None:
    """Return the depth of a queue, or ``None`` if it is missing or the broker is unavailable."""
    return state.queues.depths.get(name or "") if state.queues.unavailable_since is None else None


def count_delayed_messages(state: ConsoleState) -> int | None:
    """Return the number of delayed outbox messages."""
    depth = get_current_depth(state, state.settings.queues.rabbitmq_outbox)
    return None if depth is None else sum(depth.delayed.values())


def count_inbox_arrivals(state: ConsoleState, now: int, seconds: int) -> list[int] | None:
    """Return how many messages the SMTP server recently put into the inbox, as one count per second."""
    if not state.traffic.since:
        return None
    queue_options, totals = state.settings.queues, [0] * seconds
    for queues, counts in state.traffic.arrivals.items():
        if queue_options.rabbitmq_inbox in queues:
            series = counts.series("received", now, seconds, 1)
            if (
                any(series)
                and ({queue_options.rabbitmq_local, queue_options.rabbitmq_reports} - {queue_options.rabbitmq_inbox})
                & queues
            ):
                return None  # a transaction's recipients were split between queues
            totals = [total + count for total, count in zip(totals, series, strict=True)]
    return totals


def compute_inbox_in_rate(state: ConsoleState, now: int) -> int | None:
    """Return how many messages entered the inbox in the last minute."""
    arrivals = count_inbox_arrivals(state, now, 60)
    return None if arrivals is None else sum(arrivals)


def compute_out_rate(state: ConsoleState, name: str | None, in_rate: int | None) -> int | None:
    """Return how many messages left a queue in the last minute, or ``None`` if that is unknown.

    It is known in two cases: it equals *in_rate* if the queue stayed empty, and is 0 if the queue grew and has no
    consumer.
    """
    depth, growth = get_current_depth(state, name), state.queues.growth(name or "")
    if depth is None or growth is None or in_rate is None:
        return None
    if not depth.consumers and growth > 0:
        return 0
    return in_rate if not depth.queued and not growth else None


def estimate_inbox_age_s(state: ConsoleState, now: int) -> int | None:
    """Return the age of the oldest inbox message. If it is unknown, assume that messages leave in arrival order."""
    depth = get_current_depth(state, state.settings.queues.rabbitmq_inbox)
    if depth is None or not depth.queued:
        return None if depth is None else 0
    known_age_s = get_oldest_age_s(depth, now)
    if depth.knows_oldest:
        return known_age_s
    seconds = min(3600, now - state.traffic.since)
    arrivals = count_inbox_arrivals(state, now, seconds) if seconds > 0 else None
    estimate_s = None if arrivals is None else estimate_oldest_age_s(depth.queued, arrivals, 1)
    return max((age_s for age_s in (known_age_s, estimate_s) if age_s is not None), default=None)


def get_oldest_age_s(depth: QueueDepth | None, now: int) -> int | None:
    """Return the age of the oldest message that the broker or a script has reported."""
    return None if depth is None or depth.oldest is None else max(int(now - depth.oldest.queued_at), 0)
