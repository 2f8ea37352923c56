"""The delay ladder: arbitrary message delays in RabbitMQ without plugins.

Rung *n* is a topic exchange and a queue with a TTL of ``2^n`` units. The routing key is the delay in binary, most
significant bit first (``0.0.1.0.1``). Exchange *n* routes to its queue if bit *n* is set, and otherwise to exchange
*n-1*, which also receives the queue's expired messages. All messages in a queue have the same TTL, so there is no
head-of-line blocking. Rung 0 leads to the target queue.

Urgent delays are rounded up to an even number, and the word ``urgent`` replaces the lowest bit. Exchange 0 routes such
messages to the urgent queue.

This module only computes names and keys, for ``topology`` and ``publish``.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

#: ``x-message-ttl`` must be below 2^32 ms, so the top rung is 2^22 s (48 days) and the total is 97 days.
RUNGS = 23

#: The maximum delay. Messages with longer delays return early and are parked again.
MAX_DELAY_UNITS = 2**RUNGS - 1

_URGENT_WORD = "urgent"


@dataclass(frozen=True, slots=True)
class Rung:
    """One level of the delay ladder.

    Attributes:
        name: The name of both its queue and its exchange.
        ttl_ms: The queue's message TTL.
        wait_key: The binding that routes to this rung's queue.
        skip_key: The binding that bypasses it.
        next_exchange: The next lower exchange; ``None`` for rung 0.
    """

    name: str
    ttl_ms: int
    wait_key: str
    skip_key: str
    next_exchange: str | None


def build_rungs(queue: str, unit_s: float = 1.0) -> list[Rung]:
    """Return the rungs of a queue's delay ladder, shortest delay first. *unit_s* is the shortest delay."""
    return [
        Rung(
            name=rung_name(queue, rung_number),
            ttl_ms=math.ceil(2**rung_number * unit_s * 1000),
            wait_key=_make_binding_key(rung_number, "1"),
            skip_key=_make_binding_key(rung_number, "0"),
            next_exchange=rung_name(queue, rung_number - 1) if rung_number else None,
        )
        for rung_number in range(RUNGS)
    ]


def rung_name(queue: str, rung_number: int) -> str:
    """Return the name of one rung of the delay ladder, which its queue and its exchange both use."""
    return f"{queue}.delay.{rung_number}"


def delay_route(queue: str, delay_s: float, unit_s: float = 1.0, *, urgent: bool = False) -> tuple[str, str]:
    """Return the exchange and routing key for a positive delay.

    The delay is rounded up to whole units and capped at ``MAX_DELAY_UNITS``. The message enters at the rung of its
    highest set bit.
    """
    units = min(max(math.ceil(delay_s / unit_s), 1), MAX_DELAY_UNITS)
    if urgent:
        units = min(units + units % 2, MAX_DELAY_UNITS - 1)
    segments = list(f"{units:0{RUNGS}b}")
    if urgent:
        segments[-1] = _URGENT_WORD
    return rung_name(queue, units.bit_length() - 1), ".".join(segments)


def urgent_binding_key() -> str:
    """Return the key that binds the urgent queue to the exchange of the lowest rung."""
    return ".".join(["*"] * (RUNGS - 1) + [_URGENT_WORD])


def delay_schedule(rung: int, routing_key: str, sent_at_s: float, unit_s: float = 1.0) -> tuple[float, float] | None:
    """Compute when a delayed message leaves its current delay queue, and when its whole delay ends.

    Args:
        rung: The rung number.
        routing_key: The message's routing key.
        sent_at_s: When it was published, on any clock.

    Returns:
        When it leaves this rung and when it reaches the target, or ``None`` if *routing_key* is not a delay key.
    """
    routing_key = routing_key.removesuffix(_URGENT_WORD) + "0" if routing_key.endswith(_URGENT_WORD) else routing_key
    bits = routing_key.replace(".", "")
    if len(bits) != RUNGS or routing_key.count(".") != RUNGS - 1 or not set(bits) <= {"0", "1"}:
        return None
    units = int(bits, 2)
    return sent_at_s + (units >> rung << rung) * unit_s, sent_at_s + units * unit_s


def _make_binding_key(rung_number: int, bit: str) -> str:
    return ".".join("*" * (RUNGS - 1 - rung_number) + bit + "*" * rung_number)
