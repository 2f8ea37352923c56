"""The flow of ``mtaq script``: take messages from the queue, pass them to the workers, and settle them.

This event loop only talks to the broker. A message is acknowledged after everything that replaces it is confirmed.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import logging
import signal
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import cast

from mtaq.client.queues import Queues
from mtaq.client.script.consumption import ScriptConsumption, ScriptOptions
from mtaq.client.script.loading import Handler, UnusableScript, load_handler
from mtaq.client.script.message import ScriptMessage
from mtaq.client.script.reloading import ScriptReloader
from mtaq.client.script.workers import HandlerResult, ScriptWorkers
from mtaq.client.unacked import TrackedDelivery
from mtaq.runtime.tasks import BackgroundTasks

#: How long running handlers may take after SIGTERM.
STOP_GRACE_S = 30.0
#: The same while a crash suspect is running. It must be returned before a SIGKILL, which would count against it.
_SUSPECT_STOP_GRACE_S = 5.0
#: Switching threads costs more than a handler that is this fast, so its workers get messages in advance.
_FAST_HANDLER_S = 0.01
_READ_AHEAD = 64

_log = logging.getLogger("mtaq.client")


class ScriptRunner:
    """Runs the script at *path* until SIGINT or SIGTERM.

    Args:
        reload: Whether to load the script again after each edit.
    """

    _consumption: ScriptConsumption
    _workers: ScriptWorkers

    def __init__(self, path: Path, options: ScriptOptions, *, reload: bool) -> None:
        self._path = path
        self._options = options
        self._reloader = ScriptReloader(path) if reload else None
        self._submitted: set[TrackedDelivery] = set()
        self._max_submitted = options.workers
        self._has_changed = asyncio.Event()
        self._is_stopping = False

    async def run(self, connect: Callable[[], AbstractAsyncContextManager[Queues]]) -> None:
        """Load the script, and only then connect and consume.

        Raises:
            OSError: The script cannot be read.
            UnusableScript: It cannot be loaded.
            BrokerError: The broker is unavailable at the start, or the queue does not exist.
        """
        load = functools.partial(load_handler, self._path) if self._reloader is None else self._reloader.load
        self._workers = await self._start_workers(load)
        async with connect() as queues, BackgroundTasks() as tasks:
            factory = functools.partial(ScriptConsumption, queues=queues, options=self._options)
            self._consumption = queues.add_consumption(self._options.queue, factory)
            for signum in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(signum, self._stop)
            if self._reloader is not None:
                tasks.keep_running(functools.partial(self._reload_after_edits, self._reloader))
            gc.freeze()  # or every full collection would scan all imported modules
            await self._consumption.start()
            _log.info("running %s on queue %s", self._path, self._options.queue)
            await self._dispatch()
            await self._wait_for_handlers()

    async def _dispatch(self) -> None:
        while not self._is_stopping:
            if len(self._submitted) >= self._max_submitted:
                self._has_changed.clear()
                await self._has_changed.wait()
            elif (message := await self._consumption.next()) is not None:
                self._submitted.add(cast(TrackedDelivery, message.consumed))
                self._workers.submit(cast(ScriptMessage, message))

    def _is_wanted(self, message: ScriptMessage) -> bool:
        return not self._is_stopping and not message.consumed.is_stale

    def _on_result(self, result: HandlerResult) -> None:
        delivery = cast(TrackedDelivery, result.message.consumed)
        if delivery in self._submitted:  # otherwise it was abandoned
            self._submitted.remove(delivery)
            self._consumption.settle(result)
            self._max_submitted = self._options.workers + (_READ_AHEAD if result.duration_s < _FAST_HANDLER_S else 0)
            self._has_changed.set()

    def _stop(self) -> None:
        """Finish the running handlers and exit. A second signal has its default effect."""
        for signum in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().remove_signal_handler(signum)
        _log.info("stopping")
        self._is_stopping = True
        self._consumption.stop()
        self._has_changed.set()

    async def _wait_for_handlers(self) -> None:
        has_suspect = any(delivery.on_sigterm is not None for delivery in self._submitted)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_SUSPECT_STOP_GRACE_S if has_suspect else STOP_GRACE_S):
                while self._submitted:
                    self._has_changed.clear()
                    await self._has_changed.wait()
        if self._submitted:  # closing the connection returns them
            _log.warning("returning %d messages that the script has not finished", len(self._submitted))
            self._submitted.clear()

    async def _start_workers(self, load: Callable[[], Handler]) -> ScriptWorkers:
        workers = ScriptWorkers(self._options.workers, self._is_wanted, self._on_result)
        await workers.start(load)
        return workers

    async def _reload_after_edits(self, reloader: ScriptReloader) -> None:
        while True:
            await reloader.wait_for_edit()
            try:
                workers = await self._start_workers(reloader.load)
            except (OSError, UnusableScript) as error:
                _log.error("%s\nthe previous version keeps running", error)
            else:
                self._workers.close()
                self._workers = workers
                _log.info("reloaded %s", self._path)
