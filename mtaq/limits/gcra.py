"""Rate limiting with the generic cell rate algorithm (GCRA, ITU-T I.371).

The only state is the theoretical arrival time of the next event. With a burst of *n*, at most ``per_minute + n - 1``
events are allowed in any 60-second window. Reservations use a separate schedule of back-to-back slots. Integer
nanoseconds keep rounding errors from exceeding the limit.
"""

from __future__ import annotations

from typing import NamedTuple

_MINUTE_NS = 60_000_000_000


class RateDecision(NamedTuple):
    """The result of a rate check.

    Attributes:
        due_ns: The new state to store.
        wait_ns: 0 if the event is allowed; otherwise the time to wait, and the event was not counted.
    """

    due_ns: int
    wait_ns: int


def check_rate(due_ns: int, *, per_minute: float, burst: int, now_ns: int) -> RateDecision:
    """Decide whether another event is allowed.

    Args:
        due_ns: The stored state; initially 0.
        per_minute: The rate; must be positive.
        burst: Events allowed at once after an idle period; at least 1.
    """
    interval_ns = int(-(-_MINUTE_NS // per_minute))
    wait_ns = due_ns - (burst - 1) * interval_ns - now_ns
    if wait_ns > 0:
        return RateDecision(due_ns, wait_ns)
    return RateDecision(max(due_ns, now_ns) + interval_ns, 0)


def reserve_slot(due_ns: int, *, cost_ns: int, from_ns: int, until_ns: int) -> RateDecision | None:
    """Reserve the next free time slot, or return ``None`` if it would start later than *until_ns*.

    Args:
        due_ns: The end of the last reserved slot; initially 0.
        cost_ns: The slot's length.
        from_ns: The earliest start.

    Returns:
        The new state, and the slot's start relative to *from_ns*.
    """
    start_ns = max(due_ns, from_ns)
    return None if start_ns > until_ns else RateDecision(start_ns + cost_ns, start_ns - from_ns)
