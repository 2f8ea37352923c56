"""The resolver against malicious servers and zones: every lookup ends with the correct answer or a failure."""

from __future__ import annotations

import asyncio
import random
import struct
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import dns.message
import dns.rdatatype
import dns.rrset
import pytest

from mtaq.model.dns import DnsAnswer, DnsQuery, DnsStatus
from mtaq.protocols.dns.resolver import Resolver, ResolverOptions
from tests.support.dns_server import DnsServer
from tests.support.dns_thread import running_dns
from tests.support.waiting import MAX_WAIT_S

ANSWER = {"A": ["127.0.0.9"]}
POINTER = b"\xc0\x0c"
"""A compression pointer to the name in the question section."""


@pytest.fixture
async def server() -> AsyncIterator[DnsServer]:
    async with DnsServer({}) as running:
        yield running


@pytest.fixture
def busy_server() -> Iterator[DnsServer]:
    """A server in its own thread. In the resolver's event loop, it would read only one query per iteration."""
    with running_dns({}) as running:
        yield running


def make_resolver(server: DnsServer, **options: Any) -> Resolver:
    """Return a resolver that queries only *server*, without retries."""
    defaults: dict[str, Any] = {"attempts": 1, "interval_s": 20, "min_ttl_s": 0, "hosts": Path("/nonexistent")}
    return Resolver(ResolverOptions(nameservers=(server.address,), **(defaults | options)))


async def lookup(server: DnsServer, name: str = "a.test", kind: Any = "A", **options: Any) -> DnsAnswer:
    return await asyncio.wait_for(make_resolver(server, **options).lookup(DnsQuery(name, kind)), MAX_WAIT_S)


def header(query: bytes, answers: int = 1, *, flags: int = 0x8180, additional: int = 0) -> bytes:
    """Return the header and question section of a response to *query*."""
    end = query.index(b"\0", 12) + 5
    return query[:2] + struct.pack("!HHHHH", flags, 1, answers, 0, additional) + query[12:end]


def record(name: bytes, kind: int, data: bytes) -> bytes:
    return name + struct.pack("!HHIH", kind, 1, 300, len(data)) + data


A, CNAME, TXT = 1, 5, 16
ADDRESS = bytes([127, 0, 0, 9])


# CNAME chains.


async def test_cname_loop_fails_after_bounded_number_of_queries(server: DnsServer) -> None:
    server.zones |= {"a.test": {"CNAME": ["b.test"]}, "b.test": {"CNAME": ["a.test"]}}
    assert (await lookup(server)).status is DnsStatus.FAILED
    server.follows_aliases = False
    assert (await lookup(server)).status is DnsStatus.FAILED
    assert len(server.queries) < 15


async def test_cname_pointing_to_itself_fails(server: DnsServer) -> None:
    server.zones["a.test"] = {"CNAME": ["a.test"]}
    assert (await lookup(server)).status is DnsStatus.FAILED


async def test_overlong_cname_chain_fails_after_bounded_number_of_queries(server: DnsServer) -> None:
    server.follows_aliases = False
    server.zones |= {f"a{number}.test": {"CNAME": [f"a{number + 1}.test"]} for number in range(100)}
    assert (await lookup(server, "a0.test")).status is DnsStatus.FAILED
    assert len(server.queries) < 15


async def test_cname_chain_is_followed_when_server_returns_one_link_at_a_time(server: DnsServer) -> None:
    server.follows_aliases = False
    server.zones |= {f"a{number}.test": {"CNAME": [f"a{number + 1}.test"]} for number in range(5)}
    server.zones["a5.test"] = ANSWER
    assert (await lookup(server, "a0.test")).records == ("127.0.0.9",)


@pytest.mark.parametrize("response_code", ["NXDOMAIN", "NODATA", "SERVFAIL"])
async def test_dangling_cname_returns_status_of_its_target(server: DnsServer, response_code: str) -> None:
    server.zones |= {"a.test": {"CNAME": ["b.test"]}, "b.test": response_code}
    expected = {"NXDOMAIN": DnsStatus.NO_NAME, "NODATA": DnsStatus.NO_DATA, "SERVFAIL": DnsStatus.FAILED}[response_code]
    assert (await lookup(server)).status is expected


# Spoofed and irrelevant responses.


async def test_dns_response_from_wrong_source_port_is_ignored(server: DnsServer) -> None:
    server.zones["a.test"] = ANSWER
    server.elsewhere.add("a.test")
    assert (await lookup(server)).records == ("127.0.0.9",)


