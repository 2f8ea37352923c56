"""The DNS resolver, against a test server that can be told to fail."""

from __future__ import annotations

import asyncio
import resource
import select
import socket
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import dns.flags
import dns.message
import dns.rcode
import pytest
from prometheus_client import REGISTRY

from mtaq.model.dns import DnsQuery, DnsStatus, MxHost, RecordType, Resolved
from mtaq.model.errors import NoSuchDomain, OutOfFiles, ResolverTimeout
from mtaq.protocols.dns import exchange
from mtaq.protocols.dns.resolver import Resolver, ResolverOptions, read_system_nameservers
from mtaq.protocols.dns.search import read_search_list
from tests.support.dns_server import DnsServer
from tests.support.dns_thread import running_dns
from tests.support.waiting import MAX_WAIT_S


class Clock:
    """A manually advanced clock."""

    now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
async def server() -> AsyncIterator[DnsServer]:
    async with DnsServer({}) as running:
        yield running


def make_resolver(server: DnsServer, clock: Clock | None = None, **options: Any) -> Resolver:
    defaults: dict[str, Any] = {"interval_s": 0.2, "attempts": 2, "hosts": Path("/nonexistent"), "min_ttl_s": 0}
    defaults["nameservers"] = (server.address,)
    return Resolver(ResolverOptions(**(defaults | options)), clock=clock or Clock())


async def test_mx_hosts_are_sorted_by_preference_and_normalized(server: DnsServer) -> None:
    server.zones["a.test"] = {"MX": [[20, "B.a.test"], [10, "MX.a.test"]]}
    hosts = await make_resolver(server).resolve_mx("A.test.")
    assert [(host.preference, host.name) for host in hosts] == [(10, "mx.a.test"), (20, "b.a.test")]


async def test_domain_without_mx_is_its_own_mx_host(server: DnsServer) -> None:
    """The implicit MX has preference 0 (RFC 5321 §5.1)."""
    server.zones["a.test"] = {"AAAA": ["2001:db8::1"]}
    hosts = await make_resolver(server).resolve_mx("a.test")
    assert [(host.preference, host.name) for host in hosts] == [(0, "a.test")]


@pytest.mark.parametrize(
    "zone", ["NXDOMAIN", "NODATA", {"TXT": ["only text"]}, {"MX": [[10, "192.0.2.1"], [20, "::1"]]}]
)
async def test_domain_without_usable_mx_or_address_raises_no_such_domain(server: DnsServer, zone: Any) -> None:
    server.zones["a.test"] = zone
    with pytest.raises(NoSuchDomain) as caught:
        await make_resolver(server).resolve_mx("a.test")
    assert not caught.value.null_mx


async def test_null_mx_raises_no_such_domain_even_with_address_records(server: DnsServer) -> None:
    """RFC 7505."""
    server.zones["a.test"] = {"MX": [[0, "."]], "A": ["127.0.0.1"]}
    with pytest.raises(NoSuchDomain) as caught:
        await make_resolver(server).resolve_mx("a.test")
    assert caught.value.null_mx


async def test_null_mx_is_ignored_when_other_mx_records_exist(server: DnsServer) -> None:
    server.zones["a.test"] = {"MX": [[0, "."], [10, "mx.a.test"]]}
    assert [host.name for host in await make_resolver(server).resolve_mx("a.test")] == ["mx.a.test"]


@pytest.mark.parametrize("failure", ["SERVFAIL", "REFUSED", "SILENT"])
async def test_servfail_refused_and_timeout_are_transient_errors(server: DnsServer, failure: str) -> None:
    server.zones["a.test"] = failure
    with pytest.raises(ResolverTimeout):
        await make_resolver(server).resolve_mx("a.test")
    with pytest.raises(ResolverTimeout):
        await make_resolver(server).addresses("a.test")


async def test_failed_address_lookup_for_implicit_mx_is_transient(server: DnsServer) -> None:
    server.zones["a.test"] = {"MX": "NODATA", "A": "SERVFAIL", "AAAA": "NODATA"}
    with pytest.raises(ResolverTimeout):
        await make_resolver(server).resolve_mx("a.test")


