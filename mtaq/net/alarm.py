# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""One timer for many deadlines, nearly all of which are met.

Making and cancelling a timer of the event loop costs more than most steps that it would bound. An alarm is not taken
back when a deadline is met: its owner looks at what is overdue when it rings, and sets it again for the rest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Alarm:
    """Calls *ring* with the loop's time, once, at the earliest of the times that it was set to."""

    def __init__(self, ring: Callable[[float], None]) -> None:
        self._ring = ring
        self._at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def set(self, at: float) -> None:
        """Ring no later than *at*, by the loop's clock."""
        if self._timer is None or at < self._at:
            self.cancel()
            self._at = at
            self._timer = asyncio.get_running_loop().call_at(at, self._go_off)

    def cancel(self) -> None:
        """Do not ring; until then the loop keeps the owner in memory."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _go_off(self) -> None:
        self._timer = None
        self._ring(max(self._at, asyncio.get_running_loop().time()))  # uvloop's timers may come a little early
