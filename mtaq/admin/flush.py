"""Retry deferred messages now."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from mtaq.admin.script_retries import list_retry_queues
from mtaq.broker.port import Broker
from mtaq.broker.requeue import REPUBLISH_HEADERS, QueuedMail, RequeueFilter
from mtaq.broker.retry_queues import RetryQueues
from mtaq.config import Settings
from mtaq.deliver.delays.auto_requeue import SweepLock
from mtaq.model.errors import BrokerError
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

    Messages that wait for another try of ``mtaq script`` go back to their script.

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
        for retry_queues in await _find_retry_queues(broker, settings):
            for queue, delayed in retry_queues.waiting_places:
                result += await broker.scan(queue, visit, destination=retry_queues.due_queue, delayed=delayed)
    return ScanCounts(result.seen, match_count) if dry_run else result


async def _find_retry_queues(broker: Broker, settings: Settings) -> list[RetryQueues]:
    with contextlib.suppress(BrokerError):  # a restricted user must still be able to flush the outbox
        return await list_retry_queues(settings, broker)
    return []
