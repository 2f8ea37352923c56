"""One timer for many deadlines."""

from __future__ import annotations

import asyncio

from mtaq.net.alarm import DeadlineTimer
from tests.support.waiting import MAX_WAIT_S


async def test_timer_fires_at_earliest_deadline_and_can_be_reused() -> None:
    fired: asyncio.Queue[float] = asyncio.Queue()
    alarm = DeadlineTimer(fired.put_nowait)
    for _ in range(2):
        soon = asyncio.get_running_loop().time() + 0.01
        for at in (soon + 86400, soon, soon + 86400):
            alarm.set(at)
        assert await asyncio.wait_for(fired.get(), MAX_WAIT_S) >= soon
        assert fired.empty()


async def test_cancelled_timer_does_not_fire() -> None:
    fired: list[float] = []
    alarm = DeadlineTimer(fired.append)
    alarm.set(0.0)
    alarm.cancel()
    await asyncio.sleep(0.01)
    assert fired == []
