"""The budget for content: who gets room, who waits, and that nobody waits for ever."""

from __future__ import annotations

import asyncio

import pytest

from mtaq.limits.memory import MemoryBudget, MemoryLease


async def settle() -> None:
    """Let everybody do what can be done now."""
    for _ in range(10):
        await asyncio.sleep(0)


async def test_what_fits_is_granted_at_once() -> None:
    """It grows with the content, never shrinks before the end, and is given back as a whole, once."""
    budget = MemoryBudget(100)
    first, second = MemoryLease(budget), MemoryLease(budget)
    for size_bytes, used_bytes in ((0, 0), (10, 10), (60, 60), (30, 60)):
        assert first.try_reserve(size_bytes)
        assert budget.used_bytes == used_bytes
    assert second.try_reserve(40)
    assert budget.is_full
    assert not second.try_reserve(41)
    for _ in range(2):
        first.release()
        assert (budget.used_bytes, budget.is_full) == (40, False)
    assert second.try_reserve(100)


async def test_who_began_first_gets_room_first() -> None:
    """Not the one who asked first, and not the one who needs least."""
    budget = MemoryBudget(100)
    holder, *others = leases = [MemoryLease(budget) for _ in range(4)]
    assert all(lease.try_reserve(1) for lease in leases)
    assert holder.try_reserve(97)
    order: list[int] = []

    async def wait(number: int, size_bytes: int) -> None:
        assert await others[number].reserve(size_bytes, timeout_s=60)
        order.append(number)

    tasks = [asyncio.create_task(wait(number, size)) for number, size in ((2, 2), (0, 91), (1, 21))]
    await settle()
    holder.release()
    await settle()
    assert order == [0]
    late = MemoryLease(budget)
    assert not late.try_reserve(1)
    others[0].release()
    await asyncio.gather(*tasks)
    assert order == [0, 1, 2]
    assert late.try_reserve(77)
    assert not late.try_reserve(78)


async def test_the_oldest_never_waits() -> None:
    """Two that hold half each and want more do not wait for each other; the bound is exceeded by one message."""
    budget = MemoryBudget(100)
    first, second = MemoryLease(budget), MemoryLease(budget)
    assert first.try_reserve(50)
    assert second.try_reserve(50)
    waiting = asyncio.create_task(second.reserve(100, timeout_s=60))
    await settle()
    assert first.try_reserve(550)
    assert budget.used_bytes == 600
    first.release()
    assert await waiting
    assert budget.used_bytes == 100


async def test_one_that_waits_and_becomes_the_oldest_goes_on() -> None:
    """However large it is."""
    budget = MemoryBudget(100)
    first, second = MemoryLease(budget), MemoryLease(budget)
    assert first.try_reserve(100)
    waiting = asyncio.create_task(second.reserve(1000, timeout_s=60))
    await settle()
    first.release()
    assert await waiting


async def test_who_waits_in_vain_holds_nothing() -> None:
    """Even what it had is given back, and those behind have their turn."""
    budget = MemoryBudget(100)
    first, second, third = (MemoryLease(budget) for _ in range(3))
    assert first.try_reserve(85)
    assert second.try_reserve(5)
    second_waits = asyncio.create_task(second.reserve(20, timeout_s=0.01))
    await settle()
    third_waits = asyncio.create_task(third.reserve(10, timeout_s=60))
    assert not await second_waits
    assert await third_waits
    assert (second.held_bytes, third.held_bytes, budget.is_full) == (0, 10, False)


@pytest.mark.parametrize("room", ["never", "before", "after"])
async def test_who_is_cancelled_leaves_nothing_behind(room: str) -> None:
    """Whether room came just before, just after or never: releasing the lease is enough."""
    budget = MemoryBudget(100)
    first, second, third = (MemoryLease(budget) for _ in range(3))
    assert first.try_reserve(100)
    task = asyncio.create_task(second.reserve(50, timeout_s=60))
    await settle()
    if room == "before":
        first.release()
    task.cancel()
    if room == "after":
        first.release()
    await asyncio.gather(task, return_exceptions=True)
    second.release()
    assert budget.used_bytes == (100 if room == "never" else 0)
    first.release()
    assert third.try_reserve(100)
