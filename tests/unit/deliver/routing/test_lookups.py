"""Limiting the messages held in memory for domains with slow DNS."""

from __future__ import annotations

import asyncio
import random
from collections import Counter

import pytest

from mtaq.deliver.routing import lookups
from mtaq.deliver.routing.lookups import MAX_WAITING_PER_DOMAIN, SlowLookupLimiter
from mtaq.model.parking import Postponed
from tests.support.waiting import until

pytestmark = pytest.mark.compiled


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookups, "SLOW_LOOKUP_S", 0.01)


class GatedLookups:
    """DNS lookups that complete when the test allows it."""

    def __init__(self) -> None:
        self.answer = asyncio.Event()

    async def slow(self) -> str:
        """Wait for the answer."""
        await self.answer.wait()
        return "found"

    async def quick(self) -> str:
        """Answer at once."""
        return "found"


async def outcomes(
    look_ups: SlowLookupLimiter, domains: list[str], servers: GatedLookups
) -> tuple[list[asyncio.Task[str]], Counter[str]]:
    """Start a lookup for each domain, and return the tasks and the count of postponed ones per domain."""
    tasks = [asyncio.create_task(look_ups.run(domain, servers.slow), name=domain) for domain in domains]
    await until(lambda: sum(task.done() for task in tasks) + look_ups._total_waiting == len(tasks))
    return tasks, Counter(task.get_name() for task in tasks if task.done() and isinstance(task.result(), Postponed))


async def test_excess_messages_for_domain_with_slow_dns_are_postponed() -> None:
    servers = GatedLookups()
    tasks, postponed = await outcomes(
        SlowLookupLimiter(prefetch=1000, rng=random.Random(1)), ["slow.test"] * 100, servers
    )
    assert postponed == {"slow.test": 100 - MAX_WAITING_PER_DOMAIN}
    servers.answer.set()
    done = await asyncio.gather(*tasks, return_exceptions=True)
    assert done.count("found") == MAX_WAITING_PER_DOMAIN


async def test_domains_with_slow_dns_together_hold_at_most_a_quarter_of_amqp_prefetch() -> None:
    servers = GatedLookups()
    names = [f"{number}.test" for number in range(50) for _ in range(10)]
    tasks, postponed = await outcomes(SlowLookupLimiter(prefetch=400, rng=random.Random(1)), names, servers)
    assert len(tasks) - postponed.total() == 100
    servers.answer.set()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_slow_domain_does_not_block_others_and_recovers() -> None:
    servers = GatedLookups()
    look_ups = SlowLookupLimiter(prefetch=40, rng=random.Random(1))
    tasks, _ = await outcomes(look_ups, ["slow.test"] * 50, servers)
    assert await look_ups.run("quick.test", servers.quick) == "found"
    servers.answer.set()
    await asyncio.gather(*tasks, return_exceptions=True)
    found = await asyncio.gather(*(look_ups.run("slow.test", servers.quick) for _ in range(100)))
    assert found == ["found"] * 100


async def test_cancelling_caller_cancels_its_dns_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookups, "SLOW_LOOKUP_S", 3600)  # a slow lookup is restarted
    ended: list[str] = []
    is_waiting = asyncio.Event()

    async def look() -> str:
        try:
            await asyncio.sleep(0)
            is_waiting.set()
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append("cleaned up")
        return "never"

    task = asyncio.create_task(SlowLookupLimiter(prefetch=40, rng=random.Random(1)).run("a.test", look))
    await is_waiting.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert ended == ["cleaned up"]


async def test_timeout_error_from_dns_lookup_propagates() -> None:
    async def fail() -> str:
        raise TimeoutError("its own")

    look_ups = SlowLookupLimiter(prefetch=40, rng=random.Random(1))
    with pytest.raises(TimeoutError, match="its own"):
        await look_ups.run("a.test", fail)
