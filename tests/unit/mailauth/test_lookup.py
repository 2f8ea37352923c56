"""Questions of a check are answered in order, and not without end."""

from __future__ import annotations

import asyncio

import pytest

from mtaq.mailauth.lookup import DnsQueryLimitExceeded, DnsSteps, run_dns_steps
from mtaq.model.dns import DnsAnswer, DnsQuery, DnsStatus


async def ask(question: DnsQuery) -> DnsAnswer:
    """Answer with the question's own name."""
    await asyncio.sleep(0)
    return DnsAnswer(DnsStatus.RECORDS, (question.name,))


async def test_answers_come_in_the_order_of_the_questions() -> None:
    """Questions of one step are asked together and answered in order."""

    def check() -> DnsSteps[list[str]]:
        first = yield [DnsQuery("a.test", "A")]
        rest = yield [DnsQuery("b.test", "A"), DnsQuery("c.test", "A")]
        return [answer.records[0] for answer in (*first, *rest)]

    assert await run_dns_steps(check(), ask) == ["a.test", "b.test", "c.test"]


async def test_a_check_that_asks_nothing_ends_at_once() -> None:
    """Without questions there is a result all the same."""

    def check() -> DnsSteps[str]:
        yield from ()
        return "none"

    assert await run_dns_steps(check(), ask) == "none"


async def test_a_check_cannot_ask_without_end() -> None:
    """The bound holds over all steps."""

    def check() -> DnsSteps[None]:
        while True:
            yield [DnsQuery("a.test", "A")] * 3

    with pytest.raises(DnsQueryLimitExceeded):
        await run_dns_steps(check(), ask, max_queries=10)
