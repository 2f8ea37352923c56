"""The delay ladder: every delay is a trip over the right rungs."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.broker.rabbitmq.ladder import (
    MAX_DELAY_UNITS,
    RUNGS,
    Rung,
    build_rungs,
    delay_route,
    delay_schedule,
    rung_name,
    urgent_binding_key,
)


def _matches(binding_key: str, routing_key: str) -> bool:
    """Topic matching without ``#`` (AMQP 0-9-1 §3.1.3.3)."""
    pattern, words = binding_key.split("."), routing_key.split(".")
    return len(pattern) == len(words) and all(p in ("*", w) for p, w in zip(pattern, words, strict=True))


def _travel(exchange: str, key: str) -> tuple[int, list[str]]:
    """Follow a message as RabbitMQ would: total wait in ms and the rungs on which it waited."""
    ladder: dict[str, Rung] = {rung.name: rung for rung in build_rungs("outbox")}
    waited_ms, visited = 0, []
    at: str | None = exchange
    while at is not None:
        rung = ladder[at]
        assert _matches(rung.wait_key, key) != _matches(rung.skip_key, key)
        if _matches(rung.wait_key, key):
            waited_ms += rung.ttl_ms
            visited.append(rung.name)
        at = rung.next_exchange
    return waited_ms, visited


@given(st.integers(min_value=1, max_value=MAX_DELAY_UNITS))
def test_trip_takes_its_time(delay_s: int) -> None:
    """The rungs of a trip add up to the delay, and none is visited twice."""
    waited_ms, visited = _travel(*delay_route("outbox", delay_s))
    assert waited_ms == delay_s * 1000
    assert len(visited) == len(set(visited))


@given(st.integers(min_value=1, max_value=MAX_DELAY_UNITS))
def test_urgent_trip(delay_s: int) -> None:
    """It takes a second more at most, and leaves by the exchange of rung 0 for a queue of its own."""
    exchange, key = delay_route("outbox", delay_s, urgent=True)
    ladder = {rung.name: rung for rung in build_rungs("outbox")}
    waited_s, at = 0, exchange
    while at != "outbox.delay.0":
        rung = ladder[at]
        assert _matches(rung.wait_key, key) != _matches(rung.skip_key, key)
        waited_s += rung.ttl_ms // 1000 if _matches(rung.wait_key, key) else 0
        at = rung.next_exchange or ""
    assert waited_s in (delay_s, delay_s + 1, MAX_DELAY_UNITS - 1)
    assert _matches(urgent_binding_key(), key)
    assert not _matches(ladder[at].wait_key, key)
    assert not _matches(ladder[at].skip_key, key)
    assert delay_schedule(0, key, 0.0) == (waited_s, waited_s)


@given(st.floats(min_value=0, max_value=1e9, exclude_min=True))
def test_never_early(delay_s: float) -> None:
    """Fractions are rounded up to whole seconds; what is longer than the ladder comes out at its end."""
    waited_ms, _ = _travel(*delay_route("outbox", delay_s))
    assert waited_ms >= min(delay_s, MAX_DELAY_UNITS) * 1000
    assert waited_ms <= (delay_s + 1) * 1000


def test_enters_at_its_highest_bit() -> None:
    """A short delay does not pass through the long rungs."""
    assert delay_route("outbox", 5) == ("outbox.delay.2", ".".join("0" * (RUNGS - 3) + "101"))


def test_longest_rung_fits() -> None:
    """RabbitMQ refuses an x-message-ttl of 2^32 ms or more."""
    assert max(rung.ttl_ms for rung in build_rungs("q")) < 2**32
    assert MAX_DELAY_UNITS > 90 * 86400


def test_lengths() -> None:
    """Routing keys stay within AMQP's 255 bytes."""
    assert all(len(key) <= 255 for rung in build_rungs("q") for key in (rung.wait_key, rung.skip_key))


@pytest.mark.parametrize("unit_s", [0.01, 2.0**-23])
def test_other_units(unit_s: float) -> None:
    """The smallest step may be shorter; a rung lives a millisecond at least."""
    lowest, *_, highest = build_rungs("q", unit_s)
    assert lowest.ttl_ms >= 1
    assert highest.ttl_ms == round(2 ** (RUNGS - 1) * unit_s * 1000)
    assert delay_route("q", 3 * unit_s, unit_s)[0] == rung_name("q", 1)


@given(delay_s=st.integers(1, MAX_DELAY_UNITS), rung=st.integers(0, RUNGS - 1))
def test_when_it_leaves_a_rung(delay_s: int, rung: int) -> None:
    """On its way down a message has spent the higher bits of its delay when it leaves a rung, and then all of it."""
    _, key = delay_route("outbox", delay_s)
    leaves = delay_schedule(rung, key, 1000.0)
    assert leaves == (1000.0 + delay_s // 2**rung * 2**rung, 1000.0 + delay_s)


@pytest.mark.parametrize("key", ["", "outbox", "1.0", ".".join("2" * RUNGS), "1" * (RUNGS + 1)])
def test_keys_of_others(key: str) -> None:
    """A key that is none of ours says nothing."""
    assert delay_schedule(3, key, 0.0) is None
