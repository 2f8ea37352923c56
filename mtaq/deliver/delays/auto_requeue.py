"""Sweep the delay queues automatically when a rule change releases parked mail.

Each process waits for the change to reach the others, which would otherwise park the mail again. The first to get the
lock then runs the sweep and records its start time in the lock file, so that the others can skip theirs. A cooldown
bounds the time spent sweeping, however often rules change.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import AsyncIterator, Callable
from datetime import datetime
from pathlib import Path

from mtaq.broker.port import Broker
from mtaq.broker.requeue import REPUBLISH_HEADERS
from mtaq.deliver.delays.release import RELEASING_RULE_TYPES, ReleasePolicy
from mtaq.limits.counters import uptime_s
from mtaq.model.errors import BrokerError
from mtaq.model.queue_message import ScanCounts
from mtaq.storage import catalogue
from mtaq.storage.sqlite.file_locks import open_private, try_flock
from mtaq.telemetry.event_types import DELIVERY_NOT_SWEPT, DELIVERY_SWEPT
from mtaq.telemetry.events import EventLog

#: Time for a rule change to reach every process.
PROPAGATION_S = 2.5
#: Polling interval for the lock, and the margin after a limit expires.
POLL_S = 0.25
#: The cooldown is this multiple of the last sweep's duration, with a minimum.
COOLDOWN_FACTOR, MIN_COOLDOWN_S = 5.0, 2.0
RETRY_S = 10.0
#: Bounds RabbitMQ's memory. Parked mail behind this many other messages in a delay queue returns when it is due.
MAX_HELD = 50_000


class SweepLock:
    """An instance-wide sweep lock, released by the kernel if its holder dies."""

    def __init__(self, run_directory: Path) -> None:
        self._path = run_directory / catalogue.SWEEP_LOCK

    @contextlib.asynccontextmanager
    async def acquire(self, on_wait: Callable[[], None] = lambda: None) -> AsyncIterator[SweepRecord]:
        """Wait indefinitely for the lock; *on_wait* is called once if it is contended.

        Raises:
            OSError: The lock file cannot be opened.
        """
        fd = open_private(self._path)
        try:
            has_waited = False
            while not try_flock(fd):
                if not has_waited:
                    on_wait()
                has_waited = True
                await asyncio.sleep(POLL_S)
            yield SweepRecord(fd)
        finally:
            os.close(fd)


class SweepRecord:
    """The start time of the last automatic sweep, stored in the lock file."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def read_start_time(self) -> float:
        """Return when the last sweep started (on the ``uptime_s`` clock), or 0 if none has run since boot."""
        with contextlib.suppress(ValueError, KeyError, TypeError):
            data = json.loads(os.pread(self._fd, 1000, 0))
            started_at = float(data["began_at"])
            return started_at if started_at <= uptime_s() else 0.0
        return 0.0

    def write_start_time(self, started_at: float) -> None:
        """Record the start time of a sweep."""
        os.ftruncate(self._fd, 0)
        os.pwrite(self._fd, json.dumps({"began_at": started_at}).encode(), 0)


class AutoRequeuer:
    """A background task that requeues parked mail once the pause or limit that held it is lifted."""

    def __init__(
        self,
        release_policy: ReleasePolicy,
        *,
        broker: Broker,
        outbox: str,
        run_directory: Path,
        events: EventLog,
        clock: Callable[[], datetime],
    ) -> None:
        self._release_policy = release_policy
        self._broker = broker
        self._outbox = outbox
        self._lock = SweepLock(run_directory)
        self._events = events
        self._clock = clock
        self._rules_changed = asyncio.Event()
        self._change_detected_at = 0.0
        self._sweep_needed = True
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start watching for rule changes, and sweep once for mail that was released while mtaq was stopped."""
        self._change_detected_at = uptime_s()
        self._task = asyncio.get_running_loop().create_task(self._run())

    def on_rules_changed(self, rule_types: frozenset[str]) -> None:
        """Handle a change to the given rule types; registered with ``on_change``."""
        if rule_types & RELEASING_RULE_TYPES:
            self._change_detected_at = uptime_s()
            self._sweep_needed |= self._release_policy.poll_changes()  # check now, before the rule can change again
            self._rules_changed.set()

    def request_sweep(self) -> None:
        """Schedule a sweep of the delay queues, because something other than a rule may have released mail."""
        self._change_detected_at, self._sweep_needed = uptime_s(), True
        self._rules_changed.set()

    async def stop(self) -> None:
        """Cancel any running sweep, leaving the remaining messages in place."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        while True:
            if not self._sweep_needed:
                await self._wait_for_change()
                self._sweep_needed |= self._release_policy.poll_changes()
                continue
            self._sweep_needed = False  # later changes need another sweep
            try:
                cooldown_s = await self._sweep(self._change_detected_at)
            except (BrokerError, OSError) as error:
                self._events.write(DELIVERY_NOT_SWEPT, reason=str(error))
                cooldown_s, self._sweep_needed = RETRY_S, True
            except Exception as error:  # top-level handler: the mail still returns when it is due
                self._events.bug(error)
                cooldown_s = RETRY_S
            await asyncio.sleep(cooldown_s)

    async def _wait_for_change(self) -> None:
        """Wait until a rule changes or a limit expires."""
        expiry = self._release_policy.next_expiry()
        wait_s = None if expiry is None else max((expiry - self._clock()).total_seconds(), 0.0) + POLL_S
        try:
            async with asyncio.timeout(wait_s):
                await self._rules_changed.wait()
        except TimeoutError:
            self._change_detected_at = uptime_s()
        self._rules_changed.clear()

    async def _sweep(self, change_detected_at: float) -> float:
        """Scan the delay queues, unless another process has done so since the change was noticed.

        Returns the cooldown before the next sweep, in seconds.
        """
        await asyncio.sleep(PROPAGATION_S)
        async with self._lock.acquire() as record:
            started_at = uptime_s()
            if record.read_start_time() >= change_detected_at:
                return MIN_COOLDOWN_S
            result = await self._broker.scan(
                self._outbox,
                self._release_policy.select,
                delayed=True,
                max_held=MAX_HELD,
                republish_headers=REPUBLISH_HEADERS,
            )
            record.write_start_time(started_at)
        duration_s = uptime_s() - started_at
        if result.moved or result.rejected:
            self._log_sweep(result, duration_s)
        return max(COOLDOWN_FACTOR * duration_s, MIN_COOLDOWN_S)

    def _log_sweep(self, result: ScanCounts, duration_s: float) -> None:
        self._events.write(
            DELIVERY_SWEPT,
            messages=result.moved,
            refused=result.rejected or None,
            duration_ms=round(duration_s * 1000, 1),
        )
