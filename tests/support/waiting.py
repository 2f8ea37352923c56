"""Waiting for conditions, with a timeout that is long enough for a busy machine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

MAX_WAIT_S = 120.0
MAX_POLL_S = 0.025
#: The factor for ``mtaq.limits.deadlines``. It keeps the longest scaled deadline, five seconds, below ``MAX_WAIT_S``.
DEADLINE_SCALE = MAX_WAIT_S / 12


async def until(condition: Callable[[], object]) -> None:
    """Poll *condition* at growing intervals until it is true; raise ``TimeoutError`` after ``MAX_WAIT_S``."""
    interval_s = 0.001
    async with asyncio.timeout(MAX_WAIT_S):
        while not condition():
            await asyncio.sleep(interval_s)
            interval_s = min(interval_s * 1.25, MAX_POLL_S)
