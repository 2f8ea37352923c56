"""Run the periodic health assessment in a thread of one of the instance's supervisors.

The supervisor that gets the lock does the work, and another takes over when it stops. Only that one imports the
assessment, which takes about 20 MB.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import os
import threading
from collections.abc import Callable
from pathlib import Path

from mtaq.config import Settings
from mtaq.storage import catalogue
from mtaq.storage.sqlite.file_locks import open_private, try_flock
from mtaq.telemetry.events import EventLog

#: The first assessment waits for this long, so that it does not compete with the starting workers.
START_DELAY_S = 10.0
STOP_TIMEOUT_S = 5.0


class HealthThread:
    """Waits for its turn, and then watches the relay's health until it is closed."""

    def __init__(self, get_settings: Callable[[], Settings], events: EventLog) -> None:
        self._get_settings = get_settings
        self._events = events
        self._stop_requested: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._thread = threading.Thread(target=self._run, name="health", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the thread. Blocks for a few seconds if it is busy."""
        if not self._stop_requested.done():
            self._stop_requested.set_result(None)
        self._thread.join(STOP_TIMEOUT_S)

    def _run(self) -> None:
        settings = self._get_settings()
        delay_s = min(START_DELAY_S, settings.alerts.alert_interval)
        while not concurrent.futures.wait([self._stop_requested], delay_s).done:
            try:
                self._watch_if_first(Path(settings.process.run_directory, catalogue.ALERTS_LOCK))
            except Exception as error:  # top-level handler
                self._events.bug(error)

    def _watch_if_first(self, lock_path: Path) -> None:
        with contextlib.ExitStack() as stack:
            try:
                descriptor = open_private(lock_path)
            except OSError:  # the disk is full, or no descriptors are left
                return
            stack.callback(os.close, descriptor)
            if try_flock(descriptor):
                from mtaq.admin.alerts.watcher import HealthWatcher

                asyncio.run(HealthWatcher(self._get_settings, self._events).run(self._stop_requested))
