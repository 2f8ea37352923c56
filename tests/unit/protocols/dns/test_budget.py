"""Time and concurrency limits on the DNS queries of one check."""

from __future__ import annotations

import asyncio

from mtaq.model.dns import DnsAnswer, DnsQuery, DnsStatus
from mtaq.protocols.dns.budget import BoundedLookup

ANSWER = DnsAnswer(DnsStatus.RECORDS, ("127.0.0.1",))
QUERY = DnsQuery("a.test", "A")


async def test_running_and_queued_dns_queries_fail_at_deadline() -> None:
    async def silent(query: DnsQuery) -> DnsAnswer:
        await asyncio.Event().wait()
        return ANSWER

    bounded = BoundedLookup(silent, timeout_s=0.01, max_concurrent=1)
    answers = await asyncio.gather(bounded.lookup(QUERY), bounded.lookup(QUERY))
    assert [answer.status for answer in answers] == [DnsStatus.FAILED] * 2


async def test_unanswered_dns_queries_leave_time_for_later_ones() -> None:
    async def ask(query: DnsQuery) -> DnsAnswer:
        await (asyncio.Event().wait() if query.name == "silent.test" else asyncio.sleep(0))
        return ANSWER

    bounded = BoundedLookup(ask, timeout_s=0.5)
    for _ in range(3):
        assert (await bounded.lookup(DnsQuery("silent.test", "A"))).status is DnsStatus.FAILED
    assert await bounded.lookup(QUERY) == ANSWER


async def test_immediately_available_dns_answer_is_returned_after_deadline() -> None:
    async def known(query: DnsQuery) -> DnsAnswer:
        return ANSWER

    assert await BoundedLookup(known, timeout_s=0).lookup(QUERY) == ANSWER


async def test_concurrent_queries_are_limited() -> None:
    open_now, peak = 0, 0

    async def count(query: DnsQuery) -> DnsAnswer:
        nonlocal open_now, peak
        open_now += 1
        peak = max(peak, open_now)
        await asyncio.sleep(0)
        open_now -= 1
        return ANSWER

    bounded = BoundedLookup(count, timeout_s=30, max_concurrent=3)
    assert await asyncio.gather(*(bounded.lookup(QUERY) for _ in range(20))) == [ANSWER] * 20
    assert peak == 3
