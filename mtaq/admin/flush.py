"""Retry deferred messages now."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from mtaq.broker.port import Broker
from mtaq.config import Settings
from mtaq.deliver.requeue import AGAIN, WaitingMail, Wanted
from mtaq.deliver.sweeping import SweepLock
from mtaq.model.parcel import Scanned, Waiting


async def flush_deferred(
    broker: Broker,
    settings: Settings,
    selection: Wanted,
    *,
    dry_run: bool = False,
    on_wait: Callable[[], None] = lambda: None,
) -> Scanned:
    """Move the selected messages from the delay queues to the outbox. Rate limits and pauses still apply.

    Args:
        dry_run: Move nothing, but report how many messages would be moved.
        on_wait: Called if another scan of the delay queues has to finish first.
    """
    matches = 0

    def count_match(message: Waiting) -> None:
        nonlocal matches
        matches += selection.covers(WaitingMail(message))

    visit = count_match if dry_run else selection.choose
    async with SweepLock(Path(settings.process.run_directory)).held(on_wait):
        result = await broker.scan(settings.queues.rabbitmq_outbox, visit, delayed=True, again=AGAIN)
    return Scanned(result.seen, matches) if dry_run else result
