# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""A memory budget for message content, granted to sessions in FIFO order.

Each session holds a lease that grows as content arrives. A request that exceeds the budget waits and blocks all newer
leases. The oldest lease never waits, which prevents deadlock and admits messages larger than the budget, so the budget
can be exceeded by at most one message.

A budget belongs to one event loop; an instance divides its total among its processes.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from itertools import count
from typing import NamedTuple


class MemoryBudget:
    """A byte limit shared by all leases.

    Attributes:
        used_bytes: The total held by all leases.
        is_full: Whether any new lease would have to wait.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self.is_full = False
        self._sequence_numbers = count(1)
        self._leases: dict[int, MemoryLease] = {}
        self._waiters: list[_Waiter] = []

    def _try_grant(self, lease: MemoryLease, size_bytes: int) -> bool:
        """Add *size_bytes* to *lease* if the budget allows it. The oldest lease may exceed the budget."""
        is_oldest = next(iter(self._leases)) == lease.number
        if not is_oldest and self.used_bytes + size_bytes > self.limit_bytes:
            return False
        self.used_bytes += size_bytes
        lease.held_bytes += size_bytes
        self.is_full = self.is_full or self.used_bytes >= self.limit_bytes
        return True

    def _wake_waiters(self) -> None:
        """Grant waiting requests in order, after memory is freed or a waiter leaves."""
        while self._waiters:
            waiter = self._waiters[0]
            if not waiter.granted.done():  # otherwise it has just timed out
                if not self._try_grant(waiter.lease, waiter.size_bytes):
                    break
                waiter.granted.set_result(None)
            del self._waiters[0]
        self.is_full = bool(self._waiters) or self.used_bytes >= self.limit_bytes


class MemoryLease:
    """One session's share of the budget.

    Attributes:
        number: Its position in FIFO order; 0 while inactive.
        held_bytes: The bytes reserved.
    """

    def __init__(self, budget: MemoryBudget) -> None:
        self.number = 0
        self.held_bytes = 0
        self._budget = budget

    def try_reserve(self, size_bytes: int) -> bool:
        """Try to grow the lease to *size_bytes* without waiting. It shrinks only on ``release``."""
        budget = self._budget
        if size_bytes <= self.held_bytes:
            return True
        if not self.number:
            self.number = next(budget._sequence_numbers)
            budget._leases[self.number] = self
        if budget._waiters and budget._waiters[0].number < self.number:
            return False
        return budget._try_grant(self, size_bytes - self.held_bytes)

    async def reserve(self, size_bytes: int, *, timeout_s: float) -> bool:
        """Grow the lease to the given size, waiting for memory; on timeout, release the lease and return false."""
        if self.try_reserve(size_bytes):
            return True
        budget = self._budget
        granted = asyncio.get_running_loop().create_future()
        waiter = _Waiter(self.number, size_bytes - self.held_bytes, self, granted)
        insort(budget._waiters, waiter)
        budget.is_full = True
        try:
            async with asyncio.timeout(timeout_s):
                await granted
        except TimeoutError:
            pass
        finally:
            if waiter in budget._waiters:
                budget._waiters.remove(waiter)
                budget._wake_waiters()
        if granted.cancelled():
            self.release()
        return not granted.cancelled()

    def release(self) -> None:
        """Release the lease. Safe to call twice, but not during ``reserve``."""
        if self.number:
            del self._budget._leases[self.number]
            self._budget.used_bytes -= self.held_bytes
            self.number = self.held_bytes = 0
            self._budget._wake_waiters()


class _Waiter(NamedTuple):
    """A pending request. Lease numbers are unique, so waiters sort by lease age."""

    number: int
    size_bytes: int
    lease: MemoryLease
    granted: asyncio.Future[None]
