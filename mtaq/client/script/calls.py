"""One call of ``handle``: whether it has overrun, and where it hangs."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any

from mtaq.client.script.loading import MODULE_NAME
from mtaq.client.script.message import ScriptMessage

#: The broker also takes messages back from healthy calls, when a connection is lost. They get this long to finish.
STALE_GRACE_S = 30.0


class CallTimeout(Exception):
    """``handle`` did not return in time. The traceback shows where it was waiting."""


class Call:
    """A message from its submission until the script has finished with it. A worker and the event loop share it.

    Attributes:
        started_at: The monotonic time at which ``handle`` was called; ``None`` while it waits for a worker.
        abandoned_at: The time at which it was given up.
        task: The task that runs an async ``handle``.
        redelivery: The same message, if the broker has delivered it again meanwhile.
    """

    started_at: float | None = None
    abandoned_at: float | None = None
    has_returned = False
    task: asyncio.Task[Any] | None = None
    redelivery: ScriptMessage | None = None
    _thread_id = 0
    _stale_at: float | None = None

    def __init__(self, message: ScriptMessage, replace_worker: Callable[[Call], None]) -> None:
        self.message = message
        self._replace_worker = replace_worker
        self._claim = threading.Lock()  # taken for good by ``finish`` or ``abandon``, whichever comes first

    def start(self, task: asyncio.Task[Any] | None = None) -> None:
        """Record that this thread, or *task*, is about to call ``handle``."""
        self._thread_id, self.task = threading.get_ident(), task
        self.started_at = time.monotonic()

    def finish(self) -> bool:
        """Record that ``handle`` has ended. Return false if it is too late, so that its worker has been replaced."""
        self.has_returned = True
        return self._claim.acquire(blocking=False)

    def poll_overrun(self, timeout_s: float | None, now: float) -> bool:
        """Return whether the call has exceeded *timeout_s* or, without one, has outlasted its delivery."""
        if self.started_at is None:
            return False
        if timeout_s is not None:
            return now - self.started_at >= timeout_s
        if self._stale_at is None and self.message.consumed.is_stale:
            self._stale_at = now
        return self._stale_at is not None and now - self._stale_at >= STALE_GRACE_S

    def abandon(self, now: float) -> CallTimeout | None:
        """Give up on a running call and replace its worker. Return the error, or ``None`` if it has just finished."""
        assert self.started_at is not None
        traceback, place = None, ""
        for frame in self._list_frames():
            traceback = TracebackType(traceback, frame, frame.f_lasti, frame.f_lineno or 0)
            if not place and frame.f_globals.get("__name__") == MODULE_NAME:
                place = f", at line {frame.f_lineno} of {Path(frame.f_code.co_filename).name}"
        if not self._claim.acquire(blocking=False):
            return None
        self.abandoned_at = now
        self._replace_worker(self)
        problem = f"handle() timed out after {round(now - self.started_at, 1):g} s{place}"
        return CallTimeout(problem).with_traceback(traceback)

    def _list_frames(self) -> list[FrameType]:
        """Return the call's stack, innermost frame first."""
        frames: list[FrameType] = []
        awaited: Any = None if self.task is None else self.task.get_coro()
        if awaited is not None and not awaited.cr_running:
            while (frame := getattr(awaited, "cr_frame", None)) is not None:
                frames.insert(0, frame)
                awaited = awaited.cr_await
            return frames
        frame = sys._current_frames().get(self._thread_id)
        while frame is not None and frame.f_globals.get("__name__") != f"{__package__}.workers":
            frames.append(frame)
            frame = frame.f_back
        return frames
