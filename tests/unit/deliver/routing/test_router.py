"""Routing of a domain to its MX hosts, a smarthost or an override."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from mtaq.deliver.attempt_result import HostFailure
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.routing.router import MAX_HOSTS, MAX_TARGETS, Router
from mtaq.model.dns import MxHost
from mtaq.model.errors import NoSuchDomain, ResolverTimeout
from mtaq.rules.types.dns_override import DnsOverride, OverrideHost
from tests.support.delivery import START, FakeResolver, live_rules, network_context, options, set_rules

pytestmark = pytest.mark.compiled

OWN = "198.51.100.1"


def router(resolver: FakeResolver, seed: int = 1, *, control=None, **changes) -> Router:
    # Documentation addresses stand in for public ones.
    network = network_context(is_own=lambda ip: ip == OWN, is_private=lambda ip: ip.startswith(("10.", "127.", "fd")))
    return Router(
        LiveOptions(options(**{"delivery_allow_private": False, **changes})),
        resolver=resolver,
        rules=control or live_rules(lambda: START),
        network=network,
        rng=random.Random(seed),
        own_hostname=lambda: "Relay.test",
    )


async def hosts_tried(resolver: FakeResolver, domain: str = "example.com", seed: int = 1, **changes) -> list[str]:
    found = router(resolver, seed, **changes)
    return [target.host for target in await found.resolve_targets(await found.route(domain))]


async def failure(resolver: FakeResolver, domain: str = "example.com", **changes):
    with pytest.raises(HostFailure) as caught:
        await hosts_tried(resolver, domain, **changes)
    result = caught.value.result
    return result.state, result.result, result.code, result.status, result.final


def resolver_with(*hosts: tuple[int, str, str]) -> FakeResolver:
    resolver = FakeResolver()
    resolver.add("example.com", *hosts)
    return resolver


async def test_mx_hosts_are_tried_in_preference_order():
    """See RFC 5321 §5.1."""
    resolver = resolver_with((20, "b", "192.0.2.2"), (10, "a", "192.0.2.1"), (30, "c", "192.0.2.3"))
    assert await hosts_tried(resolver) == ["a", "b", "c"]


async def test_routes_are_equal_if_mx_hosts_have_same_ranking():
    resolver = FakeResolver()
    resolver.add("one.test", (10, "a", "192.0.2.1"), (20, "b", "192.0.2.2"), (20, "c", "192.0.2.3"))
    resolver.add("same.test", (20, "c", "192.0.2.3"), (20, "b", "192.0.2.2"), (0, "a", "192.0.2.1"))
    resolver.add("other.test", (10, "b", "192.0.2.2"), (20, "a", "192.0.2.1"), (20, "c", "192.0.2.3"))
    one, same, other = [await router(resolver).route(f"{name}.test") for name in ("one", "same", "other")]
    assert one == same
    assert (one.site, one == other) == (other.site, False)


async def test_mx_hosts_of_equal_preference_are_shuffled():
    resolver = resolver_with((10, "a", "192.0.2.1"), (10, "b", "192.0.2.2"), (20, "c", "192.0.2.3"))
    orders = {tuple(await hosts_tried(resolver, seed=seed)) for seed in range(20)}
    assert orders == {("a", "b", "c"), ("b", "a", "c")}


async def test_all_addresses_of_a_host_are_tried_before_next_host():
    resolver = resolver_with((10, "a", ""), (20, "b", "192.0.2.9"))
    resolver.ips["a"] = ["2001:db8::1", "192.0.2.1"]
    found = router(resolver)
    targets = await found.resolve_targets(await found.route("example.com"))
    assert [target.address for target in targets] == ["2001:db8::1", "192.0.2.1", "192.0.2.9"]
    assert {target.port for target in targets} == {25}


async def test_domains_with_same_mx_hosts_share_a_site():
    resolver = resolver_with((10, "a", "192.0.2.1"), (20, "b", "192.0.2.2"))
    resolver.add("example.net", (5, "b", "192.0.2.2"), (1, "a", "192.0.2.1"))
    found = router(resolver)
    assert (await found.route("example.com")).site == (await found.route("example.net")).site


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (NoSuchDomain("no"), ("dns", "error", 550, "5.1.2", True)),
        (NoSuchDomain("null", null_mx=True), ("dns", "error", 556, "5.1.10", True)),
        (ResolverTimeout("silent"), ("dns", "timeout", 451, "4.4.3", False)),
    ],
)
async def test_nxdomain_and_null_mx_are_permanent_but_dns_timeout_is_not(answer, expected):
    """See RFC 7505 §4.2."""
    resolver = FakeResolver()
    resolver.mx["example.com"] = answer
    assert await failure(resolver) == expected


async def test_mx_hosts_without_addresses_are_skipped():
    resolver = resolver_with((10, "a", ""), (20, "b", "192.0.2.2"))
    resolver.ips["a"] = NoSuchDomain("a")
    assert await hosts_tried(resolver) == ["b"]
    resolver.ips["b"] = NoSuchDomain("b")
    assert await failure(resolver) == ("dns", "error", 550, "5.4.4", True)
    resolver.ips["b"] = ResolverTimeout("b")
    assert await failure(resolver) == ("dns", "timeout", 451, "4.4.3", False)


async def test_own_host_and_less_preferred_mx_hosts_are_skipped():
    """See RFC 5321 §5.1."""
    resolver = resolver_with((10, "a", "192.0.2.1"), (20, "us", OWN), (20, "b", "192.0.2.2"), (30, "c", "192.0.2.3"))
    assert await hosts_tried(resolver) == ["a"]


@pytest.mark.parametrize("allow_private", [False, True])
async def test_backup_mx_behind_nat_is_recognized_by_name(allow_private):
    resolver = resolver_with((10, "a", "192.0.2.1"), (20, "relay.test", "192.0.2.2"), (20, "b", "192.0.2.3"))
    assert await hosts_tried(resolver, delivery_allow_private=allow_private) == ["a"]
    resolver.ips["a"] = ResolverTimeout("a")
    assert await failure(resolver, delivery_allow_private=allow_private) == ("dns", "timeout", 451, "4.4.3", False)


async def test_best_usable_mx_with_our_name_may_be_another_machine():
    resolver = resolver_with((10, "relay.test", "192.0.2.1"), (20, "b", "192.0.2.2"))
    assert await hosts_tried(resolver) == ["relay.test", "b"]
    resolver = resolver_with((5, "a", "10.0.0.1"), (10, "relay.test", "192.0.2.1"))
    assert await hosts_tried(resolver) == ["relay.test"]
    resolver.ips["a"] = NoSuchDomain("a")
    assert await hosts_tried(resolver) == ["relay.test"]


async def test_configured_host_with_our_name_is_used():
    found = router(resolver_with((10, "a", "192.0.2.1"), (20, "relay.test", "192.0.2.2")))
    route = replace(await found.route("example.com"), is_configured=True)
    assert [target.host for target in await found.resolve_targets(route)] == ["a", "relay.test"]


async def test_own_host_as_best_mx_is_a_mail_loop():
    resolver = resolver_with((10, "us", OWN), (20, "b", "192.0.2.2"))
    assert await failure(resolver) == ("dns", "error", 554, "5.4.6", True)
    resolver.add("example.com", (5, "a", ""), (10, "us", OWN))
    resolver.ips["a"] = ResolverTimeout("a")
    assert await failure(resolver) == ("dns", "timeout", 451, "4.4.3", False)


async def test_private_mx_addresses_are_skipped_by_default():
    resolver = resolver_with((10, "a", "10.0.0.1"), (20, "b", "192.0.2.2"))
    assert await hosts_tried(resolver) == ["b"]
    resolver.ips["b"] = ["127.0.0.1", "fd00::1"]
    assert await failure(resolver) == ("dns", "error", 550, "5.4.4", True)
    assert await hosts_tried(resolver, delivery_allow_private=True) == ["a", "b", "b"]


@pytest.mark.parametrize(("domain", "address"), [("[192.0.2.7]", "192.0.2.7"), ("[IPv6:2001:db8::7]", "2001:db8::7")])
async def test_address_literal_needs_no_mx_lookup(domain, address):
    """See RFC 5321 §4.1.3."""
    resolver = FakeResolver()
    found = router(resolver)
    [target] = await found.resolve_targets(await found.route(domain))
    assert (target.host, target.address) == (address, address)
    assert resolver.asked == [address]


@pytest.mark.parametrize("domain", ["[127.0.0.1]", "[10.1.2.3]", "[IPv6:fd00::1]"])
async def test_private_address_literal_is_rejected(domain):
    assert (await failure(FakeResolver(), domain))[3:] == ("5.4.4", True)


async def test_internationalized_domain_is_looked_up_as_a_labels():
    resolver = FakeResolver()
    resolver.add("xn--bcher-kva.example", (10, "a", "192.0.2.1"))
    assert await hosts_tried(resolver, "bücher.example") == ["a"]


async def test_smarthost_may_have_private_address():
    resolver = FakeResolver()
    resolver.ips["relay"] = ["10.0.0.1"]
    found = router(resolver, smarthost="relay", smarthost_port=587)
    [target] = await found.resolve_targets(await found.route("example.com"))
    assert (target.host, target.address, target.port) == ("relay", "10.0.0.1", 587)


async def test_smtp_sink_address_redirects_smarthost_connection_but_keeps_site_name():
    resolver = FakeResolver()
    found = router(resolver, smarthost="relay", smtp_sink_address="127.0.0.1", smtp_sink_port=2525)
    route = await found.route("example.com")
    [target] = await found.resolve_targets(route)
    assert (route.site, target.address, target.port) == ("relay", "127.0.0.1", 2525)


async def test_number_of_mx_hosts_and_addresses_is_capped():
    resolver = FakeResolver()
    resolver.mx["example.com"] = [MxHost(number, f"h{number}") for number in range(1000)]
    resolver.ips = {f"h{number}": [f"192.0.2.{n}" for n in range(100)] for number in range(1000)}
    assert len(await hosts_tried(resolver)) == MAX_TARGETS
    assert len(resolver.asked) == 1 + MAX_HOSTS


async def test_dns_override_replaces_mx_lookup():
    control, resolver = live_rules(lambda: START), FakeResolver()
    hosts = (OverrideHost("relay.test", 2525), OverrideHost("10.0.0.7"))
    set_rules(control, "dns_overrides", DnsOverride(created_at=START, domain="*.example.com", hosts=hosts))
    resolver.ips["relay.test"] = ["192.0.2.3"]
    found = router(resolver, control=control)
    targets = await found.resolve_targets(await found.route("sub.example.com"))
    assert [(target.address, target.port) for target in targets] == [("192.0.2.3", 2525), ("10.0.0.7", 25)]
    assert "sub.example.com" not in resolver.asked
    resolver.add("example.com", (10, "mx.example.com", "192.0.2.1"))
    assert (await found.route("example.com")).site == "mx.example.com"
