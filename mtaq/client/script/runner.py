"""The flow of ``mtaq script``: take messages from the queue, pass them to the workers, and settle them.

This event loop only talks to the broker. A message is acknowledged after everything that replaces it is confirmed.

A call that overruns is abandoned. Python cannot end its thread, so the process restarts once as many calls hang as
there are workers. With one worker that is at once, because the script's objects may belong to the hung thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import functools
import gc
import logging
import signal
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import cast

from mtaq.client.queues import Queues
from mtaq.client.script.calls import Call, CallTimeout
from mtaq.client.script.consumption import ScriptConsumption, ScriptOptions
from mtaq.client.script.loading import Handler, UnusableScript, format_traceback, load_handler
from mtaq.client.script.message import REMOVAL_NOTICE, ScriptMessage
from mtaq.client.script.reloading import ScriptReloader
from mtaq.client.script.restart import RestartState
from mtaq.client.script.workers import HandlerResult, ScriptWorkers
from mtaq.client.unacked import TrackedDelivery
from mtaq.limits.deadlines import scale_deadline
from mtaq.model.copies import hash_queue_message
from mtaq.runtime.tasks import BackgroundTasks

#: How long running handlers may take after SIGTERM.
STOP_GRACE_S = 30.0
#: The same while a crash suspect is running. It must be returned before a SIGKILL, which would count against it.
_SUSPECT_STOP_GRACE_S = 5.0
#: Switching threads costs more than a handler that is this fast, so its workers get messages in advance.
_FAST_HANDLER_S = 0.01
_READ_AHEAD = 64
_CHECK_INTERVAL_S = 0.5
#: An async call that outlasts its cancellation by this long is taken to block the script's event loop.
_CANCEL_GRACE_S = 5.0
#: The process exits if its own event loop cannot run for this much longer than the timeout.
_FROZEN_GRACE_S = 10.0
_MAX_HUNG_MESSAGES = 200
#: After this many timeouts on one mail, its other recipients skip their first try, which would stall all new mail.
_MAX_TIMEOUTS_PER_MAIL = 2

_log = logging.getLogger("mtaq.client")


class ScriptRunner:
    """Runs the script at *path* until SIGINT or SIGTERM.

    Args:
        reload: Whether to load the script again after each edit.
        state: What the process has inherited, if it has restarted.
    """

    _consumption: ScriptConsumption
    _workers: ScriptWorkers

    def __init__(self, path: Path, options: ScriptOptions, *, reload: bool, state: RestartState) -> None:
        self._path = path
        self._options = options
        self._reloader = ScriptReloader(path) if reload else None
        self._state = state
        self._submitted: dict[TrackedDelivery, Call] = {}
        self._abandoned: list[Call] = []  # those that have not returned
        self._cancelled_count = 0
        self._max_submitted = options.workers
        self._has_changed = asyncio.Event()
        self._is_stopping = self._must_restart = self._is_loop_blocked = False

    async def run(self, connect: Callable[[], AbstractAsyncContextManager[Queues]]) -> RestartState | None:
        """Load the script, and only then connect and consume. Return a state if the process must restart.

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
            await self._consumption.start(self._state.retry_pause_s)
            effect = "delivers the message" if self._options.is_inbox or self._options.delivers else REMOVAL_NOTICE
            _log.info("running %s on queue %s; returning %s", self._path, self._options.queue, effect)
            tasks.keep_running(self._watch_calls)
            await self._dispatch()
            await self._wait_for_handlers()
        return self._state if self._must_restart else None

    async def _dispatch(self) -> None:
        while not self._is_stopping:
            if len(self._submitted) >= self._max_submitted:
                self._has_changed.clear()
                await self._has_changed.wait()
            elif (message := await self._consumption.next()) is not None:
                self._submit(cast(ScriptMessage, message))

    def _submit(self, message: ScriptMessage) -> None:
        """Pass a message to the workers, unless the broker took it back from a call that has not returned."""
        delivery = cast(TrackedDelivery, message.consumed)
        if self._state.hung_messages and (problem := self._state.hung_messages.pop(_identify(message), None)):
            self._consumption.settle(HandlerResult(message, CallTimeout(problem)))
        elif self._state.hung_transactions and self._is_likely_to_hang(message):
            error = CallTimeout("handle() timed out for other recipients of this mail")
            self._consumption.settle(HandlerResult(message, error))
        elif message.redelivered and (call := self._find_stale_call(delivery)) is not None:
            call.redelivery = message
        else:
            self._submitted[delivery] = self._workers.submit(message)

    def _is_likely_to_hang(self, message: ScriptMessage) -> bool:
        timeout_count = self._state.hung_transactions.count(_identify_transaction(message))
        return not message.tries and timeout_count >= _MAX_TIMEOUTS_PER_MAIL

    def _find_stale_call(self, redelivery: TrackedDelivery) -> Call | None:
        for delivery, call in self._submitted.items():
            is_same = delivery.is_stale and delivery.body == redelivery.body
            if is_same and (call.redelivery is None or call.redelivery.consumed.is_stale):
                return call
        return None

    def _is_wanted(self, message: ScriptMessage) -> bool:
        return not self._is_stopping and not message.consumed.is_stale

    def _on_result(self, result: HandlerResult) -> None:
        delivery = cast(TrackedDelivery, result.message.consumed)
        if (call := self._submitted.pop(delivery, None)) is not None:  # otherwise it was returned to the queue
            self._consumption.settle(result)
            self._max_submitted = self._options.workers + (_READ_AHEAD if result.duration_s < _FAST_HANDLER_S else 0)
            self._has_changed.set()
            if call.redelivery is not None and not call.redelivery.consumed.is_stale:
                self._submit(call.redelivery)

    async def _watch_calls(self) -> None:
        timeout_s = self._options.timeout_s
        try:
            while True:
                if timeout_s is not None:  # a call that keeps the GIL, such as a regular expression, stops this loop
                    faulthandler.dump_traceback_later(timeout_s + scale_deadline(_FROZEN_GRACE_S), exit=True, file=2)
                await asyncio.sleep(_CHECK_INTERVAL_S)
                self._check_calls(time.monotonic())
        finally:
            if timeout_s is not None:
                faulthandler.cancel_dump_traceback_later()

    def _check_calls(self, now: float) -> None:
        """Abandon the calls that have overrun, and restart if too many of them may still be running."""
        self._abandoned = [call for call in self._abandoned if not call.has_returned]
        overruns = [call for call in self._submitted.values() if call.poll_overrun(self._options.timeout_s, now)]
        self._is_loop_blocked = any(
            call.task is not None and now - (call.abandoned_at or now) >= _CANCEL_GRACE_S for call in self._abandoned
        )
        # A cancelled task always counts, because it may have left a thread behind, as ``asyncio.to_thread`` does.
        hung_count = sum(call.task is None for call in self._abandoned) + self._cancelled_count + len(overruns)
        # This comes first, so that no replacement starts a call.
        if not self._is_stopping and (hung_count >= self._options.workers or self._is_loop_blocked):
            _log.warning("restarting the script, to end the calls that hang")
            self._must_restart = self._is_stopping = True
            self._consumption.stop()
        for call in overruns:
            if (error := call.abandon(now)) is not None:
                self._fail_abandoned(call, error, now - (call.started_at or now))
        self._has_changed.set()

    def _fail_abandoned(self, call: Call, error: CallTimeout, duration_s: float) -> None:
        self._abandoned.append(call)
        if not call.message.tries:
            self._state.hung_transactions.append(_identify_transaction(call.message))
            del self._state.hung_transactions[:-_MAX_HUNG_MESSAGES]
        self._cancelled_count += call.task is not None
        self._state.retry_pause_s = self._consumption.compute_retry_pause_s(duration_s) if call.message.tries else 0.0
        if call.message.consumed.is_stale:  # only its redelivery can be moved to the retry queue
            _log.error("the broker has taken %r back from a call that hangs\n%s", call.message, format_traceback(error))
            hung_messages = self._state.hung_messages
            hung_messages[_identify(call.message)] = str(error)
            if len(hung_messages) > _MAX_HUNG_MESSAGES:  # another consumer got it
                del hung_messages[next(iter(hung_messages))]
        self._on_result(HandlerResult(call.message, error, duration_s))

    def _stop(self) -> None:
        """Finish the running handlers and exit. A second signal has its default effect."""
        for signum in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().remove_signal_handler(signum)
        _log.info("stopping")
        self._is_stopping, self._must_restart = True, False
        self._consumption.stop()
        self._has_changed.set()

    async def _wait_for_handlers(self) -> None:
        has_suspect = any(delivery.on_sigterm is not None for delivery in self._submitted)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_SUSPECT_STOP_GRACE_S if has_suspect else STOP_GRACE_S):
                while not self._is_loop_blocked and (self._submitted or any(call.task for call in self._abandoned)):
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


def _identify_transaction(message: ScriptMessage) -> str:
    return hash_queue_message(message.transaction_id, b"").hex()


def _identify(message: ScriptMessage) -> str:
    """Return a key that a redelivery shares, even without an AMQP ``message_id``, and a later try does not."""
    return hash_queue_message(str(message.tries), message.consumed.body).hex()
