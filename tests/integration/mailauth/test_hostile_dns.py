"""Inbound checks against malicious or broken DNS give the right result and do not delay other sessions."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import pytest

from tests.support.checking_relay import CheckingRelay, Client, inbox, running_checks

#: Sessions that wait for unresponsive DNS, normal sessions, and how many normal ones must finish first.
HOSTILE, PLAIN, MIN_FINISHED = 30, 60, 3

VALID_SPF = {"TXT": ["v=spf1 ip4:192.0.2.1 -all"]}


def large_spf_record(size_bytes: int) -> list[str]:
    """Return the strings of a TXT record with as many networks as fit, none of them the client's."""
    terms = [f"ip4:10.{number >> 8}.{number & 255}.0/24" for number in range(size_bytes // 20)]
    text = f"v=spf1 {' '.join(terms)} -all"
    return [text[at : at + 255] for at in range(0, len(text), 255)]


ZONES: dict[str, Any] = {
    "plain.test": VALID_SPF,
    # RFC 7208 §4.6.4: at most ten DNS lookups, and two void lookups.
    "bomb.test": {"TXT": ["v=spf1 " + " ".join(f"include:i{n}.bomb.test" for n in range(11)) + " +all"]},
    **{f"i{n}.bomb.test": {"TXT": [f"v=spf1 include:j{n}.bomb.test ?all"]} for n in range(11)},
    **{f"j{n}.bomb.test": {"TXT": ["v=spf1 ?all"]} for n in range(11)},
    "void.test": {"TXT": ["v=spf1 a:a.void.test a:b.void.test a:c.void.test +all"]},
    "itself.test": {"TXT": ["v=spf1 include:itself.test +all"]},
    "many-mx.test": {"TXT": ["v=spf1 mx +all"], "MX": [[n, f"m{n}.many-mx.test"] for n in range(50)]},
    # A CNAME loop.
    "circle.test": {"CNAME": ["a.circle.test"]},
    "a.circle.test": {"CNAME": ["b.circle.test"]},
    "b.circle.test": {"CNAME": ["a.circle.test"]},
    # Close to the maximum size of a DNS response, so it needs TCP.
    "large.test": {"TXT": [large_spf_record(60_000)]},
    "broken.test": "SERVFAIL",
    "refused.test": "REFUSED",
    "forged.test": VALID_SPF,
    "silent.test": "SILENT",
}


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CheckingRelay]:
    """A relay with all checks enabled and the default DNS timeouts."""
    directory = tmp_path_factory.mktemp("hostile")
    with running_checks(directory, dns_interval=3, dns_attempts=5, smtp_connections_per_ip=1000) as relay:
        relay.dns.zones = dict(ZONES)
        relay.dns.forged = {"forged.test"}
        yield relay


def send_message(relay: CheckingRelay, domain: str) -> float:
    """Send a message from *domain*, and return the seconds that it took."""
    began = time.monotonic()
    with Client(relay.port, "192.0.2.1") as client:
        content = f"From: ada@{domain}\r\nSubject: hello\r\n\r\nhello\r\n".encode()
        reply = client.send_message(content, f"ada@{domain}")
        assert reply.startswith("250"), reply
    return time.monotonic() - began


def read_check_results(relay: CheckingRelay, count: int = 1) -> dict[str, dict[str, str]]:
    """Consume *count* messages, and return their check results by sender domain."""
    found = {}
    with contextlib.closing(inbox(relay)) as messages:
        for _ in range(count):
            message = next(messages)
            results = {next(iter(item)): next(iter(item.values())) for item in message["checks"]}
            found[message["envelope"].rpartition("@")[2]] = results
    return found


@pytest.mark.parametrize(
    ("domain", "expected"),
    [
        ("bomb.test", "permerror"),
        ("void.test", "permerror"),
        ("itself.test", "permerror"),
        ("many-mx.test", "permerror"),
        ("circle.test", "temperror"),
        ("large.test", "fail"),
        ("broken.test", "temperror"),
        ("refused.test", "temperror"),
        ("forged.test", "pass"),
        ("silent.test", "temperror"),
    ],
)
def test_malicious_or_broken_dns_gives_standard_spf_result_and_mail_is_accepted(
    relay: CheckingRelay, domain: str, expected: str
) -> None:
    send_message(relay, domain)
    assert read_check_results(relay)[domain]["spf"] == expected


def test_sessions_waiting_on_unresponsive_dns_do_not_block_other_sessions(relay: CheckingRelay) -> None:
    send_message(relay, "plain.test")
    alone = [send_message(relay, "plain.test") for _ in range(PLAIN)]
    silent = [f"s{number}.silent.test" for number in range(HOSTILE)]
    silent_zones = dict.fromkeys([*silent, *(f"_dmarc.{domain}" for domain in silent)], "SILENT")
    relay.dns.zones = ZONES | silent_zones | {f"p{number}.test": VALID_SPF for number in range(PLAIN // 10)}
    with ThreadPoolExecutor(HOSTILE) as threads:
        waiting = [threads.submit(send_message, relay, domain) for domain in silent]
        while len({query.name for query in relay.dns.queries} & set(silent)) < HOSTILE:
            time.sleep(0.01)
        concurrent = []
        while len(concurrent) < PLAIN and not any(session.done() for session in waiting):
            concurrent.append(send_message(relay, "plain.test"))
        assert len(concurrent) >= MIN_FINISHED, "plain sessions wait for silent servers"
        uncached = [send_message(relay, f"p{number}.test") for number in range(PLAIN // 10)]
        wait(waiting)
        assert all(session.result() for session in waiting)
    slowest = max(alone), max(concurrent)
    print(
        f"\nthe slowest plain session: {slowest[0] * 1000:.1f} ms alone, {slowest[1] * 1000:.1f} ms beside {HOSTILE} "
        f"that wait for DNS (ratio {slowest[1] / slowest[0]:.2f}); not asked before: {max(uncached) * 1000:.1f} ms"
    )
    found = read_check_results(relay, 1 + len(alone) + len(concurrent) + len(uncached) + HOSTILE)
    assert {found[domain]["spf"] for domain in silent} == {"temperror"}
    assert {found[domain]["dmarc"] for domain in silent} == {"temperror"}
    assert found["plain.test"] == {"spf": "pass", "dkim": "none", "dmarc": "none", "arc": "none", "iprev": "permerror"}
    assert found["p0.test"]["spf"] == "pass"
