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
from mtaq.receive.spool_content import InvalidSpoolFile
from mtaq.receive.spool_directory import FileStillChanging, SpoolDirectory, SpooledMessage, SpoolFile
from mtaq.runtime.tasks import wait_for_event
from mtaq.telemetry.event_types import SPOOL_HELD, SPOOL_REFUSED
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter

SCAN_INTERVAL_S = 1.0

#: Files per scan; the rest wait for the next scan, which also picks up new files.
MAX_FILES_PER_SCAN = 1000

#: Limits on the files processed concurrently. A single file may exceed the size limit.
MAX_CONCURRENT_FILES = 10
MAX_CONCURRENT_BYTES = 32 * 1024 * 1024

#: Initial and maximum retry delay; the delay doubles each time.
MIN_RETRY_DELAY_S = 2.0
MAX_RETRY_DELAY_S = 300.0

FILES_PROCESSED = counter("mtaq_spool_files", "Spool files processed, by outcome.", ("outcome",))

AcceptCallback = Callable[[SpooledMessage], Awaitable[Reply]]
"""Queues a message and returns an SMTP reply: 2xx accepted, 4xx retry later, 5xx rejected."""


class SpoolWatcher:
    """Watches one directory until stopped."""

    def __init__(
        self,
        options: SpoolOptions,
        directory: str,
        *,
        accept: AcceptCallback,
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
        self._accept = accept
        self._is_ready = is_ready
        self._events = events
        self._clock = clock
        self._spool_directory = SpoolDirectory(
            options, directory, max_bytes=max_bytes, strict=strict, report=self._log_rejected
        )
        self._task: asyncio.Task[None] | None = None
        self._stopping = asyncio.Event()
        self._last_error: str | None = None
        self._retry_schedule: dict[Path, tuple[float, float]] = {}  # retry time and current delay

    def start(self) -> None:
        """Start watching."""
        self._task = asyncio.create_task(self._run())

    async def stop(self, grace_s: float) -> None:
        """Stop scanning and wait up to *grace_s* seconds for files in progress. The rest are retried on restart."""
        self._stopping.set()
        if self._task is not None:
            await asyncio.wait([self._task], timeout=grace_s)
            self._task.cancel()
        self._spool_directory.release()

    async def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                had_files = await self._scan()
            except OSError as error:
                had_files = False
                self._log_os_error(error)
            except Exception as error:  # top-level handler: try again on the next scan
                had_files = False
                self._events.bug(error)
            else:
                self._last_error = None
            if not had_files:
                await wait_for_event(self._stopping, SCAN_INTERVAL_S)

    def _log_os_error(self, error: OSError) -> None:
        reason = error.strerror or str(error)
        if reason != self._last_error:
            self._events.write(SPOOL_HELD, file=str(error.filename or self._directory), reason=reason)
        self._last_error = reason

    def _log_rejected(self, path: str, reason: str) -> None:
        self._events.write(SPOOL_REFUSED, file=path, reason=reason)

    async def _scan(self) -> bool:
        """Process the spool files that are ready; return whether there were any."""
        if not self._is_ready() or not await asyncio.to_thread(self._spool_directory.acquire):
            return False
        now = self._clock().timestamp()
        files = await asyncio.to_thread(
            self._spool_directory.list_pending, now, MAX_FILES_PER_SCAN + len(self._retry_schedule)
        )
        present_paths = {file.path for file in files}
        self._retry_schedule = {path: retry for path, retry in self._retry_schedule.items() if path in present_paths}
        due_files = [file for file in files if self._is_due(file, now)]
        await self._process_files(due_files)
        return bool(due_files)

    def _is_due(self, file: SpoolFile, now: float) -> bool:
        retry_at, delay_s = self._retry_schedule.get(file.path, (now, 0.0))
        # While the retry table is full, new files would probably fail too.
        return not now < retry_at <= now + delay_s and (
            file.is_claimed or len(self._retry_schedule) < MAX_FILES_PER_SCAN
        )

    async def _process_files(self, files: list[SpoolFile]) -> None:
        tasks: dict[asyncio.Task[None], int] = {}
        try:
            for file in files:
                while tasks and (
                    len(tasks) >= MAX_CONCURRENT_FILES or sum(tasks.values()) + file.size_bytes > MAX_CONCURRENT_BYTES
                ):
                    await self._wait_for_any(tasks)
                if self._stopping.is_set():
                    break
                tasks[asyncio.create_task(self._process_file(file))] = file.size_bytes
        finally:
            while tasks:
                await self._wait_for_any(tasks)

    async def _wait_for_any(self, tasks: dict[asyncio.Task[None], int]) -> None:
        done_tasks, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done_tasks:
            del tasks[task]

    async def _process_file(self, file: SpoolFile) -> None:
        try:
            claimed_file = await asyncio.to_thread(self._spool_directory.claim, file)
            if claimed_file is not None:
                await self._submit(claimed_file)
        except OSError as error:
            self._log_os_error(error)
            self._schedule_retry(file.path)
        except Exception as error:  # one file's failure must not affect the others
            self._events.bug(error)
            self._schedule_retry(file.path)

    async def _submit(self, claimed_file: SpoolFile) -> None:
        try:
            message = await asyncio.to_thread(self._spool_directory.read, claimed_file)
        except FileStillChanging:
            self._schedule_retry(claimed_file.path)
            return
        except InvalidSpoolFile as error:
            await self._reject(claimed_file, str(error))
            return
        reply = await self._accept(message)
        del message
        if reply.is_positive:
            await asyncio.to_thread(self._spool_directory.finish, claimed_file)
            self._retry_schedule.pop(claimed_file.path, None)
            FILES_PROCESSED.labels("taken").inc()
        elif reply.is_permanent:
            await self._reject(claimed_file, str(reply))
        else:
            self._schedule_retry(claimed_file.path)

    async def _reject(self, claimed_file: SpoolFile, reason: str) -> None:
        await asyncio.to_thread(self._spool_directory.reject, claimed_file, reason)
        self._retry_schedule.pop(claimed_file.path, None)
        FILES_PROCESSED.labels("refused").inc()

    def _schedule_retry(self, path: Path) -> None:
        _, previous_delay_s = self._retry_schedule.get(path, (0.0, 0.0))
        delay_s = min(max(MIN_RETRY_DELAY_S, previous_delay_s * 2), MAX_RETRY_DELAY_S)
        self._retry_schedule[path] = (self._clock().timestamp() + delay_s, delay_s)
