"""An owner for background tasks, which logs their failures and stops them.

Unlike ``asyncio.TaskGroup``, it does not cancel the other tasks when one fails: a bug in housekeeping must not stop
mail. To stop several owners in order, register them with a ``contextlib.AsyncExitStack``.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Self, TypeVar

from mtaq.telemetry.events import EventLog
from mtaq.telemetry.libraries import BUG_LOGGER

T = TypeVar("T")

RESTART_DELAY_S = 5.0
#: A task that is still running this long after it was cancelled is cancelled again. Libraries may swallow the request.
CANCEL_AGAIN_S = 5.0


class BackgroundTasks:
    """Owns tasks from their start until ``stop``, or until the end of an ``async with`` block.

    Args:
        events: Receives failures as ``bug`` events. Without it they go to ``logging``, which mtaq's own processes
            also turn into ``bug`` events.
    """

    def __init__(self, events: EventLog | None = None) -> None:
        self._events = events
        self._tasks: set[asyncio.Task[Any]] = set()

    def __len__(self) -> int:
        """Return the number of unfinished tasks."""
        return len(self._tasks)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    def start(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run *coroutine* once."""
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def keep_running(self, function: Callable[[], Awaitable[object]]) -> None:
        """Run a long-lived coroutine function, and restart it whenever it fails."""
        self.start(self._restart_on_failure(function))

    def every(
        self,
        interval_s: float,
        action: Callable[[], Awaitable[object]],
        *,
        delay_s: float = 0.0,
        ignore: tuple[type[Exception], ...] = (),
    ) -> None:
        """Run *action* after *delay_s*, and again *interval_s* after each run, whether or not it failed.

        Consecutive failures of the same type are logged once. Exceptions in *ignore* are expected, and not logged.
        """
        self.start(self._repeat(action, interval_s, delay_s, ignore))

    async def wait(self) -> None:
        """Wait for the current tasks to finish by themselves."""
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def stop(self) -> None:
        """Cancel the tasks and wait until they have ended. New tasks may be started afterwards."""
        await cancel_and_wait(*self._tasks)

    async def _restart_on_failure(self, function: Callable[[], Awaitable[object]]) -> None:
        while True:
            try:
                await function()
                return
            except Exception as error:  # top-level handler
                self._log(error)
            await asyncio.sleep(RESTART_DELAY_S)

    async def _repeat(
        self,
        action: Callable[[], Awaitable[object]],
        interval_s: float,
        delay_s: float,
        ignore: tuple[type[Exception], ...],
    ) -> None:
        logged_type: type[Exception] | None = None
        if delay_s:
            await asyncio.sleep(delay_s)
        while True:
            try:
                await action()
                logged_type = None
            except ignore:
                pass
            except Exception as error:  # top-level handler
                if type(error) is not logged_type:
                    logged_type = type(error)
                    self._log(error)
            await asyncio.sleep(interval_s)

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._log(error)

    def _log(self, error: BaseException) -> None:
        if self._events is not None:
            self._events.bug(error)
        else:
            logging.getLogger(BUG_LOGGER).error("a background task failed", exc_info=error)


async def cancel_and_wait(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel tasks that have no ``BackgroundTasks`` owner, and wait until they have ended.

    ``None`` and the calling task are skipped, and the tasks' exceptions are discarded.
    """
    pending = {task for task in tasks if task is not None and task is not asyncio.current_task()}
    while pending:
        for task in pending:
            task.cancel()
        done, pending = await asyncio.wait(pending, timeout=CANCEL_AGAIN_S)
        for task in done:
            if not task.cancelled():
                task.exception()  # marks it as retrieved


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> None:
    """Wait until *event* is set or *timeout_s* has passed."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
