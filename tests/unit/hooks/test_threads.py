"""The hook thread pool and the cancellation of hooks."""

from __future__ import annotations

import asyncio
import threading

import pytest

from mtaq.hooks.threads import HookThreadPool, run_isolated


async def test_hook_thread_pool_propagates_return_values_and_exceptions():
    threads = HookThreadPool(1)
    assert await threads.run(lambda: 5) == 5
    with pytest.raises(ZeroDivisionError):
        await threads.run(lambda: 1 / 0)


async def test_cancelled_hook_call_holds_its_thread_pool_slot_until_thread_ends():
    threads, go_on, given_up = HookThreadPool(1), threading.Event(), []
    hanging = asyncio.create_task(threads.run(go_on.wait, on_cancel=lambda: given_up.append(True)))
    while threading.active_count() < 2 or not threads._slots.locked():
        await asyncio.sleep(0)
    hanging.cancel()
    with pytest.raises(asyncio.CancelledError):
        await hanging
    assert given_up == [True]
    waiting = asyncio.create_task(threads.run(lambda: "late"))
    await asyncio.sleep(0)
    assert not waiting.done()
    go_on.set()
    assert await waiting == "late"


async def test_hook_thread_pool_slot_is_released_if_thread_cannot_start(monkeypatch):
    threads = HookThreadPool(1)

    def refuse(self: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError):
            await threads.run(lambda: 5)
    assert await threads.run(lambda: 5) == 5


async def test_cancellation_does_not_wait_for_async_hook_that_ignores_it():
    release = asyncio.Event()

    async def stubborn() -> str:
        while not release.is_set():
            try:
                await release.wait()
            except asyncio.CancelledError:
                continue
        return "at last"

    waiting = asyncio.create_task(run_isolated(stubborn()))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    release.set()
    await asyncio.sleep(0)