async def test_forged_truncated_dns_response_does_not_trigger_tcp_retry(server: DnsServer) -> None:
    def forged_then_genuine(query: bytes) -> Sequence[bytes]:
        other_id = bytes([query[0] ^ 1]) + header(query, 0, flags=0x8380)[1:]
        other_question = header(query, 0, flags=0x8380).replace(b"\x01a\x04test", b"\x01b\x04test")
        garbled = query[:2] + b"\x83\x80" + b"\xff" * 8
        return other_id, other_question, garbled, header(query) + record(POINTER, A, ADDRESS)

    server.wire["a.test"] = forged_then_genuine
    assert (await lookup(server)).records == ("127.0.0.9",)
    assert [query.transport for query in server.queries] == ["udp"]


async def test_echoed_dns_query_is_not_accepted_as_response(server: DnsServer) -> None:
    server.wire["a.test"] = lambda query: [query, header(query) + record(POINTER, A, ADDRESS)]
    assert (await lookup(server)).records == ("127.0.0.9",)


async def test_dns_records_for_other_names_and_in_additional_section_are_ignored(server: DnsServer) -> None:
    other = b"\x05other\x04test\0"
    server.wire["a.test"] = lambda query: [
        header(query, 1, additional=1) + record(other, A, ADDRESS) + record(POINTER, A, ADDRESS)
    ]
    server.zones["other.test"] = {"A": ["127.0.0.1"]}
    resolver = make_resolver(server)
    assert (await resolver.lookup(DnsQuery("a.test", "A"))).records == ()
    assert (await resolver.lookup(DnsQuery("other.test", "A"))).records == ("127.0.0.1",)


async def test_dns_records_of_non_internet_class_are_ignored(server: DnsServer) -> None:
    chaos = POINTER + struct.pack("!HHIH", TXT, 3, 300, 3) + b"\x02hi"
    server.wire["a.test"] = lambda query: [header(query) + chaos]
    assert (await lookup(server, kind="TXT")).records == ()


async def test_nxdomain_response_that_contains_records_is_a_failure(server: DnsServer) -> None:
    server.wire["a.test"] = lambda query: [header(query, flags=0x8183) + record(POINTER, A, ADDRESS)]
    assert (await lookup(server)).status is DnsStatus.FAILED


# Large responses.


async def test_maximum_size_txt_record_is_fetched_intact_over_tcp(server: DnsServer) -> None:
    strings = ["x" * 255] * 254
    server.zones["a.test"] = {"TXT": [strings]}
    answer = await lookup(server, kind="TXT")
    assert answer.records == (tuple(string.encode() for string in strings),)
    assert [query.transport for query in server.queries] == ["udp", "tcp"]


