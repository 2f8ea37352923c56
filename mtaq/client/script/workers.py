"""Run a script in threads of its own, so that nothing it does can block the broker's heartbeats.

The first thread imports the script and then handles messages. With one worker, objects that belong to a thread, such as
an SQLite connection, can therefore be created on import. An async function runs in that thread's own event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import NamedTuple

from mtaq.client.forwarding import Publication
from mtaq.client.loop_calls import LoopCaller
from mtaq.client.script.calls import Call
from mtaq.client.script.loading import Handler, is_async
from mtaq.client.script.message import ScriptMessage, finish_message


class HandlerResult(NamedTuple):
    """What became of one message.

    Attributes:
        outcome: The messages to publish, or the exception; ``None`` if ``handle`` was not called.
        duration_s: How long the call took.
    """

    message: ScriptMessage
    outcome: list[Publication] | BaseException | None
    duration_s: float = 0.0


class ScriptWorkers:
    """One loaded version of a script. Use it from the event loop in which it was created.

    Args:
        count: How many messages are handled at once.
        is_wanted: Asked in a worker just before it handles a message.
        on_result: Called in the event loop, once for each submitted message whose call is not abandoned.
    """

    def __init__(
        self, count: int, is_wanted: Callable[[ScriptMessage], bool], on_result: Callable[[HandlerResult], None]
    ) -> None:
        self._count = count
        self._is_wanted = is_wanted
        self._on_result = on_result
        self._result_caller = LoopCaller(asyncio.get_running_loop())
        self._put: Callable[[Call | None], None] = lambda _: None
        self._replace_worker: Callable[[Call], None] = lambda _: None

    async def start(self, load: Callable[[], Handler]) -> None:
        """Call *load* in the first thread, and start the workers. Raises the exceptions of *load*."""
        started: Future[None] = Future()
        started.set_running_or_notify_cancel()
        _start_thread(lambda: self._run(load, started))
        await asyncio.wrap_future(started)

    def submit(self, message: ScriptMessage) -> Call:
        """Pass *message* to the next free worker."""
        self._put(call := Call(message, self._replace_worker))
        return call

    def close(self) -> None:
        """End the workers once they have handled the submitted messages."""
        for _ in range(self._count):
            self._put(None)

    def _run(self, load: Callable[[], Handler], started: Future[None]) -> None:
        with contextlib.closing(asyncio.new_event_loop()) as loop:
            asyncio.set_event_loop(loop)  # some clients look for their loop when they are created
            try:
                handler = load()
                work = self._prepare_tasks(handler, loop) if is_async(handler) else self._prepare_threads(handler)
            except Exception as error:  # top-level handler of this thread
                started.set_exception(error)
                return
            started.set_result(None)
            work()

    def _prepare_threads(self, handler: Handler) -> Callable[[], None]:
        calls: queue.SimpleQueue[Call | None] = queue.SimpleQueue()

        def work() -> None:
            while (call := calls.get()) is not None:
                result = HandlerResult(call.message, None)
                if self._is_wanted(call.message):
                    call.start()
                    result = call_handler(handler, call.message)
                if not self._report(call, result):
                    return
                del call, result  # the message may be large, and the next one may be hours away

        self._put, self._replace_worker = calls.put, lambda _: _start_thread(work)
        for _ in range(self._count - 1):
            _start_thread(work)
        return work

    def _prepare_tasks(self, handler: Handler, loop: asyncio.AbstractEventLoop) -> Callable[[], None]:
        calls: asyncio.Queue[Call | None] = asyncio.Queue()
        caller, tasks = LoopCaller(loop), set[asyncio.Task[None]]()

        async def work() -> None:
            while (call := await calls.get()) is not None:
                result = HandlerResult(call.message, None)
                if self._is_wanted(call.message):
                    call.start(asyncio.current_task())
                    result = await call_async_handler(handler, call.message)
                if not self._report(call, result):
                    start_task()
                    return
                del call, result

        def start_task() -> None:
            tasks.add(task := loop.create_task(work()))
            task.add_done_callback(tasks.discard)

        def cancel(call: Call) -> None:
            assert call.task is not None
            caller.call(call.task.cancel)

        async def wait_for_tasks() -> None:
            while tasks:
                await asyncio.wait(tasks)

        def run() -> None:
            asyncio.set_event_loop(loop)
            for _ in range(self._count):
                start_task()
            workers = loop.create_task(wait_for_tasks())
            while not workers.done():
                with contextlib.suppress(SystemExit, KeyboardInterrupt):  # from a task that the script started
                    loop.run_until_complete(workers)

        self._put, self._replace_worker = lambda call: caller.call(calls.put_nowait, call), cancel
        return run

    def _report(self, call: Call, result: HandlerResult) -> bool:
        """Pass *result* to the event loop. Drop it and return false if the call has been abandoned."""
        if not call.finish():
            return False
        with contextlib.suppress(RuntimeError):  # the runner has given up waiting, and returned the message
            self._result_caller.call(self._on_result, result)
        return True


def call_handler(handler: Handler, message: ScriptMessage) -> HandlerResult:
    """Call a plain ``handle`` function."""
    started_at = time.monotonic()
    try:
        publications = finish_message(message, handler(message))
    except BaseException as error:  # the top level of a message; sys.exit must not end the worker
        return HandlerResult(message, error, time.monotonic() - started_at)
    return HandlerResult(message, publications, time.monotonic() - started_at)


async def call_async_handler(handler: Handler, message: ScriptMessage) -> HandlerResult:
    """Call an async ``handle`` function."""
    started_at = time.monotonic()
    try:
        publications = finish_message(message, await handler(message))
    except BaseException as error:  # as above; a cancellation is the script's own, or follows a timeout
        return HandlerResult(message, error, time.monotonic() - started_at)
    return HandlerResult(message, publications, time.monotonic() - started_at)


def _start_thread(target: Callable[[], None]) -> None:
    threading.Thread(
        target=target, name="script worker", daemon=True
    ).start()  # a hung script must not prevent the exit
