"""Scan a whole queue, including its delayed messages."""

from __future__ import annotations

import asyncio

from mtaq.broker.port import Broker, ScanSelector
from mtaq.broker.requeue import REPUBLISH_HEADERS
from mtaq.model.queue_message import ScanCounts

#: Scans skip the two shortest delay queues, whose messages reach the main queue within this time.
_SHORT_DELAY_S, _SHORT_DELAY_LEVELS = 4.0, 2


async def scan_all(broker: Broker, queue: str, select: ScanSelector, *, target_queue: str | None = None) -> ScanCounts:
    """Scan a queue's delayed messages, then its ready ones.

    In this order, a message that becomes due during the scan is not missed.
    """
    total = ScanCounts()
    depth = (await broker.depths([queue]))[queue]
    if depth is not None and depth.delayed:
        total = await broker.scan(
            queue, select, destination=target_queue, delayed=True, republish_headers=REPUBLISH_HEADERS
        )
        if min(depth.delayed) < _SHORT_DELAY_LEVELS:
            await asyncio.sleep(_SHORT_DELAY_S)
    return total + await broker.scan(queue, select, destination=target_queue, republish_headers=REPUBLISH_HEADERS)