async def test_dns_referral_is_transient_error_not_missing_records(server: DnsServer) -> None:
    server.lame = True
    with pytest.raises(ResolverTimeout):
        await make_resolver(server).resolve_mx("a.test")


async def test_unanswered_dns_query_is_sent_configured_number_of_times(server: DnsServer) -> None:
    server.zones["a.test"] = "SILENT"
    with pytest.raises(ResolverTimeout):
        await make_resolver(server, attempts=3, interval_s=0.05).resolve_mx("a.test")
    assert server.count("a.test", "MX") == 3


async def test_overall_timeout_limits_dns_query_retries(server: DnsServer) -> None:
    server.zones["a.test"] = "SILENT"
    with pytest.raises(ResolverTimeout):
        await make_resolver(server, attempts=100, interval_s=0.1, timeout_s=0.15).resolve_mx("a.test")
    assert server.count("a.test", "MX") <= 2


async def test_next_nameserver_is_queried_when_first_fails(server: DnsServer) -> None:
    server.zones["a.test"] = {"A": ["127.0.0.9"]}
    async with DnsServer({"a.test": "SERVFAIL"}) as broken:
        resolver = make_resolver(broken, nameservers=(broken.address, server.address), rotate=False)
        assert await resolver.addresses("a.test") == ["127.0.0.9"]
        assert broken.count("a.test", "A") == 1


async def test_rotation_spreads_queries_evenly_across_nameservers(server: DnsServer) -> None:
    async with DnsServer({}) as other:
        resolver = make_resolver(server, nameservers=(server.address, other.address), rotate=True)
        for number in range(10):
            with pytest.raises(NoSuchDomain):
                await resolver.resolve_mx(f"d{number}.test")
        assert len(server.queries) == len(other.queries) == 5


async def test_truncated_dns_udp_response_is_retried_over_tcp(server: DnsServer) -> None:
    server.zones["big.test"] = {"A": [f"127.0.1.{n}" for n in range(200)]}
    server.truncated.add("big.test")
    assert len(await make_resolver(server).addresses("big.test")) == 200
    assert ("big.test", "A", "tcp") in server.queries


async def test_dns_responses_with_wrong_id_or_question_are_ignored(server: DnsServer) -> None:
    server.zones["a.test"] = {"A": ["127.0.0.9"]}
    server.forged.add("a.test")
    assert await make_resolver(server).addresses("a.test") == ["127.0.0.9"]


async def test_query_falls_back_to_plain_dns_for_server_without_edns(server: DnsServer) -> None:
    server.without_edns = True
    server.zones["a.test"] = {"A": ["127.0.0.9"]}
    assert await make_resolver(server).addresses("a.test") == ["127.0.0.9"]


async def test_cname_is_followed_for_mx_and_address_lookups(server: DnsServer) -> None:
    server.zones |= {"www.test": {"CNAME": ["a.test"]}, "a.test": {"MX": [[5, "mx.test"]], "A": ["127.0.0.9"]}}
    resolver = make_resolver(server)
    assert [host.name for host in await resolver.resolve_mx("www.test")] == ["mx.test"]
    assert await resolver.addresses("www.test") == ["127.0.0.9"]


async def test_cname_loop_is_transient_error(server: DnsServer) -> None:
    server.zones |= {"a.test": {"CNAME": ["b.test"]}, "b.test": {"CNAME": ["a.test"]}}
    with pytest.raises(ResolverTimeout):
        await make_resolver(server).resolve_mx("a.test")


async def test_resolved_addresses_are_normalized_with_ipv6_first(server: DnsServer) -> None:
    """IPv6 is written as in RFC 5952, and an IPv4-mapped address counts as IPv4."""
    server.zones["a.test"] = {"A": ["127.0.0.9"], "AAAA": ["2001:DB8:0:0::1", "::ffff:127.0.0.8"]}
    assert await make_resolver(server).addresses("a.test") == ["2001:db8::1", "127.0.0.8", "127.0.0.9"]


