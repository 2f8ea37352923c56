"""Pass calls to an event loop in another thread cheaply."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any


class LoopCaller:
    """Like ``call_soon_threadsafe``, but calls in quick succession share one wakeup."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._calls: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._is_wakeup_pending = False

    def call(self, function: Callable[..., object], *args: Any) -> None:
        """Schedule *function* on the loop. Raises ``RuntimeError`` if the loop is closed."""
        self._calls.append((function, args))
        if not self._is_wakeup_pending:
            self._is_wakeup_pending = True
            self._loop.call_soon_threadsafe(self._run_calls)

    def _run_calls(self) -> None:
        self._is_wakeup_pending = False
        while self._calls:
            function, args = self._calls.popleft()
            function(*args)
