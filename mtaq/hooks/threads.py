"""Run blocking hook code in threads that can be abandoned.

Threads cannot be killed, so an abandoned one keeps its slot until it finishes. A hanging hook can use up the slots of
its own pool, but does not affect other pools. The threads are daemons and do not block shutdown.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from mtaq.hooks.code import HookFailure

T = TypeVar("T")


class HookThreadPool:
    """Runs functions in a limited number of threads. Each worker has one per type of hook."""

    def __init__(self, limit: int) -> None:
        self._slots = asyncio.Semaphore(limit)

    async def run(self, function: Callable[[], T], *, on_cancel: Callable[[], None] | None = None) -> T:
        """Run *function* in a thread and return its result. *on_cancel* is called if the caller is cancelled."""
        await self._slots.acquire()
        try:
            future = _start_thread(function)
        except BaseException:  # no thread was started to release the slot
            self._slots.release()
            raise
        future.add_done_callback(lambda _: self._slots.release())
        try:
            return await await_shielded(future)
        except asyncio.CancelledError:
            if on_cancel is not None:
                on_cancel()
            raise


async def await_shielded(future: asyncio.Future[T]) -> T:
    """Await *future* without cancelling it. An exception it raises after being abandoned is ignored."""
    future.add_done_callback(lambda done_future: done_future.cancelled() or done_future.exception())
    return await asyncio.shield(future)


def _start_thread(function: Callable[[], T]) -> asyncio.Future[T]:
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def run_function() -> None:
        outcome: Any
        set_outcome: Callable[[Any], None] = future.set_result
        try:
            outcome = function()
        except BaseException as error:  # includes sys.exit()
            outcome, set_outcome = to_safe_exception(error), future.set_exception
        with contextlib.suppress(RuntimeError):  # the loop is already closed
            loop.call_soon_threadsafe(set_outcome, outcome)

    threading.Thread(target=run_function, name="mtaq-hook", daemon=True).start()
    return future


async def run_isolated(work: Awaitable[T]) -> T:
    """Await *work* in a separate task.

    If the caller is cancelled, that task is cancelled too, but the caller does not wait for it to finish.
    """

    async def run_coroutine() -> T:
        try:
            return await work
        except (SystemExit, KeyboardInterrupt) as error:
            raise to_safe_exception(error) from error

    task = asyncio.get_running_loop().create_task(run_coroutine())
    try:
        return await await_shielded(task)
    except asyncio.CancelledError:
        task.cancel()
        raise


def to_safe_exception(error: BaseException) -> Exception:
    """Convert exceptions such as ``SystemExit``, which would stop the worker, to ``HookFailure``."""
    control_flow_errors: tuple[type[Any], ...] = (StopIteration, asyncio.CancelledError)
    if isinstance(error, Exception) and not isinstance(error, control_flow_errors):
        return error
    return HookFailure(f"the hook raised {type(error).__name__}")


class LoopThread:
    """An event loop in a thread, for coroutines that may block it.

    Attributes:
        loop: The event loop.
    """

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, name="mtaq-handler", daemon=True).start()

    async def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the thread's event loop.

        If the caller is cancelled, the coroutine is cancelled too, but the caller does not wait for it to finish.
        """
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self.loop))

    def stop(self) -> None:
        """Stop the loop as soon as it is no longer blocked."""
        self.loop.call_soon_threadsafe(self.loop.stop)
