"""FIFO queue for the instance's outbound connection slots.

Slots are shared between processes, so waiters poll for them. A released slot returns to the shared pool rather than to
a local waiter, so that one process cannot monopolize them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from mtaq.limits.slots import ConnectionSlots
from mtaq.telemetry.metrics import gauge

#: Polling interval while all slots are in use.
POLL_INTERVAL_S = 0.05
#: Minimum interval between log events about slot exhaustion.
LOG_INTERVAL_S = 60.0

WAITING = gauge("mtaq_delivery_slots_wanted", "Outbound connections waiting for a free connection slot.")


class SlotQueue:
    """The tasks of one event loop that are waiting for a slot.

    Args:
        close_idle: Called while tasks are waiting; closes an idle connection.
        on_full: Called, at a limited rate, when a task starts waiting.
    """

    def __init__(
        self, slots: ConnectionSlots, *, close_idle: Callable[[], object], on_full: Callable[[], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._slots = slots
        self._close_idle = close_idle
        self._on_full = on_full
        self._logged_at = float("-inf")
        self.waiting: deque[asyncio.Future[int | None]] = deque()
        self._poll_timer: asyncio.TimerHandle | None = None
        self._stopped = False

    async def acquire(self) -> int | None:
        """Wait for a slot; return ``None`` once stopped. Cancellation does not leak a slot."""
        slot = None if self._stopped or self.waiting else self._slots.acquire()
        if slot is not None or self._stopped:
            return slot
        waiter: asyncio.Future[int | None] = self._loop.create_future()
        self.waiting.append(waiter)
        self._start_waiting()
        WAITING.inc()
        try:
            return await waiter
        except asyncio.CancelledError:
            self._cancel_waiter(waiter)
            raise
        finally:
            WAITING.dec()

    def release(self, slot: int) -> None:
        """Release a slot on the next loop iteration, after pending socket closes have run."""
        self._loop.call_soon(self._slots.release, slot)

    def stop(self) -> None:
        """Wake all waiters and stop granting slots."""
        self._stopped = True
        if self._poll_timer is not None:
            self._poll_timer.cancel()
        while self.waiting:
            waiter = self.waiting.popleft()
            if not waiter.done():
                waiter.set_result(None)

    def _start_waiting(self) -> None:
        self._close_idle()
        if self._poll_timer is None:
            self._poll_timer = self._loop.call_later(POLL_INTERVAL_S, self._poll)
        if self._loop.time() - self._logged_at >= LOG_INTERVAL_S:
            self._logged_at = self._loop.time()
            self._on_full()

    def _poll(self) -> None:
        self._poll_timer = None
        while self.waiting:
            if not self.waiting[0].done():
                slot = self._slots.acquire()
                if slot is None:
                    self._close_idle()
                    self._poll_timer = self._loop.call_later(POLL_INTERVAL_S, self._poll)
                    return
                self.waiting[0].set_result(slot)
            self.waiting.popleft()

    def _cancel_waiter(self, waiter: asyncio.Future[int | None]) -> None:
        """Remove a cancelled waiter, releasing any slot it was just granted."""
        if waiter in self.waiting:
            self.waiting.remove(waiter)
        elif not waiter.cancelled() and (slot := waiter.result()) is not None:
            self._slots.release(slot)
