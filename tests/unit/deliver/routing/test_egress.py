"""Choosing the source IP."""

from __future__ import annotations

import random
from datetime import UTC, datetime

import pytest

from mtaq.deliver.routing.egress import SourceIps, choose_sources
from mtaq.model.message import OutboxMessage
from mtaq.rules.types.pool import Pool, PoolMember

pytestmark = pytest.mark.compiled

DEFAULTS = ("192.0.2.1", "192.0.2.2")


def sources(*ips: str, local_ip: str | None = None, defaults: tuple[str, ...] = ()) -> SourceIps:
    message = OutboxMessage(
        properties={}, message_id="", envelope="", recipient="", content=b"", ips=ips, local_ip=local_ip
    )
    return choose_sources(message, defaults, random.Random(3))


def test_kernel_chooses_source_ip_if_none_is_configured():
    assert sources() == SourceIps((None,))


def test_default_ips_apply_to_message_without_ips():
    assert set(sources(defaults=DEFAULTS).preferred) == set(DEFAULTS)


def test_message_ips_override_defaults_without_fallback():
    assert sources("192.0.2.9", defaults=DEFAULTS) == SourceIps(("192.0.2.9",), is_mandatory=True)


def test_mapped_source_ip_is_preferred_but_can_fall_back_to_default_ips():
    """A mapped IP is the local IP on which the message was received."""
    selected = sources("192.0.2.9", local_ip="192.0.2.9", defaults=DEFAULTS)
    assert selected.preferred == ("192.0.2.9",)
    assert set(selected.fallback) == set(DEFAULTS)
    assert sources("192.0.2.9", local_ip="192.0.2.9").fallback == (None,)
    assert sources("192.0.2.9", "192.0.2.8", local_ip="192.0.2.9").fallback == ()
    assert sources("192.0.2.8", local_ip="192.0.2.9").fallback == ()


def test_source_ips_are_normalized():
    """Otherwise each spelling would have its own limits."""
    assert sources("2001:DB8:0::1", "2001:db8::1").preferred == ("2001:db8::1",)
    assert sources("::ffff:192.0.2.9").preferred == ("192.0.2.9",)
    assert sources("localhost").preferred == ("localhost",)


def test_default_ips_are_used_evenly():
    rng = random.Random(5)
    message = OutboxMessage(properties={}, message_id="", envelope="", recipient="", content=b"", ips=DEFAULTS)
    first = [choose_sources(message, (), rng).preferred[0] for _ in range(100)]
    assert 30 < first.count(DEFAULTS[0]) < 70


def pooled(*members: tuple[str, int], ips: tuple[str, ...] = (), seed: int = 7) -> SourceIps:
    pool = Pool(created_at=datetime(2026, 1, 1, tzinfo=UTC), name="p", members=tuple(PoolMember(*m) for m in members))
    message = OutboxMessage(properties={}, message_id="", envelope="", recipient="", content=b"", ips=ips, pool="p")
    return choose_sources(message, DEFAULTS, random.Random(seed), pool=pool)


def test_pool_members_are_chosen_by_weight():
    first = [pooled(("192.0.2.7", 3), ("192.0.2.8", 1), seed=seed).preferred[0] for seed in range(400)]
    assert 260 < first.count("192.0.2.7") < 340
    assert sorted(pooled(("192.0.2.7", 3), ("192.0.2.8", 1)).preferred) == ["192.0.2.7", "192.0.2.8"]
    assert pooled(("192.0.2.7", 3)).fallback == ()


def test_message_ips_override_pool():
    assert pooled(("192.0.2.7", 1), ips=("192.0.2.9",)).preferred == ("192.0.2.9",)


def test_parked_message_keeps_its_source_ip_if_still_allowed():
    selected = SourceIps(("a", "b", "c"), is_mandatory=True)
    assert selected.prefer("b") == SourceIps(("b", "a", "c"), is_mandatory=True)
    assert selected.prefer("d") is selected
    assert selected.prefer(None) is selected
