"""Looking up the delivery rules in effect."""

from __future__ import annotations

from datetime import date, timedelta

import pytest

from mtaq.rules.replies import ReplyPattern
from mtaq.rules.rule_set import LiveRules, build_index
from mtaq.rules.scopes import DeliveryPath, Scope
from mtaq.rules.types.dkim import DkimKey, dkim_keys, generate, parse_key_fields
from mtaq.rules.types.dns_override import DnsOverride, OverrideHost, dns_override
from mtaq.rules.types.flood import FloodPattern, react_to_flood
from mtaq.rules.types.pause import Pause, find_pause
from mtaq.rules.types.pool import Pool, PoolMember, find_pool
from mtaq.rules.types.throttle import Limits, compute_limits
from mtaq.rules.types.tls import TlsLevel, tls_level
from mtaq.rules.types.warm_up import WarmUp, daily_cap
from tests.support.rules import START, Clock, about, place, rule_set

PEM = generate("ed25519-sha256")


def test_longest_lasting_of_overlapping_delivery_pauses_is_reported():
    clock = Clock()
    live = rule_set(
        Pause(scope=Scope(), **about(for_s=60, reason="short")),
        Pause(scope=Scope(domain="example.com"), **about(for_s=600, reason="long")),
        Pause(scope=Scope(domain="example.org"), **about(reason="for ever")),
        clock=clock,
    )

    def reason(domain: str) -> str | None:
        found = find_pause(live, place(domain=domain), tags=(), sender_domain="")
        return None if found is None else found.reason

    assert (reason("example.com"), reason("example.org"), reason("example.net")) == ("long", "for ever", "short")
    clock.now += timedelta(seconds=60)
    assert (reason("example.com"), reason("example.org"), reason("example.net")) == ("long", "for ever", None)


def test_ip_warm_up_cap_grows_daily_and_counts_per_source_ip_and_day():
    live = rule_set(
        WarmUp(scope=Scope(pool="new"), starts_on=date(2026, 3, 1), steps=(50, 100, 0), **about()),
        WarmUp(scope=Scope(pool="new", domain="*.example.com"), starts_on=date(2026, 3, 1), steps=(5,), **about()),
    )

    def cap(day: date, **more: object):
        return daily_cap(live, place(pools=("new",), **more), today=day)

    assert cap(date(2026, 2, 28)) is None
    assert [cap(date(2026, 3, day)).messages for day in (1, 2)] == [50, 100]
    assert cap(date(2026, 3, 3)) is None
    assert cap(date(2026, 3, 9), domain="a.example.com").messages == 5
    assert daily_cap(live, place(), today=date(2026, 3, 1)) is None
    counters = {
        cap(date(2026, 3, 1)).counter,
        cap(date(2026, 3, 2)).counter,
        cap(date(2026, 3, 1), source="192.0.2.2").counter,
        cap(date(2026, 3, 1), domain="a.example.com").counter,
    }
    assert len(counters) == 4
    assert cap(date(2026, 3, 1)).counter == cap(date(2026, 3, 1), domain="example.org").counter


def test_dkim_key_signs_its_domains_during_its_validity_period():
    clock = Clock()
    now = DkimKey(domain="example.com", selector="now", **parse_key_fields(PEM), signs=(), **about(for_s=60))
    next_one = DkimKey(
        domain="example.com", selector="next", **parse_key_fields(PEM), signs=("example.com", "*.example.com"),
        starts_at=START + timedelta(seconds=60), **about(),
    )  # fmt: skip
    live = rule_set(now, next_one, clock=clock)
    assert dkim_keys(live, "example.com") == [now]
    assert dkim_keys(live, "sub.example.com") == []
    clock.now += timedelta(seconds=60)
    assert dkim_keys(live, "example.com") == [next_one]
    assert dkim_keys(live, "sub.example.com") == [next_one]
    assert dkim_keys(live, "example.org") == []


def test_ip_pool_is_found_by_name_and_by_member():
    bulk = Pool(name="bulk", members=(PoolMember("192.0.2.1", 3), PoolMember("192.0.2.2")), **about())
    live = rule_set(bulk, Pool(name="all", members=(PoolMember("192.0.2.1"),), **about()))
    assert find_pool(live, "bulk") == bulk
    assert find_pool(live, "none") is None
    assert [live.with_pools(place(source)).pools for source in ("192.0.2.1", "192.0.2.2", "192.0.2.3", None)] == [
        ("all", "bulk"), ("bulk",), (), (),
    ]  # fmt: skip


