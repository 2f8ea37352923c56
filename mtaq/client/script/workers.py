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
        on_result: Called in the event loop, once for each submitted message.
    """

    def __init__(
        self, count: int, is_wanted: Callable[[ScriptMessage], bool], on_result: Callable[[HandlerResult], None]
    ) -> None:
        self._count = count
        self._is_wanted = is_wanted
        self._on_result = on_result
        self._result_caller = LoopCaller(asyncio.get_running_loop())
        self._put: Callable[[ScriptMessage | None], None] = lambda _: None

    async def start(self, load: Callable[[], Handler]) -> None:
        """Call *load* in the first thread, and start the workers. Raises the exceptions of *load*."""
        started: Future[None] = Future()
        started.set_running_or_notify_cancel()
        _start_thread(lambda: self._run(load, started))
        await asyncio.wrap_future(started)

    def submit(self, message: ScriptMessage) -> None:
        """Pass *message* to the next free worker."""
        self._put(message)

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
        messages: queue.SimpleQueue[ScriptMessage | None] = queue.SimpleQueue()
        self._put = messages.put

        def work() -> None:
            while (message := messages.get()) is not None:
                self._report(
                    call_handler(handler, message) if self._is_wanted(message) else HandlerResult(message, None)
                )
                del message  # it may be large, and the next one may be hours away

        for _ in range(self._count - 1):
            _start_thread(work)
        return work

    def _prepare_tasks(self, handler: Handler, loop: asyncio.AbstractEventLoop) -> Callable[[], None]:
        messages: asyncio.Queue[ScriptMessage | None] = asyncio.Queue()
        caller = LoopCaller(loop)
        self._put = lambda message: caller.call(messages.put_nowait, message)

        async def work() -> None:
            while (message := await messages.get()) is not None:
                is_wanted = self._is_wanted(message)
                self._report(await call_async_handler(handler, message) if is_wanted else HandlerResult(message, None))
                del message

        def run() -> None:
            asyncio.set_event_loop(loop)
            workers = asyncio.gather(*(work() for _ in range(self._count)))
            while not workers.done():
                with contextlib.suppress(SystemExit, KeyboardInterrupt):  # from a task that the script started
                    loop.run_until_complete(workers)

        return run

    def _report(self, result: HandlerResult) -> None:
        try:
            self._result_caller.call(self._on_result, result)
        except RuntimeError:  # the runner has given up waiting, and returned the message
            return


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
    except BaseException as error:  # as above; mtaq never cancels a handler, so a cancellation is the script's own
        return HandlerResult(message, error, time.monotonic() - started_at)
    return HandlerResult(message, publications, time.monotonic() - started_at)


def _start_thread(target: Callable[[], None]) -> None:
    threading.Thread(
        target=target, name="script worker", daemon=True
    ).start()  # a hung script must not prevent the exit
