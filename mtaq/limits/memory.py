# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""How much content may be held at once? A budget in bytes that sessions draw on, in the order in which they began.

A session has a lease. It begins with the first content that it holds, grows as content arrives, and ends when the
content is stored or given up. What would exceed the budget waits, and later leases behind it, however little they need.
The oldest lease never waits: else sessions that all hold a part and want more would wait for each other for ever, and
one message that is larger than the budget for nothing. So the budget is exceeded by one message at most.

For one event loop; a budget over several processes is divided among them.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from itertools import count
from typing import NamedTuple


class MemoryBudget:
    """*limit_bytes* for all leases together.

    Attributes:
        used_bytes: What all leases hold.
        is_full: A new lease would have to wait, however little it wanted.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self.is_full = False
        self._numbers = count(1)
        self._leases: dict[int, Lease] = {}
        self._waiting: list[_Waiter] = []

    def _grant(self, lease: Lease, size_bytes: int) -> bool:
        """Let *lease* hold so much more, if there is room or it is the oldest."""
        is_oldest = next(iter(self._leases)) == lease.number
        if not is_oldest and self.used_bytes + size_bytes > self.limit_bytes:
            return False
        self.used_bytes += size_bytes
        lease.held_bytes += size_bytes
        self.is_full = self.is_full or self.used_bytes >= self.limit_bytes
        return True

    def _wake(self) -> None:
        """Room has come free, or somebody waits no more: it may have been too large for what those behind it fit in."""
        while self._waiting:
            waiter = self._waiting[0]
            if not waiter.granted.done():  # else its time was over a moment ago
                if not self._grant(waiter.lease, waiter.size_bytes):
                    break
                waiter.granted.set_result(None)
            del self._waiting[0]
        self.is_full = bool(self._waiting) or self.used_bytes >= self.limit_bytes


class Lease:
    """What the content of one session holds.

    Attributes:
        number: Its place in the order of beginning; 0 while it holds nothing.
        held_bytes: So much.
    """

    def __init__(self, budget: MemoryBudget) -> None:
        self.number = 0
        self.held_bytes = 0
        self._budget = budget

    def hold(self, size_bytes: int) -> bool:
        """Hold *size_bytes* in all, if that is possible without waiting; nothing is given back before ``release``."""
        budget = self._budget
        if size_bytes <= self.held_bytes:
            return True
        if not self.number:
            self.number = next(budget._numbers)
            budget._leases[self.number] = self
        if budget._waiting and budget._waiting[0].number < self.number:
            return False
        return budget._grant(self, size_bytes - self.held_bytes)

    async def wait(self, size_bytes: int, *, timeout_s: float) -> bool:
        """Hold *size_bytes* in all once there is room; false, and nothing is held, when there was none in time."""
        if self.hold(size_bytes):
            return True
        budget = self._budget
        granted = asyncio.get_running_loop().create_future()
        waiter = _Waiter(self.number, size_bytes - self.held_bytes, self, granted)
        insort(budget._waiting, waiter)
        budget.is_full = True
        try:
            async with asyncio.timeout(timeout_s):
                await granted
        except TimeoutError:
            pass
        finally:
            if waiter in budget._waiting:
                budget._waiting.remove(waiter)
                budget._wake()
        if granted.cancelled():
            self.release()
        return not granted.cancelled()

    def release(self) -> None:
        """Give everything back. May be called twice; nobody may be inside ``wait`` then."""
        if self.number:
            del self._budget._leases[self.number]
            self._budget.used_bytes -= self.held_bytes
            self.number = self.held_bytes = 0
            self._budget._wake()


class _Waiter(NamedTuple):
    """Numbers differ, so the order of waiters is that of their leases."""

    number: int
    size_bytes: int
    lease: Lease
    granted: asyncio.Future[None]