async def test_ipv4_addresses_are_returned_when_aaaa_query_fails(server: DnsServer) -> None:
    server.zones["a.test"] = {"A": ["127.0.0.9"], "AAAA": "SERVFAIL"}
    assert await make_resolver(server).addresses("a.test") == ["127.0.0.9"]


@pytest.mark.parametrize(("given", "returned"), [("127.0.0.5", "127.0.0.5"), ("2001:DB8::0:1", "2001:db8::1")])
async def test_ip_literal_resolves_to_itself_without_query(server: DnsServer, given: str, returned: str) -> None:
    resolver = make_resolver(server)
    assert await resolver.addresses(given) == [returned]
    assert [host.preference for host in await resolver.resolve_mx(given)] == [0]
    assert not server.queries


@pytest.mark.parametrize("name", ["", "a..test", "x" * 64 + ".test", ".".join(["x" * 60] * 5)])
async def test_invalid_domain_name_raises_no_such_domain_without_query(server: DnsServer, name: str) -> None:
    with pytest.raises(NoSuchDomain):
        await make_resolver(server).resolve_mx(name)
    assert not server.queries


async def test_dns_answers_are_cached_for_their_ttl(server: DnsServer) -> None:
    server.zones["a.test"] = {"MX": [[5, "mx.test"]]}
    server.ttl_s = 100
    clock = Clock()
    resolver = make_resolver(server, clock)
    await resolver.resolve_mx("a.test")
    clock.now += 99
    await resolver.resolve_mx("a.test")
    assert server.count("a.test", "MX") == 1
    clock.now += 1
    await resolver.resolve_mx("a.test")
    assert server.count("a.test", "MX") == 2


async def test_dns_cache_ttl_is_clamped_between_min_ttl_and_one_day(server: DnsServer) -> None:
    server.zones["a.test"] = {"MX": [[5, "mx.test"]]}
    for ttl_s, kept_s in ((0, 60), (10_000_000, 86_400)):
        server.ttl_s = ttl_s
        server.queries.clear()
        clock = Clock()
        resolver = make_resolver(server, clock, min_ttl_s=60)
        await resolver.resolve_mx("a.test")
        clock.now += kept_s - 1
        await resolver.resolve_mx("a.test")
        assert server.count("a.test", "MX") == 1
        clock.now += 1
        await resolver.resolve_mx("a.test")
        assert server.count("a.test", "MX") == 2


async def test_nxdomain_is_cached_for_soa_negative_ttl(server: DnsServer) -> None:
    """RFC 2308."""
    clock = Clock()
    resolver = make_resolver(server, clock)
    for _ in range(3):
        with pytest.raises(NoSuchDomain):
            await resolver.resolve_mx("no.test")
    assert server.count("no.test", "MX") == 1
    clock.now += 60
    server.zones["no.test"] = {"MX": [[5, "mx.test"]]}
    assert await resolver.resolve_mx("no.test")


@pytest.mark.parametrize(("min_ttl_s", "query_count"), [(0, 3), (60, 1)])
@pytest.mark.parametrize("rcode", [dns.rcode.NXDOMAIN, dns.rcode.NOERROR])
async def test_negative_answer_without_soa_is_cached_only_for_min_ttl(
    server: DnsServer, rcode: dns.rcode.Rcode, min_ttl_s: int, query_count: int
) -> None:
    """RFC 2308 §5."""

    def answer(query: bytes) -> list[bytes]:
        response = dns.message.make_response(dns.message.from_wire(query), recursion_available=True)
        response.set_rcode(rcode)
        return [response.to_wire()]

    server.wire["no.test"] = answer
    resolver = make_resolver(server, min_ttl_s=min_ttl_s)
    for _ in range(3):
        assert (await resolver.lookup(DnsQuery("no.test", "TXT"))).status in (DnsStatus.NO_NAME, DnsStatus.NO_DATA)
    assert server.count("no.test", "TXT") == query_count


