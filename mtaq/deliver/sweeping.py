"""Sweep the delay queues automatically when a rule change releases parked mail.

Each process waits for the change to reach the others, which would otherwise park the mail again. The first to get the
lock then runs the sweep and records its start time in the lock file, so that the others can skip theirs. A cooldown
bounds the time spent sweeping, however often rules change.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import os
from collections.abc import AsyncIterator, Callable
from datetime import datetime
from pathlib import Path

from mtaq.broker.file_locks import open_private
from mtaq.broker.port import Broker
from mtaq.deliver.freed import KINDS, FreedMail
from mtaq.deliver.requeue import AGAIN
from mtaq.model.errors import BrokerError
from mtaq.model.parcel import Scanned
from mtaq.net.counters import uptime_s
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import DELIVERY_NOT_SWEPT, DELIVERY_SWEPT

#: Time for a rule change to reach every process.
KNOWN_S = 2.5
#: Polling interval for the lock, and the margin after a limit expires.
POLL_S = 0.25
#: The cooldown is this multiple of the last sweep's duration, with a minimum.
REST, LEAST_REST_S = 5.0, 2.0
RETRY_S = 10.0
LOCK_FILE = "sweep.lock"


class SweepLock:
    """An instance-wide sweep lock, released by the kernel if its holder dies."""

    def __init__(self, run_directory: Path) -> None:
        self._path = run_directory / LOCK_FILE

    @contextlib.asynccontextmanager
    async def held(self, on_wait: Callable[[], None] = lambda: None) -> AsyncIterator[SweepNote]:
        """Wait indefinitely for the lock; *on_wait* is called once if it is contended.

        Raises:
            OSError: The lock file cannot be opened.
        """
        fd = open_private(self._path)
        try:
            waited = False
            while not _try_lock(fd):
                if not waited:
                    on_wait()
                waited = True
                await asyncio.sleep(POLL_S)
            yield SweepNote(fd)
        finally:
            os.close(fd)


class SweepNote:
    """The start time of the last automatic sweep, stored in the lock file."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def began_at(self) -> float:
        """Return the start time on the ``uptime_s`` clock, or 0 if there was no sweep since boot."""
        with contextlib.suppress(ValueError, KeyError, TypeError):
            noted = json.loads(os.pread(self._fd, 1000, 0))
            began_at = float(noted["began_at"])
            return began_at if began_at <= uptime_s() else 0.0
        return 0.0

    def note(self, began_at: float) -> None:
        """Record the start time of a sweep."""
        os.ftruncate(self._fd, 0)
        os.pwrite(self._fd, json.dumps({"began_at": began_at}).encode(), 0)


def _try_lock(fd: int) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


class AutomaticSweeps:
    """Background task that requeues released mail."""

    def __init__(
        self,
        freed: FreedMail,
        *,
        broker: Broker,
        outbox: str,
        run_directory: Path,
        events: EventLog,
        clock: Callable[[], datetime],
    ) -> None:
        self._freed = freed
        self._broker = broker
        self._outbox = outbox
        self._lock = SweepLock(run_directory)
        self._events = events
        self._clock = clock
        self._changed = asyncio.Event()
        self._noticed_at = 0.0
        self._is_freed = True
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start watching, with an initial sweep for mail released while mtaq was stopped."""
        self._noticed_at = uptime_s()
        self._task = asyncio.get_running_loop().create_task(self._run())

    def changed(self, kinds: frozenset[str]) -> None:
        """Handle a change to the given rule types; registered with ``on_change``."""
        if kinds & KINDS:
            self._noticed_at = uptime_s()
            self._is_freed |= self._freed.is_freed()  # check now, before the rule can change again
            self._changed.set()

    async def stop(self) -> None:
        """Cancel any running sweep, leaving the remaining messages in place."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        while True:
            if not self._is_freed:
                await self._wait_for_change()
                self._is_freed |= self._freed.is_freed()
                continue
            self._is_freed = False  # later changes need another sweep
            try:
                rest_s = await self._sweep(self._noticed_at)
            except (BrokerError, OSError) as error:
                self._events.write(DELIVERY_NOT_SWEPT, reason=str(error))
                rest_s, self._is_freed = RETRY_S, True
            except Exception as error:  # top-level handler: the mail still returns when it is due
                self._events.bug(error)
                rest_s = RETRY_S
            await asyncio.sleep(rest_s)

    async def _wait_for_change(self) -> None:
        """Wait until a rule changes or a limit expires."""
        end = self._freed.next_end()
        wait_s = None if end is None else max((end - self._clock()).total_seconds(), 0.0) + POLL_S
        try:
            async with asyncio.timeout(wait_s):
                await self._changed.wait()
        except TimeoutError:
            self._noticed_at = uptime_s()
        self._changed.clear()

    async def _sweep(self, noticed_at: float) -> float:
        """Sweep unless another process has done so since *noticed_at*; return the cooldown in seconds."""
        await asyncio.sleep(KNOWN_S)
        async with self._lock.held() as note:
            began_at = uptime_s()
            if note.began_at() >= noticed_at:
                return LEAST_REST_S
            swept = await self._broker.scan(self._outbox, self._freed.choose, delayed=True, again=AGAIN)
            note.note(began_at)
        took_s = uptime_s() - began_at
        if swept.moved or swept.refused:
            self._tell(swept, took_s)
        return max(REST * took_s, LEAST_REST_S)

    def _tell(self, swept: Scanned, took_s: float) -> None:
        self._events.write(
            DELIVERY_SWEPT, messages=swept.moved, refused=swept.refused or None, duration_ms=round(took_s * 1000, 1)
        )
