"""One timer for many deadlines."""

from __future__ import annotations

import asyncio

from mtaq.net.alarm import DeadlineTimer
from tests.support.patience import PATIENCE_S


async def test_the_earliest_time_counts() -> None:
    """Whether it was set before a later one or behind it; and it can be set again when it has rung."""
    rung: asyncio.Queue[float] = asyncio.Queue()
    alarm = DeadlineTimer(rung.put_nowait)
    for _ in range(2):
        soon = asyncio.get_running_loop().time() + 0.01
        for at in (soon + 86400, soon, soon + 86400):
            alarm.set(at)
        assert await asyncio.wait_for(rung.get(), PATIENCE_S) >= soon
        assert rung.empty()


async def test_a_cancelled_alarm_is_silent() -> None:
    """Also when its time has come already."""
    rung: list[float] = []
    alarm = DeadlineTimer(rung.append)
    alarm.set(0.0)
    alarm.cancel()
    await asyncio.sleep(0.01)
    assert rung == []
