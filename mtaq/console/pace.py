"""Slow the console's polling down while nobody is using it and no mail is moving."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from starlette.types import ASGIApp, Receive, Scope, Send

from mtaq.runtime.tasks import BackgroundTasks
from mtaq.telemetry.events import EventLog

IDLE_AFTER_S = 10.0
IDLE_PAUSE_S = 30.0
#: How long a request waits for the paused polls, one of which may be stuck on an outage.
CATCH_UP_TIMEOUT_S = 2.0
_PROBE_PATHS = ("/live", "/ready", "/status")


class Pace(BackgroundTasks):
    """Pauses polls while the console is idle, and has them catch up before it answers the next request.

    Everything that is run with ``every`` counts as a poll.
    """

    def __init__(self, events: EventLog | None = None) -> None:
        super().__init__(events)
        self._active_at = time.monotonic()
        self._request_count = 0
        self._wakeup = asyncio.Event()
        self._paused_polls: set[asyncio.Future[None]] = set()

    def wake(self) -> None:
        """Resume polling at the normal rate."""
        self._active_at = time.monotonic()
        self._wakeup.set()

    @contextlib.asynccontextmanager
    async def poll(self) -> AsyncIterator[None]:
        """Enclose one poll, which is delayed while the console is idle."""
        if self._request_count or time.monotonic() - self._active_at < IDLE_AFTER_S:
            yield
            return
        finished = asyncio.get_running_loop().create_future()
        self._paused_polls.add(finished)
        self._wakeup.clear()
        try:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._wakeup.wait(), IDLE_PAUSE_S)
            yield
        finally:
            self._paused_polls.remove(finished)
            finished.set_result(None)

    def every(self, interval_s: float, action: Callable[[], Awaitable[object]], **options: Any) -> None:
        """Run *action* periodically, but less often while the console is idle."""

        async def run() -> None:
            async with self.poll():
                await action()

        super().every(interval_s, run, **options)

    def wrap_app(self, app: ASGIApp) -> ASGIApp:
        """Return an application that keeps the console awake during each request to *app*."""

        async def serve(scope: Scope, receive: Receive, send: Send) -> None:
            if scope.get("path") in _PROBE_PATHS:
                await app(scope, receive, send)
                return
            self._request_count += 1
            try:
                self.wake()
                if self._paused_polls:
                    await asyncio.wait(self._paused_polls, timeout=CATCH_UP_TIMEOUT_S)
                await app(scope, receive, send)
            finally:
                self._request_count -= 1
                self.wake()

        return serve