async def test_servfail_is_cached_for_a_few_seconds(server: DnsServer) -> None:
    """RFC 9520 §3.2."""
    server.zones["a.test"] = "SERVFAIL"
    clock = Clock()
    resolver = make_resolver(server, clock)
    for _ in range(3):
        with pytest.raises(ResolverTimeout):
            await resolver.resolve_mx("a.test")
    assert server.count("a.test", "MX") == 1
    server.zones["a.test"] = {"MX": [[5, "mx.test"]]}
    clock.now += 5
    assert await resolver.resolve_mx("a.test")


async def test_concurrent_identical_dns_lookups_share_one_query(server: DnsServer) -> None:
    """Cancelling one caller does not affect the others."""
    server.zones["a.test"] = {"MX": [[5, "mx.test"]]}
    server.gate.clear()
    resolver = make_resolver(server, interval_s=5)
    waiting = [asyncio.create_task(resolver.resolve_mx("a.test")) for _ in range(20)]
    await until(lambda: server.queries)
    waiting[0].cancel()
    server.gate.set()
    answers = await asyncio.gather(*waiting, return_exceptions=True)
    assert isinstance(answers[0], asyncio.CancelledError)
    assert [[host.name for host in hosts] for hosts in answers[1:]] == [["mx.test"]] * 19  # type: ignore[union-attr]
    assert server.count("a.test", "MX") == 1


async def test_resolver_limits_number_of_concurrent_dns_queries(server: DnsServer) -> None:
    server.gate.clear()
    resolver = make_resolver(server, capacity=3, interval_s=5)
    waiting = [asyncio.create_task(resolver.reverse(f"192.0.2.{number}")) for number in range(10)]
    await until(lambda: len(server.queries) >= 3)
    for _ in range(20):
        await asyncio.sleep(0)
    assert len(server.queries) == 3
    server.gate.set()
    assert await asyncio.gather(*waiting) == [None] * 10
    assert len(server.queries) == 10


async def test_hosts_file_takes_precedence_over_dns_and_is_reloaded_on_change(
    server: DnsServer, tmp_path: Path
) -> None:
    hosts = tmp_path / "hosts"
    hosts.write_text("127.0.0.7  Sink.test sink # comment\n::1 sink.test\nnonsense\n\n")
    resolver = make_resolver(server, hosts=hosts)
    assert await resolver.addresses("SINK.test") == ["::1", "127.0.0.7"]
    assert await resolver.reverse("127.0.0.7") == "sink.test"
    assert [host.name for host in await resolver.resolve_mx("sink")] == ["sink"]
    hosts.write_text("127.0.0.17 sink.test\n")
    assert await resolver.addresses("sink.test") == ["127.0.0.17"]


async def test_reverse_lookup_returns_only_valid_ptr_hostnames(server: DnsServer) -> None:
    server.zones |= {
        "5.0.0.127.in-addr.arpa": {"PTR": ["Mail.Example.test"]},
        "6.0.0.127.in-addr.arpa": {"PTR": ["bad\\010name.test"]},
        "7.0.0.127.in-addr.arpa": "SERVFAIL",
    }
    resolver = make_resolver(server)
    assert await resolver.reverse("127.0.0.5") == "mail.example.test"
    for ip in ("127.0.0.6", "127.0.0.7", "127.0.0.8", "not an address"):
        assert await resolver.reverse(ip) is None


RECORD_CASES = [
    ("A", ["127.0.0.9"], ("127.0.0.9",)),
    ("AAAA", ["2001:DB8:0::1"], ("2001:db8::1",)),
    ("CNAME", ["B.Test"], ("b.test",)),
    ("MX", [[20, "B.Test"], [0, "."]], ((20, "b.test"), (0, ""))),
    ("PTR", ["Mail.Example.test"], ("mail.example.test",)),
    ("TXT", [["one ", "two"], "\\", ""], ((b"one ", b"two"), (b"\\",), (b"",))),
    ("TLSA", [[3, 1, 1, "00ff" * 16]], ((3, 1, 1, b"\0\xff" * 16),)),
]


