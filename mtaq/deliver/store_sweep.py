"""Garbage collection for the message store.

See ``mtaq.storage.content.lifetime`` for retention. Concurrent sweeps are safe.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta

from mtaq.broker.embedded.broker import EmbeddedBroker
from mtaq.broker.port import Broker
from mtaq.broker.requeue import REPUBLISH_HEADERS, QueuedMail
from mtaq.broker.setup import is_embedded, required_queues, select_custom_queues
from mtaq.config import Settings
from mtaq.model.errors import BrokerError, StoreError
from mtaq.model.queue_message import RESULT_TYPE, QueueDepth, ScannedMessage
from mtaq.model.times import parse_time, utc_now
from mtaq.storage.content.lifetime import Retention, find_referenced_names, group_entries, make_marker_name
from mtaq.storage.content.store import MessageStore
from mtaq.telemetry.event_types import STORE_LOST, STORE_SWEEP_SKIPPED, STORE_SWEPT
from mtaq.telemetry.events import EventLog

FIRST_SWEEP_S = 3600.0
#: A sweep reads every queued message, so it runs rarely.
SWEEP_INTERVAL_S = 86_400.0
#: Lower bound for age and grace period, whatever is configured: content is written before its message is queued.
MIN_PERIOD = timedelta(hours=1)


@dataclass(slots=True)
class SweepResult:
    """Statistics of one sweep.

    Attributes:
        size_bytes: Total size of the deleted objects.
        pending: Unreferenced objects that are still in their grace period.
    """

    deleted: int = 0
    size_bytes: int = 0
    pending: int = 0


async def sweep(store: MessageStore, broker: Broker, settings: Settings, *, now: datetime) -> SweepResult:
    """Delete old content that no queued message refers to.

    Raises:
        BrokerError: The queues could not be read completely. Nothing was deleted.
        StoreError: The store is unavailable.
    """
    retention = _build_retention(settings)
    cutoff = now - retention.min_age
    unreferenced_names = await asyncio.to_thread(_list_written_before, store, cutoff)
    if not unreferenced_names:
        return SweepResult()
    await _read_queues(
        broker, settings, cutoff, lambda body: unreferenced_names.difference_update(find_referenced_names(body))
    )
    return await asyncio.to_thread(_collect_garbage, store, unreferenced_names, retention, now)


def _build_retention(settings: Settings) -> Retention:
    min_age = max(timedelta(seconds=settings.deliver.max_delivertime), MIN_PERIOD)
    grace_period = max(timedelta(seconds=settings.storage.storage_ttl), MIN_PERIOD)
    return Retention(min_age + grace_period, None) if is_embedded(settings) else Retention(min_age, grace_period)


def _list_written_before(store: MessageStore, cutoff: datetime) -> set[str]:
    return {entry.name for entry in group_entries(store.backend.list_objects()) if entry.written_at <= cutoff}


async def _read_queues(
    broker: Broker, settings: Settings, cutoff: datetime, on_message_body: Callable[[bytes], None]
) -> None:
    """Call *on_message_body* with the body of every queued message that a broker scan can see."""
    outbox, extra_queues = settings.queues.rabbitmq_outbox, settings.storage.storage_queues
    queues = list(dict.fromkeys([*(spec.name for spec in required_queues(settings)), *extra_queues]))
    depths = await broker.depths(queues)
    for queue in (outbox, *extra_queues):
        if depths[queue] is None:
            raise BrokerError(f"queue {queue} does not exist; check rabbitmq-address and storage-queues")
    if isinstance(broker, EmbeddedBroker):
        await broker.read_all(on_message_body)
        return

    async def read_delayed(queue: str) -> None:
        await broker.scan(
            queue, lambda message: on_message_body(message.body), delayed=True, republish_headers=REPUBLISH_HEADERS
        )

    async def read(queue: str, depth: QueueDepth) -> None:
        if queue != outbox and depth.delayed:
            await read_delayed(queue)
        seen_count, oldest_received_at = await _read_queue(broker, queue, on_message_body)
        if not depth.consumers and seen_count < depth.ready:
            raise BrokerError(f"queue {queue} is being read by another command")
        if queue != outbox and depth.consumers and oldest_received_at is not None and oldest_received_at < cutoff:
            # A hung consumer holds even older messages, which no scan can see.
            raise BrokerError(f"the consumer of queue {queue} has fallen behind by more than max-delivertime")

    await read_delayed(outbox)
    for queue in queues:
        if (depth := depths[queue]) is not None:
            await read(queue, depth)
    for queue in select_custom_queues(settings, await broker.list_queues()):
        if queue not in queues:
            if (depth := (await broker.depths([queue]))[queue]) is None:  # a deleted queue is not listed
                raise BrokerError(f"queue {queue}, which a script uses, is unavailable")
            await read(queue, depth)


async def _read_queue(
    broker: Broker, queue: str, on_message_body: Callable[[bytes], None]
) -> tuple[int, datetime | None]:
    """Call *on_message_body* for each ready message in *queue*; return the count and the earliest time of receipt."""
    oldest_received_at: datetime | None = None

    def handle_message(scanned_message: ScannedMessage) -> None:
        nonlocal oldest_received_at
        on_message_body(scanned_message.body)
        if scanned_message.type != RESULT_TYPE:  # a fresh result can be about old mail
            with suppress(ValueError):
                received_at = parse_time(str(QueuedMail(scanned_message).properties.get("received")))
                oldest_received_at = min(oldest_received_at or received_at, received_at)

    scan_counts = await broker.scan(queue, handle_message, republish_headers=REPUBLISH_HEADERS)
    return scan_counts.seen, oldest_received_at


def _collect_garbage(
    store: MessageStore, unreferenced_names: set[str], retention: Retention, now: datetime
) -> SweepResult:
    """Apply the retention rule to the stored objects.

    The store is listed again, because content may have been rewritten while the queues were being read.
    """
    result = SweepResult()
    for entry in group_entries(store.backend.list_objects()):
        action = retention.decide(entry, referenced=entry.name not in unreferenced_names, now=now)
        if action == "keep":
            store.backend.delete(entry.markers)
        elif action == "delete":
            store.backend.delete([entry.name, *entry.markers])
            result.deleted += 1
            result.size_bytes += entry.size_bytes
        else:
            result.pending += 1
            if action == "mark":
                store.write(make_marker_name(entry.name, now), b"")  # empty, so that it fits on a full disk
    return result


async def sweep_store(store: MessageStore, broker: Broker, settings: Settings, events: EventLog) -> None:
    """Periodically delete unreferenced content from the message store, until cancelled."""
    await asyncio.sleep(random.uniform(0.5, 1.0) * FIRST_SWEEP_S)  # noqa: S311 - spreads out the hosts
    while True:
        started_at = time.monotonic()
        try:
            result = await sweep(store, broker, settings, now=utc_now())
        except BrokerError as error:
            events.write(STORE_SWEEP_SKIPPED, reason=str(error))
        except StoreError as error:
            events.write(STORE_LOST, reason=str(error))
        except Exception as error:  # top-level handler: the next sweep may succeed
            events.bug(error)
        else:
            if result.deleted:
                duration_ms = round((time.monotonic() - started_at) * 1000, 1)
                events.write(
                    STORE_SWEPT, messages=result.deleted, size_bytes=result.size_bytes, duration_ms=duration_ms
                )
        await asyncio.sleep(random.uniform(0.9, 1.0) * SWEEP_INTERVAL_S)  # noqa: S311 - jitter only
