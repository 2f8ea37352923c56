"""Run blocking calls off the event loop, with a timeout.

Each call gets its own daemon thread. A database on a hung disk may never respond, and a standard executor would keep
the process from exiting until it did.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def start_in_thread(function: Callable[[], T]) -> asyncio.Future[T]:
    """Run *function* in a thread and return a future for its result. Cancelling the future does not stop the thread.

    The thread inherits the caller's context variables.
    """
    loop, context = asyncio.get_running_loop(), contextvars.copy_context()
    future: asyncio.Future[T] = loop.create_future()
    # The future may never be awaited.
    future.add_done_callback(lambda done_future: done_future.cancelled() or done_future.exception())

    def complete(set_outcome: Callable[[], None]) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is already closed
            loop.call_soon_threadsafe(lambda: None if future.done() else set_outcome())

    def run() -> None:
        try:
            result = context.run(function)
        except BaseException as error:  # re-raised in the awaiting task
            failure = error
            complete(lambda: future.set_exception(failure))
        else:
            complete(lambda: future.set_result(result))

    threading.Thread(target=run, name="state", daemon=True).start()
    return future


async def run_in_thread(function: Callable[[], T], *, timeout_s: float) -> T:
    """Run *function* in a thread and return its result.

    Raises:
        TimeoutError: The call timed out. The thread keeps running and its result is discarded.
    """
    future = start_in_thread(function)
    await asyncio.wait([future], timeout=timeout_s)
    if not future.done():
        raise TimeoutError
    return future.result()