@pytest.mark.parametrize(("kind", "published", "records"), RECORD_CASES)
async def test_dns_lookup_returns_each_record_type_as_plain_python_values(
    server: DnsServer, kind: RecordType, published: Any, records: Any
) -> None:
    """Names are lowercased, and the root name is an empty string."""
    server.zones["a.test"] = {kind: published}
    answer = await make_resolver(server).lookup(DnsQuery("A.Test", kind))
    assert (answer.status, sorted(answer.records)) == (DnsStatus.RECORDS, sorted(records))  # the server shuffles them


@pytest.mark.parametrize(
    ("failure", "found"),
    [
        ("NODATA", DnsStatus.NO_DATA),
        ("NXDOMAIN", DnsStatus.NO_NAME),
        ("SERVFAIL", DnsStatus.FAILED),
        ("SILENT", DnsStatus.FAILED),
    ],
)
async def test_lookup_distinguishes_nodata_nxdomain_and_failure_without_raising(
    server: DnsServer, failure: str, found: DnsStatus
) -> None:
    server.zones["a.test"] = failure
    answer = await make_resolver(server).lookup(DnsQuery("a.test", "TXT"))
    assert (answer.status, answer.records) == (found, ())
    assert bool(answer.reason) == (found is DnsStatus.FAILED)


@pytest.mark.parametrize("name", ["", ".", "a..test", ".a.test", "x" * 64 + ".test", "bücher.test", "a\ud800.test"])
async def test_dns_lookup_of_invalid_name_returns_nxdomain_without_query(server: DnsServer, name: str) -> None:
    assert (await make_resolver(server).lookup(DnsQuery(name, "TXT"))).status is DnsStatus.NO_NAME
    assert not server.queries


async def test_dns_record_lookup_ignores_hosts_file(server: DnsServer, tmp_path: Path) -> None:
    """Sender authentication must not trust a local table."""
    hosts = tmp_path / "hosts"
    hosts.write_text("127.0.0.7 sink.test\n")
    answer = await make_resolver(server, hosts=hosts).lookup(DnsQuery("sink.test", "A"))
    assert answer.status is DnsStatus.NO_NAME


# Serving stale answers.


@pytest.mark.parametrize("failure", ["SERVFAIL", "REFUSED", "SILENT"])
async def test_stale_dns_answer_is_served_for_five_minutes_while_nameservers_fail(
    server: DnsServer, failure: str
) -> None:
    server.zones["a.test"] = {"TXT": ["v=spf1 -all"]}
    server.ttl_s = 10
    clock = Clock()
    resolver = make_resolver(server, clock, interval_s=0.3)
    query = DnsQuery("a.test", "TXT")
    answer = await resolver.lookup(query)
    server.zones["a.test"] = failure
    for later_s in (10, 200, 99):
        clock.now += later_s
        assert await resolver.lookup(query) == answer
    clock.now += 1
    assert (await resolver.lookup(query)).status is DnsStatus.FAILED


async def test_stale_nxdomain_is_served_while_nameservers_fail(server: DnsServer) -> None:
    clock = Clock()
    resolver = make_resolver(server, clock)
    query = DnsQuery("a.test", "TXT")
    assert (await resolver.lookup(query)).status is DnsStatus.NO_NAME
    server.zones["a.test"] = "SERVFAIL"
    clock.now += 60
    assert (await resolver.lookup(query)).status is DnsStatus.NO_NAME


async def test_stale_answer_is_replaced_once_nameserver_recovers(server: DnsServer) -> None:
    server.zones["a.test"] = {"A": ["127.0.0.9"]}
    server.ttl_s = 10
    clock = Clock()
    resolver = make_resolver(server, clock)
    query = DnsQuery("a.test", "A")
    await resolver.lookup(query)
    server.zones["a.test"] = "SERVFAIL"
    clock.now += 10
    for _ in range(3):
        assert (await resolver.lookup(query)).status is DnsStatus.RECORDS
    assert server.count("a.test", "A") == 2
    server.zones["a.test"] = {"A": ["127.0.0.8"]}
    clock.now += 5
    assert (await resolver.lookup(query)).records == ("127.0.0.8",)