async def test_dns_cache_is_bounded_in_bytes(server: DnsServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mtaq.protocols.dns.answers.CACHE_BYTES", 200_000)
    resolver = make_resolver(server, min_ttl_s=60)
    for number in range(5):
        server.zones[f"a{number}.test"] = {"TXT": [["x" * 255] * 250]}
        await resolver.lookup(DnsQuery(f"a{number}.test", "TXT"))
    server.queries.clear()
    for number in (4, 3, 0):
        await resolver.lookup(DnsQuery(f"a{number}.test", "TXT"))
    assert {query.name for query in server.queries} == {"a0.test"}


async def test_dns_response_with_thousands_of_records_is_rejected_over_udp_and_tcp(server: DnsServer) -> None:
    records = b"".join(record(POINTER, A, bytes([127, 0, number // 250, number % 250])) for number in range(4000))
    server.wire["a.test"] = lambda query: [header(query, 4000) + records]
    assert (await lookup(server)).status is DnsStatus.FAILED
    server.truncated.add("b.test")
    server.zones["b.test"] = {"A": [f"127.0.{number // 250}.{number % 250}" for number in range(4000)]}
    answer = await lookup(server, "b.test")
    assert answer.status is DnsStatus.FAILED
    assert "too many records" in answer.reason


async def test_dns_response_with_wrong_record_count_is_rejected(server: DnsServer) -> None:
    server.wire["more.test"] = lambda query: [header(query, 400) + record(POINTER, A, ADDRESS)]
    server.wire["fewer.test"] = lambda query: [header(query, 0) + record(POINTER, A, ADDRESS)]
    for name in ("more.test", "fewer.test"):
        assert (await lookup(server, name, interval_s=0.1)).status is DnsStatus.FAILED


# TCP.


async def test_truncated_dns_lookup_fails_when_server_refuses_tcp(server: DnsServer) -> None:
    server.zones["a.test"] = ANSWER
    server.truncated.add("a.test")
    server.refuse_tcp()
    assert (await lookup(server)).status is DnsStatus.FAILED


@pytest.mark.parametrize("tcp_fault", ["stalls", "cut"])
async def test_dns_lookup_fails_when_tcp_response_stalls_or_is_cut_off(server: DnsServer, tcp_fault: str) -> None:
    server.zones["a.test"] = ANSWER
    server.truncated.add("a.test")
    server.tcp = tcp_fault
    assert (await lookup(server, interval_s=0.2)).status is DnsStatus.FAILED


async def test_next_nameserver_is_queried_after_tcp_failure(server: DnsServer) -> None:
    server.zones["a.test"] = ANSWER
    async with DnsServer({"a.test": ANSWER}) as broken:
        broken.truncated.add("a.test")
        broken.tcp = "cut"
        servers = (broken.address, server.address)
        resolver = Resolver(ResolverOptions(nameservers=servers, rotate=False, hosts=Path("/nonexistent")))
        assert (await resolver.lookup(DnsQuery("a.test", "A"))).records == ("127.0.0.9",)


@pytest.mark.parametrize(
    "corrupt",
    [
        lambda wire: bytes([wire[0] ^ 1]) + wire[1:],
        lambda wire: wire[:2] + bytes([wire[2] & 0x7F]) + wire[3:],
        lambda wire: wire.replace(b"\x01a\x04test", b"\x01b\x04test"),
        lambda wire: wire[:5],
        lambda wire: b"",
        lambda wire: wire + b"more",
    ],
)
async def test_mismatched_or_malformed_dns_response_over_tcp_is_rejected(
    server: DnsServer, corrupt: Callable[[bytes], bytes]
) -> None:
    def truncated_then_corrupted(query: bytes) -> Sequence[bytes]:
        if server.queries[-1].transport == "udp":
            return [header(query, 0, flags=0x8380)]
        return [corrupt(header(query) + record(POINTER, A, ADDRESS))]

    server.wire["a.test"] = truncated_then_corrupted
    assert (await lookup(server)).status is DnsStatus.FAILED
    assert server.queries[-1].transport == "tcp"


async def test_truncation_flag_on_dns_response_over_tcp_causes_no_further_query(server: DnsServer) -> None:
    server.wire["a.test"] = lambda query: [header(query, flags=0x8380) + record(POINTER, A, ADDRESS)]
    await lookup(server)
    assert [query.transport for query in server.queries] == ["udp", "tcp"]


# Malformed responses.

MALFORMED: dict[str, Callable[[bytes], bytes]] = {
    "nothing": lambda query: b"",
    "half a header": lambda query: query[:7],
    "no question": lambda query: query[:2] + b"\x81\x80" + bytes(8),
    "a name that points to itself": lambda query: header(query) + b"\xc0" + bytes([len(header(query))]),
    "names that point to each other": lambda query: header(query) + record(POINTER, CNAME, b"\xc0\x30\xc0\x2e"),
    "a pointer forwards": lambda query: header(query) + record(b"\xc0\xff", A, ADDRESS),
    "an unknown kind of label": lambda query: header(query) + record(b"\x80abc\0", A, ADDRESS),
    "data that is too short": lambda query: header(query) + record(POINTER, A, ADDRESS[:3]),
    "data that is too long": lambda query: header(query) + record(POINTER, A, ADDRESS * 2),
    "a string beyond its record": lambda query: header(query) + record(POINTER, TXT, b"\xffabc"),
    "an end within a record": lambda query: header(query) + record(POINTER, A, ADDRESS)[:-1],
    "two questions": lambda query: header(query)[:5] + b"\x02" + header(query)[6:] + query[12:],
    "random octets": lambda query: query[:2] + b"\x81\x80" + random.Random(1).randbytes(500),
}


@pytest.mark.parametrize("kind", MALFORMED)
async def test_malformed_dns_datagram_is_ignored_and_later_valid_response_is_used(server: DnsServer, kind: str) -> None:
    server.wire["a.test"] = lambda query: [MALFORMED[kind](query), header(query) + record(POINTER, A, ADDRESS)]
    assert (await lookup(server)).records == ("127.0.0.9",)


async def test_randomly_corrupted_dns_responses_never_raise(busy_server: DnsServer) -> None:
    rng = random.Random(2026)

    def mutated(query: bytes) -> Sequence[bytes]:
        wire = bytearray(genuine.to_wire() if (genuine := _full_answer(query)) else b"")
        wire[:2] = query[:2]
        for _ in range(rng.randint(1, 6)):
            wire[rng.randrange(12 if rng.random() < 0.8 else 4, len(wire))] = rng.choice((0, 0xC0, 0xFF, 1))
        corrupted = wire[: rng.randint(10, len(wire))] if rng.random() < 0.2 else wire
        return [bytes(corrupted), header(query, 0, flags=0x8182)]  # a final SERVFAIL avoids waiting for a timeout

    resolver = make_resolver(busy_server)
    kinds = ("A", "MX", "TXT", "TLSA", "CNAME", "PTR", "AAAA")
    queries = [DnsQuery(f"a{number}.test", kinds[number % 7]) for number in range(350)]
    for dns_query in queries:
        busy_server.wire[dns_query.name] = mutated
    answers = await asyncio.gather(*map(resolver.lookup, queries))
    assert all(isinstance(answer, DnsAnswer) for answer in answers)
    assert {answer.status for answer in answers} >= {DnsStatus.RECORDS, DnsStatus.FAILED}


def _full_answer(query: bytes) -> dns.message.Message:
    request = dns.message.from_wire(query)
    name = request.question[0].name.to_text()
    response = dns.message.make_response(request, recursion_available=True)
    texts = {"A": "127.0.0.1", "AAAA": "::1", "MX": "10 mx.a.test.", "TXT": '"one" "two"',
             "TLSA": "3 1 1 " + "00ff" * 16, "CNAME": "b.test.", "PTR": "c.test."}  # fmt: skip
    kind = dns.rdatatype.to_text(request.question[0].rdtype)
    response.answer.append(dns.rrset.from_text(name, 300, "IN", kind, texts[kind]))
    return response


# Timeouts.


async def test_flood_of_unanswered_dns_queries_does_not_block_other_lookups(
    busy_server: DnsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mtaq.protocols.dns.resolver.CONTENDED_TIMEOUT_S", 0.05)
    busy_server.zones["a.test"] = ANSWER
    for number in range(200):
        busy_server.zones[f"silent{number}.test"] = "SILENT"
    resolver = make_resolver(busy_server, capacity=50, attempts=100, interval_s=600, timeout_s=600)
    silent = [asyncio.create_task(resolver.lookup(DnsQuery(f"silent{number}.test", "TXT"))) for number in range(200)]
    await asyncio.sleep(0)
    assert (await asyncio.wait_for(resolver.lookup(DnsQuery("a.test", "A")), MAX_WAIT_S)).records == ("127.0.0.9",)
    assert not any(task.done() for task in silent)
    for task in silent:
        task.cancel()


async def test_dns_lookup_with_deadline_fails_only_the_unanswered_query(server: DnsServer) -> None:
    server.zones |= {"silent.test": "SILENT", "a.test": ANSWER}
    resolver = make_resolver(server)
    check = resolver.bounded_lookup(timeout_s=3)
    answers = await asyncio.gather(*(check(DnsQuery(name, "A")) for name in ("silent.test", "a.test")))
    assert [answer.status for answer in answers] == [DnsStatus.FAILED, DnsStatus.RECORDS]


async def test_closed_nameserver_port_fails_lookup_unless_another_server_answers(server: DnsServer) -> None:
    server.zones["a.test"] = ANSWER
    async with DnsServer({}) as stopped:
        pass
    for servers in ((stopped.address,), (stopped.address, server.address)):
        options = ResolverOptions(nameservers=servers, rotate=False, attempts=2, interval_s=0.1)
        answer = await Resolver(options).lookup(DnsQuery("a.test", "A"))
        assert answer.status is (DnsStatus.RECORDS if server.address in servers else DnsStatus.FAILED)


async def test_dns_lookups_beyond_pending_query_limit_fail_immediately(
    server: DnsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mtaq.protocols.dns.answers.MAX_PENDING_QUERIES", 3)
    server.gate.clear()
    resolver = make_resolver(server)
    waiting = [asyncio.create_task(resolver.lookup(DnsQuery(f"a{number}.test", "A"))) for number in range(3)]
    await asyncio.sleep(0)
    assert (await resolver.lookup(DnsQuery("b.test", "A"))).status is DnsStatus.FAILED
    server.gate.set()
    assert [answer.status for answer in await asyncio.gather(*waiting)] == [DnsStatus.NO_NAME] * 3
    assert (await resolver.lookup(DnsQuery("b.test", "A"))).status is DnsStatus.NO_NAME
