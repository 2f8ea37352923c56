# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""A single timer for many deadlines that rarely expire.

Creating and cancelling an event loop timer costs more than most of the operations it would guard. The timer is
therefore left running when an operation finishes in time. When it fires, its owner checks for overdue work and sets it
again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class DeadlineTimer:
    """A timer that fires once, at the earliest of its deadlines, passing the loop time to *callback*."""

    def __init__(self, callback: Callable[[float], None]) -> None:
        self._callback = callback
        self._deadline = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def set(self, deadline: float) -> None:
        """Make sure that the timer fires no later than *deadline*, which is in event loop time."""
        if self._timer is None or deadline < self._deadline:
            self.cancel()
            self._deadline = deadline
            self._timer = asyncio.get_running_loop().call_at(deadline, self._fire)

    def cancel(self) -> None:
        """Cancel the timer, releasing the loop's reference to the owner."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _fire(self) -> None:
        self._timer = None
        self._callback(max(self._deadline, asyncio.get_running_loop().time()))  # uvloop timers can fire slightly early
