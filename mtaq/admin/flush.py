"""Retry deferred messages now."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from mtaq.broker.port import Broker
from mtaq.broker.requeue import REPUBLISH_HEADERS, QueuedMail, RequeueFilter
from mtaq.config import Settings
from mtaq.deliver.delays.auto_requeue import SweepLock
from mtaq.model.queue_message import ScanCounts, ScannedMessage


async def flush_deferred(
    broker: Broker,
    settings: Settings,
    selection: RequeueFilter,
    *,
    dry_run: bool = False,
    on_wait: Callable[[], None] = lambda: None,
) -> ScanCounts:
    """Move the selected messages from the delay queues to the outbox. Rate limits and pauses still apply.

    Args:
        dry_run: Move nothing, but report how many messages would be moved.
        on_wait: Called if another scan of the delay queues has to finish first.
    """
    match_count = 0

    def count_match(message: ScannedMessage) -> None:
        nonlocal match_count
        match_count += selection.matches(QueuedMail(message))

    visit = count_match if dry_run else selection.select
    async with SweepLock(Path(settings.process.run_directory)).acquire(on_wait):
        result = await broker.scan(
            settings.queues.rabbitmq_outbox, visit, delayed=True, republish_headers=REPUBLISH_HEADERS
        )
    return ScanCounts(result.seen, match_count) if dry_run else result
