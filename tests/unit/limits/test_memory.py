"""The memory budget for message content."""

from __future__ import annotations

import asyncio

import pytest

from mtaq.limits.memory import MemoryBudget, MemoryLease


async def settle() -> None:
    """Let all ready tasks run."""
    for _ in range(10):
        await asyncio.sleep(0)


async def test_memory_reservation_within_budget_is_granted_and_released_once() -> None:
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


async def test_waiting_memory_reservations_are_granted_oldest_first() -> None:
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


async def test_oldest_memory_reservation_may_exceed_budget_to_avoid_deadlock() -> None:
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


async def test_memory_reservation_over_budget_is_granted_when_it_becomes_oldest() -> None:
    budget = MemoryBudget(100)
    first, second = MemoryLease(budget), MemoryLease(budget)
    assert first.try_reserve(100)
    waiting = asyncio.create_task(second.reserve(1000, timeout_s=60))
    await settle()
    first.release()
    assert await waiting


async def test_timed_out_memory_reservation_releases_what_it_held() -> None:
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
async def test_cancelled_reservation_does_not_leak_memory(room: str) -> None:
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
