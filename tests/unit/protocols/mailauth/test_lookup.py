"""Running the DNS queries of an authentication check."""

from __future__ import annotations

import asyncio

import pytest

from mtaq.model.dns import DnsAnswer, DnsQuery, DnsStatus
from mtaq.protocols.mailauth.lookup import DnsQueryLimitExceeded, DnsSteps, run_dns_steps


async def ask(query: DnsQuery) -> DnsAnswer:
    """Return the queried name as the answer."""
    await asyncio.sleep(0)
    return DnsAnswer(DnsStatus.RECORDS, (query.name,))


async def test_authentication_check_gets_dns_answers_in_query_order() -> None:
    def check() -> DnsSteps[list[str]]:
        first = yield [DnsQuery("a.test", "A")]
        rest = yield [DnsQuery("b.test", "A"), DnsQuery("c.test", "A")]
        return [answer.records[0] for answer in (*first, *rest)]

    assert await run_dns_steps(check(), ask) == ["a.test", "b.test", "c.test"]


async def test_authentication_check_without_dns_queries_returns_its_result() -> None:
    def check() -> DnsSteps[str]:
        yield from ()
        return "none"

    assert await run_dns_steps(check(), ask) == "none"


async def test_dns_query_limit_applies_across_all_steps_of_an_authentication_check() -> None:
    def check() -> DnsSteps[None]:
        while True:
            yield [DnsQuery("a.test", "A")] * 3

    with pytest.raises(DnsQueryLimitExceeded):
        await run_dns_steps(check(), ask, max_queries=10)