def test_exact_dns_override_wins_over_wildcard():
    own = DnsOverride(domain="a.example.com", hosts=(OverrideHost("mx.example.net", 2525),), **about())
    below = DnsOverride(domain="*.example.com", hosts=(OverrideHost("192.0.2.9"),), **about())
    live = rule_set(own, below)
    assert dns_override(live, "a.example.com") == own
    assert dns_override(live, "b.example.com") == below
    assert dns_override(live, "example.com") is None


def test_most_specific_unexpired_tls_level_wins():
    clock = Clock()
    scopes = {
        "dane-only": Scope(domain="a.example.com"),
        "required": Scope(domain="*.example.com"),
        "verified": Scope(site="*.example.net"),
        "optional": Scope(site="mx.example.net"),
    }
    live = rule_set(
        *(TlsLevel(scope=scope, level=level, **about()) for level, scope in scopes.items()),
        TlsLevel(scope=Scope(), level="opportunistic", **about(for_s=60)),
        clock=clock,
    )

    def level(domain: str, site: str | None = None) -> str | None:
        entry = tls_level(live, DeliveryPath(domain, site))
        return None if entry is None else entry.level

    assert level("a.example.com", "mx.example.net") == "dane-only"
    assert level("b.example.com", "mx.example.net") == "required"
    assert level("example.com", "mx.example.net,mx2.example.net") == "optional"
    assert level("example.com", "mx2.example.net") == "verified"
    assert [level("example.com", site) for site in ("mx.example.org", None)] == ["opportunistic", "opportunistic"]
    clock.now += timedelta(seconds=60)
    assert level("example.com", "mx.example.org") is None
    assert tls_level(rule_set(), DeliveryPath("example.com")) is None


class Added:
    """A rule set that counts how often it has changes to save."""

    def __init__(self) -> None:
        self.times = 0
        self.clock = Clock()
        self.live = LiveRules(self.clock, self._count)

    def _count(self) -> None:
        self.times += 1

    def pause(self, for_s: float) -> None:
        now = self.clock()
        end = now + timedelta(seconds=for_s)
        site = Scope(site="mx.example.net")
        self.live.add(Pause(scope=site, reason="421", expires_at=end, automatic=True, created_at=now))

    def is_paused(self, **more: object) -> bool:
        return find_pause(self.live, place(**more), tags=(), sender_domain="") is not None


@pytest.mark.parametrize("one_for_sources", [True, False])
def test_flood_pattern_pauses_and_then_throttles_temporarily(one_for_sources):
    """A flood pattern is a rule that matches a remote server's rate-limit replies."""
    added = Added()
    pattern = FloodPattern(
        position=1, reply=ReplyPattern(code="421"), pause_s=60, limits=Limits(connections=1), limits_s=600,
        one_for_sources=one_for_sources, **about(),
    )  # fmt: skip
    assert react_to_flood(added.live, pattern, place())
    assert not react_to_flood(added.live, pattern, place())
    assert added.is_paused()
    assert added.is_paused(source="192.0.2.2") is one_for_sources
    assert not added.is_paused(site="other.example.net")
    added.clock.now += timedelta(seconds=60)
    assert not added.is_paused()
    assert compute_limits(added.live, place()).connections.amount == 1
    added.clock.now += timedelta(seconds=600)
    assert compute_limits(added.live, place()).connections is None


def test_repeated_rate_limit_replies_extend_automatic_pause_only_occasionally():
    added = Added()
    for _ in range(1000):
        added.pause(100)
        added.clock.now += timedelta(milliseconds=5)
    assert added.times == 1
    added.clock.now += timedelta(seconds=20)
    added.pause(100)
    assert added.times == 2
    assert len(added.live.unsaved) == 1
    added.clock.now = START + timedelta(seconds=110)
    assert added.is_paused()


def test_automatic_pause_not_yet_saved_to_database_survives_rule_reload():
    added = Added()
    added.pause(100)
    added.live.replace("pauses", control_of_nothing())
    assert added.is_paused()
    added.live.mark_saved(list(added.live.unsaved.values()))
    added.live.replace("pauses", control_of_nothing())
    assert not added.is_paused()


def control_of_nothing():
    """Return the pause index of an empty database."""
    return build_index("pauses", [])


def test_rule_change_callbacks_run_only_for_actual_changes():
    changes: list[frozenset[str]] = []
    live = rule_set()
    live.on_change(changes.append)
    live.notify_changed({"pauses"})
    live.notify_changed(set())
    assert changes == [frozenset({"pauses"})]