async def test_stale_dns_answer_is_served_while_slow_refresh_continues_in_background(
    server: DnsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mtaq.protocols.dns.answers.SERVE_STALE_AFTER_S", 0.01)
    server.zones["a.test"] = {"A": ["127.0.0.9"]}
    server.ttl_s = 10
    clock = Clock()
    resolver = make_resolver(server, clock, interval_s=60)
    query = DnsQuery("a.test", "A")
    answer = await resolver.lookup(query)
    server.zones["a.test"] = {"A": ["127.0.0.8"]}
    server.gate.clear()
    clock.now += 10
    assert await asyncio.wait_for(resolver.lookup(query), MAX_WAIT_S) == answer
    server.gate.set()
    clock.now += 5
    assert (await resolver.lookup(query)).records == ("127.0.0.8",)
    assert server.count("a.test", "A") == 2


async def test_stale_answer_is_not_served_when_zone_returns_cname_loop(server: DnsServer) -> None:
    """The server did answer, so the old records are known to be outdated."""
    server.zones["a.test"] = {"A": ["127.0.0.9"]}
    server.ttl_s = 10
    clock = Clock()
    resolver = make_resolver(server, clock)
    await resolver.lookup(DnsQuery("a.test", "A"))
    server.zones["a.test"] = {"CNAME": ["a.test"]}
    clock.now += 10
    assert (await resolver.lookup(DnsQuery("a.test", "A"))).status is DnsStatus.FAILED


async def test_answer_with_zero_ttl_is_neither_cached_nor_served_stale(server: DnsServer) -> None:
    server.zones["a.test"] = {"A": ["127.0.0.9"]}
    server.ttl_s = server.negative_ttl_s = 0
    resolver = make_resolver(server)
    for zone, found in (
        ("NXDOMAIN", DnsStatus.NO_NAME),
        ({"A": ["127.0.0.8"]}, DnsStatus.RECORDS),
        ("SERVFAIL", DnsStatus.FAILED),
    ):
        server.zones["a.test"] = zone
        assert (await resolver.lookup(DnsQuery("a.test", "A"))).status is found


# DNSSEC.


async def test_dns_answer_is_dnssec_secure_only_with_ad_bit_from_trusted_resolver(server: DnsServer) -> None:
    server.zones |= {"a.test": {"A": ["127.0.0.9"]}, "b.test": "NXDOMAIN", "c.test": {"A": ["127.0.0.9"]}}
    server.secure |= {"a.test", "b.test"}
    for trust_ad, expected in ((True, [True, True, False]), (False, [False] * 3)):
        resolver = make_resolver(server, trust_ad=trust_ad)
        answers = [await resolver.lookup(DnsQuery(name, "A")) for name in ("a.test", "b.test", "c.test")]
        assert [answer.secure for answer in answers] == expected
        assert bool(server.flags & dns.flags.AD) is trust_ad


async def test_dnssec_ad_bit_is_ignored_unless_resolver_is_trusted(server: DnsServer) -> None:
    server.wire["a.test"] = lambda query: [query[:2] + b"\x81\xa3" + query[4:]]  # AD bit and NXDOMAIN
    answer = await make_resolver(server).lookup(DnsQuery("a.test", "A"))
    assert (answer.status, answer.secure) == (DnsStatus.NO_NAME, False)


async def test_cname_chain_is_dnssec_secure_only_if_every_answer_is_secure(server: DnsServer) -> None:
    server.follows_aliases = False
    server.zones |= {"a.test": {"CNAME": ["b.test"]}, "b.test": {"A": ["127.0.0.9"]}}
    for secure, expected in (({"a.test"}, False), ({"b.test"}, False), ({"a.test", "b.test"}, True)):
        server.secure = secure
        assert (await make_resolver(server, trust_ad=True).lookup(DnsQuery("a.test", "A"))).secure is expected


async def test_mx_and_address_results_report_dnssec_status(server: DnsServer, tmp_path: Path) -> None:
    """Addresses are secure only if both the A and AAAA answers are. Hosts file entries are never secure."""
    server.zones |= {
        "a.test": {"MX": [[5, "mx.test"]]},
        "mx.test": {"A": ["127.0.0.9"]},
        "b.test": {"A": ["127.0.0.8"]},
    }
    server.secure |= {"a.test", "mx.test", "b.test", "sink.test"}
    hosts = tmp_path / "hosts"
    hosts.write_text("127.0.0.7 sink.test\n")
    resolver = make_resolver(server, trust_ad=True, hosts=hosts)
    assert await resolver.resolve_mx_with_dnssec("a.test") == Resolved((MxHost(5, "mx.test"),), secure=True)
    assert await resolver.resolve_mx_with_dnssec("b.test") == Resolved((MxHost(0, "b.test"),), secure=True)
    assert await resolver.addresses_with_dnssec("mx.test") == Resolved(("127.0.0.9",), secure=True)
    assert await resolver.resolve_mx_with_dnssec("sink.test") == Resolved((MxHost(0, "sink.test"),))
    assert await resolver.addresses_with_dnssec("sink.test") == Resolved(("127.0.0.7",))
    assert await resolver.addresses_with_dnssec("127.0.0.6") == Resolved(("127.0.0.6",))
    server.zones["c.test"] = {"A": ["127.0.0.5"], "AAAA": "SERVFAIL"}
    server.secure.add("c.test")
    assert await resolver.addresses_with_dnssec("c.test") == Resolved(("127.0.0.5",))


# Metrics.


async def test_dns_metrics_count_queries_cache_hits_stale_answers_and_truncation(server: DnsServer) -> None:
    server.zones |= {"a.test": {"A": ["127.0.0.9"]}, "b.test": "SERVFAIL"}
    server.truncated.add("a.test")
    before = dns_metrics()
    clock = Clock()
    resolver = make_resolver(server, clock)
    for name in ("a.test", "A.test.", "b.test", "c.test"):
        await resolver.lookup(DnsQuery(name, "A"))
    server.truncated.clear()
    server.zones["a.test"] = "SERVFAIL"
    clock.now += 300
    await resolver.lookup(DnsQuery("a.test", "A"))
    deltas = {name: value - before[name] for name, value in dns_metrics().items()}
    assert deltas == {"hits": 1, "stale": 1, "truncated": 1, "in flight": 0, "records": 1, "failed": 2, "no_name": 1}


def dns_metrics() -> dict[str, float]:
    outcomes = ("records", "failed", "no_name")
    found = {outcome: number("questions_total", type="A", outcome=outcome) for outcome in outcomes}
    names = {"hits": "cache_hits_total", "stale": "stale_answers_total", "truncated": "truncated_total"}
    return found | {key: number(name) for key, name in (names | {"in flight": "in_flight"}).items()}


def number(name: str, **labels: str) -> float:
    value = REGISTRY.get_sample_value(f"mtaq_dns_{name}", labels)
    assert value is not None
    return value


async def test_full_dns_cache_evicts_least_recently_used_entry(
    server: DnsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mtaq.protocols.dns.answers.CACHE_SIZE", 2)
    resolver = make_resolver(server, min_ttl_s=60)
    for name in ("a.test", "b.test", "a.test", "c.test", "a.test", "b.test"):
        with pytest.raises(NoSuchDomain):
            await resolver.resolve_mx(name)
    assert [query.name for query in server.queries] == ["a.test", "b.test", "c.test", "b.test"]


def test_system_nameservers_come_from_resolv_conf_and_default_to_localhost(tmp_path: Path) -> None:
    path = tmp_path / "resolv.conf"
    path.write_text("search example.test\nnameserver 127.0.0.53\nnameserver ::1\noptions rotate\n")
    assert read_system_nameservers(path) == (("127.0.0.53", 53), ("::1", 53))
    path.write_text("")
    assert read_system_nameservers(path) == (("127.0.0.1", 53),)
    assert read_system_nameservers(tmp_path / "none") == (("127.0.0.1", 53),)


async def until(condition: Any) -> None:
    while not condition():
        await asyncio.sleep(0.001)


# Local resource shortages.


@contextmanager
def no_free_file_descriptors() -> Iterator[None]:
    """Lower the open file limit, so that no new descriptor can be opened inside the block."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with socket.socket() as last:
        free = last.fileno()
    resource.setrlimit(resource.RLIMIT_NOFILE, (free, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def test_dns_query_waits_for_free_file_descriptor(server: DnsServer) -> None:
    server.zones["a.test"] = {"A": ["127.0.0.9"]}
    resolver = Resolver(ResolverOptions(nameservers=(server.address,)))
    with no_free_file_descriptors():
        answer = asyncio.create_task(resolver.lookup(DnsQuery("a.test", "A")))
        await asyncio.sleep(0.01)
    assert (await answer).records == ("127.0.0.9",)


async def test_descriptor_shortage_raises_out_of_files_instead_of_dns_timeout(
    server: DnsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mtaq.protocols.dns.query.OUT_OF_FILES_RETRY_S", 0.0)
    resolver = Resolver(ResolverOptions(nameservers=(server.address,)))
    with no_free_file_descriptors(), pytest.raises(OutOfFiles):
        await resolver.resolve_mx("a.test")
    assert server.queries == []


async def test_dns_response_that_arrived_in_time_is_not_a_timeout_when_event_loop_was_blocked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    create_socket, wait_ready = exchange._create_socket, exchange._wait_ready

    def slow_socket(*arguments: Any) -> socket.socket:
        time.sleep(0.2)
        return create_socket(*arguments)

    async def blocking_wait(sock: socket.socket, **keywords: Any) -> None:
        poller = select.poll()  # select() fails for descriptors above 1023
        poller.register(sock, select.POLLIN)
        poller.poll(20_000)
        time.sleep(0.2)
        await asyncio.sleep(0.01)  # let the timeout fire first
        await wait_ready(sock, **keywords)

    monkeypatch.setattr(exchange, "_create_socket", slow_socket)
    monkeypatch.setattr(exchange, "_wait_ready", blocking_wait)
    with running_dns({"a.test": {"A": ["127.0.0.9"]}}) as running:
        options = ResolverOptions(nameservers=(running.address,), attempts=1, interval_s=0.1)
        assert (await Resolver(options).lookup(DnsQuery("a.test", "A"))).records == ("127.0.0.9",)


async def test_search_domains_apply_only_to_configured_hosts_not_recipient_domains(
    server: DnsServer, tmp_path: Path
) -> None:
    """The last ``search`` line wins, and ``ndots`` decides whether the bare name is tried first."""
    path = tmp_path / "resolv.conf"
    path.write_text("domain old.test\nsearch other.test svc.test. # comment\noptions edns0 ndots:5\n")
    server.zones["hub.svc.test"] = server.zones["hub.mail.svc.test"] = {"A": ["192.0.2.1"]}
    server.zones["hub.mail"] = {"A": ["192.0.2.2"]}
    searching = make_resolver(server, search=read_search_list({}, path))
    assert await searching.search_addresses("hub") == await searching.search_addresses("hub.mail") == ["192.0.2.1"]
    assert await searching.search_addresses("hub.mail.") == ["192.0.2.2"]
    bare_first = make_resolver(server, search=read_search_list({"RES_OPTIONS": "ndots:1"}, path))
    assert await bare_first.search_addresses("hub.mail") == ["192.0.2.2"]
    for resolve in (searching.resolve_mx, searching.addresses):
        with pytest.raises(NoSuchDomain):
            await resolve("hub")
