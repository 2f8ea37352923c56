"""The limit on concurrent DNS queries: queueing order and preemption of slow queries."""

from __future__ import annotations

import asyncio

import pytest

from mtaq.protocols.dns.capacity import QueryLimiter
from tests.support.waiting import MAX_WAIT_S

FOREVER_S = 3600.0


async def settle() -> None:
    """Let all ready tasks run."""
    for _ in range(10):
        await asyncio.sleep(0)


class Holder:
    """Holds a slot until it times out or is released."""

    def __init__(self, limiter: QueryLimiter, attempt: int = 0) -> None:
        self.has_turn = False
        self.was_cut = False
        self._let_go = asyncio.Event()
        self.task = asyncio.create_task(self._hold(limiter, attempt))

    async def _hold(self, limiter: QueryLimiter, attempt: int) -> None:
        try:
            async with limiter.slot(attempt), limiter.timeout(FOREVER_S):
                self.has_turn = True
                await self._let_go.wait()
        except TimeoutError:
            self.was_cut = True
        finally:
            self.has_turn = False

    async def let_go(self) -> None:
        self._let_go.set()
        await self.task


async def holders(limiter: QueryLimiter, *attempts: int) -> list[Holder]:
    started = [Holder(limiter, attempt) for attempt in attempts]
    await settle()
    return started


async def test_queries_over_capacity_wait_in_fifo_order() -> None:
    limiter = QueryLimiter(2, contended_timeout_s=FOREVER_S)
    a, b, c, d = started = await holders(limiter, 0, 0, 0, 0)
    assert [one.has_turn for one in started] == [True, True, False, False]
    await b.let_go()
    await settle()
    assert [one.has_turn for one in started] == [True, False, True, False]
    for one in (a, c, d):
        await one.let_go()


async def test_new_queries_take_priority_over_retries() -> None:
    limiter = QueryLimiter(1, contended_timeout_s=FOREVER_S)
    first, repeat, new = started = await holders(limiter, 0, 1, 0)
    await first.let_go()
    await settle()
    assert [one.has_turn for one in started] == [False, False, True]
    await new.let_go()
    await repeat.let_go()


async def test_each_waiting_dns_query_preempts_the_oldest_running_one() -> None:
    limiter = QueryLimiter(3, contended_timeout_s=0)
    started = await holders(limiter, 0, 0, 0)
    started += await holders(limiter, 0, 0)
    await asyncio.sleep(0.01)
    assert [one.was_cut for one in started] == [True, True, False, False, False]
    assert [one.has_turn for one in started] == [False, False, True, True, True]
    for one in started[2:]:
        await one.let_go()


async def test_queries_are_not_preempted_without_waiters() -> None:
    limiter = QueryLimiter(3, contended_timeout_s=0)
    started = await holders(limiter, 0, 0, 0)
    await asyncio.sleep(0.01)
    assert all(one.has_turn for one in started)
    for one in started:
        await one.let_go()


async def test_every_waiter_gets_a_slot_when_queries_hang() -> None:
    limiter = QueryLimiter(2, contended_timeout_s=0)
    started = await holders(limiter, *[0] * 50)
    await asyncio.wait_for(asyncio.gather(*(one.task for one in started[:48])), MAX_WAIT_S)
    assert [one.has_turn for one in started[48:]] == [True, True]
    for one in started[48:]:
        await one.let_go()


async def test_cancelled_waiter_does_not_leak_its_slot() -> None:
    limiter = QueryLimiter(1, contended_timeout_s=FOREVER_S)
    first, second, third, fourth = started = await holders(limiter, 0, 0, 0, 0)
    second.task.cancel()
    await settle()
    first._let_go.set()
    while third._let_go.is_set() or not first.task.done():  # third has been granted a slot but has not run yet
        await asyncio.sleep(0)
    third.task.cancel()
    await settle()
    assert [one.has_turn for one in started] == [False, False, False, True]
    await fourth.let_go()
    assert (await holders(limiter, 0))[0].has_turn


async def test_dns_query_times_out_even_if_no_other_query_is_waiting() -> None:
    limiter = QueryLimiter(1, contended_timeout_s=FOREVER_S)
    with pytest.raises(TimeoutError):
        async with limiter.slot(0), limiter.timeout(0):
            await asyncio.sleep(FOREVER_S)
