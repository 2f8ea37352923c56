"""The delay ladder: a chain of queues (rungs) whose TTLs are powers of two."""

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

pytestmark = pytest.mark.compiled


def _matches(binding_key: str, routing_key: str) -> bool:
    """Topic matching without ``#`` (AMQP 0-9-1 §3.1.3.3)."""
    pattern, words = binding_key.split("."), routing_key.split(".")
    return len(pattern) == len(words) and all(p in ("*", w) for p, w in zip(pattern, words, strict=True))


def _travel(exchange: str, key: str) -> tuple[int, list[str]]:
    """Route a message as RabbitMQ would, and return the total delay in ms and the rungs visited."""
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
def test_queue_ttls_along_route_add_up_to_delay(delay_s: int) -> None:
    waited_ms, visited = _travel(*delay_route("outbox", delay_s))
    assert waited_ms == delay_s * 1000
    assert len(visited) == len(set(visited))


@given(st.integers(min_value=1, max_value=MAX_DELAY_UNITS))
def test_delay_queues_add_at_most_one_second_for_urgent_mail(delay_s: int) -> None:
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
def test_delay_is_rounded_up_and_capped_at_maximum(delay_s: float) -> None:
    waited_ms, _ = _travel(*delay_route("outbox", delay_s))
    assert waited_ms >= min(delay_s, MAX_DELAY_UNITS) * 1000
    assert waited_ms <= (delay_s + 1) * 1000


def test_short_delay_skips_longer_delay_queues() -> None:
    assert delay_route("outbox", 5) == ("outbox.delay.2", ".".join("0" * (RUNGS - 3) + "101"))


def test_longest_ttl_is_within_rabbitmq_limit() -> None:
    assert max(rung.ttl_ms for rung in build_rungs("q")) < 2**32
    assert MAX_DELAY_UNITS > 90 * 86400


def test_routing_keys_fit_in_255_bytes() -> None:
    assert all(len(key) <= 255 for rung in build_rungs("q") for key in (rung.wait_key, rung.skip_key))


@pytest.mark.parametrize("unit_s", [0.01, 2.0**-23])
def test_delay_unit_can_be_less_than_a_second(unit_s: float) -> None:
    lowest, *_, highest = build_rungs("q", unit_s)
    assert lowest.ttl_ms >= 1
    assert highest.ttl_ms == round(2 ** (RUNGS - 1) * unit_s * 1000)
    assert delay_route("q", 3 * unit_s, unit_s)[0] == rung_name("q", 1)


@given(delay_s=st.integers(1, MAX_DELAY_UNITS), rung=st.integers(0, RUNGS - 1))
def test_delay_schedule_is_derived_from_routing_key(delay_s: int, rung: int) -> None:
    _, key = delay_route("outbox", delay_s)
    leaves = delay_schedule(rung, key, 1000.0)
    assert leaves == (1000.0 + delay_s // 2**rung * 2**rung, 1000.0 + delay_s)


@pytest.mark.parametrize("key", ["", "outbox", "1.0", ".".join("2" * RUNGS), "1" * (RUNGS + 1)])
def test_unrecognized_routing_key_has_no_delay_schedule(key: str) -> None:
    assert delay_schedule(3, key, 0.0) is None
