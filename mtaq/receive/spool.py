"""Watch the spool directory and submit its files as received mail.

Every process runs a watcher, but only the one holding the directory lock is active. A file is removed only after its
message is safely queued, so a crash or transient failure can cause a duplicate but never a loss.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from datetime import datetime
from pathlib import Path

from mtaq.config.spool import SpoolOptions
from mtaq.model.reply import Reply
from mtaq.receive.spool_content import Unfit
from mtaq.receive.spool_folder import FileUnsettled, SpooledMessage, SpoolFile, SpoolFolder
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter
from mtaq.telemetry.vocabulary import SPOOL_HELD, SPOOL_REFUSED

LOOK_EVERY_S = 1.0

#: Files per scan; the rest wait for the next scan, which also picks up new files.
MOST_FILES = 1000

#: Limits on the files processed concurrently. A single file may exceed the size limit.
MOST_AT_ONCE = 10
MOST_BYTES_AT_ONCE = 32 * 1024 * 1024

#: Initial and maximum retry delay; the delay doubles each time.
RETRY_FIRST_S = 2.0
RETRY_LAST_S = 300.0

FILES = counter("mtaq_spool_files", "Spool files processed, by outcome.", ("outcome",))

Take = Callable[[SpooledMessage], Awaitable[Reply]]
"""Queues a message and returns an SMTP reply: 2xx accepted, 4xx retry later, 5xx rejected."""


class Spool:
    """Watches one directory until stopped."""

    def __init__(
        self,
        options: SpoolOptions,
        directory: str,
        *,
        take: Take,
        is_ready: Callable[[], bool],
        max_bytes: int,
        strict: bool,
        events: EventLog,
        clock: Callable[[], datetime],
    ) -> None:
        """Create a watcher for *directory*.

        Args:
            accept: Receives each parsed message.
            is_ready: Returns whether mail can be accepted now.
            max_bytes: Size limit for a file and its content.
            strict: Whether addresses need strict syntax (``smtp-validate-address``).
            clock: Timezone-aware wall clock.
        """
        self._directory = directory
        self._take = take
        self._is_ready = is_ready
        self._events = events
        self._clock = clock
        self._folder = SpoolFolder(options, directory, max_bytes=max_bytes, strict=strict, report=self._refused)
        self._task: asyncio.Task[None] | None = None
        self._stopping = asyncio.Event()
        self._held: str | None = None
        self._later: dict[Path, tuple[float, float]] = {}  # retry time and current delay

    def start(self) -> None:
        """Start watching."""
        self._task = asyncio.create_task(self._run())

    async def stop(self, grace_s: float) -> None:
        """Stop scanning and give running files *grace_s* seconds; the rest are retried after a restart."""
        self._stopping.set()
        if self._task is not None:
            await asyncio.wait([self._task], timeout=grace_s)
            self._task.cancel()
        self._folder.release()

    async def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                worked = await self._look()
            except OSError as error:
                worked = False
                self._hold(error)
            except Exception as error:  # top-level handler: try again on the next scan
                worked = False
                self._events.bug(error)
            else:
                self._held = None
            if not worked:
                await self._pause()

    async def _pause(self) -> None:
        try:
            async with asyncio.timeout(LOOK_EVERY_S):
                await self._stopping.wait()
        except TimeoutError:
            pass

    def _hold(self, error: OSError) -> None:
        reason = error.strerror or str(error)
        if reason != self._held:
            self._events.write(SPOOL_HELD, file=str(error.filename or self._directory), reason=reason)
        self._held = reason

    def _refused(self, path: str, reason: str) -> None:
        self._events.write(SPOOL_REFUSED, file=path, reason=reason)

    async def _look(self) -> bool:
        """Process the files that are due; return whether there were any."""
        if not self._is_ready() or not await asyncio.to_thread(self._folder.acquire):
            return False
        now = self._clock().timestamp()
        found = await asyncio.to_thread(self._folder.waiting, now, MOST_FILES + len(self._later))
        here = {waiting.path for waiting in found}
        self._later = {path: later for path, later in self._later.items() if path in here}
        due = [waiting for waiting in found if self._is_due(waiting, now)]
        await self._work_on(due)
        return bool(due)

    def _is_due(self, waiting: SpoolFile, now: float) -> bool:
        at, wait_s = self._later.get(waiting.path, (now, 0.0))
        # While the retry table is full, new files would probably fail too.
        return not now < at <= now + wait_s and (waiting.is_taken or len(self._later) < MOST_FILES)

    async def _work_on(self, files: list[SpoolFile]) -> None:
        tasks: dict[asyncio.Task[None], int] = {}
        try:
            for waiting in files:
                while tasks and (
                    len(tasks) >= MOST_AT_ONCE or sum(tasks.values()) + waiting.size_bytes > MOST_BYTES_AT_ONCE
                ):
                    await self._some_done(tasks)
                if self._stopping.is_set():
                    break
                tasks[asyncio.create_task(self._work(waiting))] = waiting.size_bytes
        finally:
            while tasks:
                await self._some_done(tasks)

    async def _some_done(self, tasks: dict[asyncio.Task[None], int]) -> None:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            del tasks[task]

    async def _work(self, waiting: SpoolFile) -> None:
        try:
            claimed = await asyncio.to_thread(self._folder.claim, waiting)
            if claimed is not None:
                await self._take_in(claimed)
        except OSError as error:
            self._hold(error)
            self._again(waiting.path)
        except Exception as error:  # one file's failure must not affect the others
            self._events.bug(error)
            self._again(waiting.path)

    async def _take_in(self, claimed: SpoolFile) -> None:
        try:
            message = await asyncio.to_thread(self._folder.read, claimed)
        except FileUnsettled:
            self._again(claimed.path)
            return
        except Unfit as error:
            await self._refuse(claimed, str(error))
            return
        reply = await self._take(message)
        del message
        if reply.is_positive:
            await asyncio.to_thread(self._folder.finish, claimed)
            self._later.pop(claimed.path, None)
            FILES.labels("taken").inc()
        elif reply.is_permanent:
            await self._refuse(claimed, str(reply))
        else:
            self._again(claimed.path)

    async def _refuse(self, claimed: SpoolFile, reason: str) -> None:
        await asyncio.to_thread(self._folder.refuse, claimed, reason)
        self._later.pop(claimed.path, None)
        FILES.labels("refused").inc()

    def _again(self, path: Path) -> None:
        _, waited_s = self._later.get(path, (0.0, 0.0))
        wait_s = min(max(RETRY_FIRST_S, waited_s * 2), RETRY_LAST_S)
        self._later[path] = (self._clock().timestamp() + wait_s, wait_s)
