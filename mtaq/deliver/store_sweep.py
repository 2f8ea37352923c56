"""Garbage collection for the message store.

See ``mtaq.storage.content.lifetime`` for retention. Concurrent sweeps are safe.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from contextlib import suppress
from datetime import datetime, timedelta

from mtaq.broker.port import Broker
from mtaq.broker.setup import is_embedded
from mtaq.config import Settings
from mtaq.deliver.store_eviction import StoreEvictor, SweepResult, log_sweep
from mtaq.deliver.store_references import MAX_PERIODIC_SCAN, ReferenceSearch
from mtaq.model.errors import BrokerError, StoreError
from mtaq.model.times import utc_now
from mtaq.storage import catalogue
from mtaq.storage.content.lifetime import KeepReason, Retention, group_entries, make_marker_name
from mtaq.storage.content.space import read_state_file
from mtaq.storage.content.store import MessageStore
from mtaq.telemetry.event_types import STORE_LOST, STORE_SWEEP_SKIPPED
from mtaq.telemetry.events import EventLog

#: The time until the first sweep, and until the next one after a failure.
FIRST_SWEEP_S = 3600.0
#: A sweep reads every queued message, so it runs rarely.
SWEEP_INTERVAL_S = 86_400.0
#: Lower bound for age and grace period, whatever is configured: content is written before its message is queued.
MIN_PERIOD = timedelta(hours=1)


async def sweep(
    store: MessageStore, broker: Broker, settings: Settings, *, now: datetime, max_scan: float = math.inf
) -> SweepResult:
    """Delete old content that no queued message refers to. A failure is recorded in the store until a sweep succeeds.

    Raises:
        BrokerError: The queues could not be read completely, or one is longer than *max_scan*. Nothing was deleted.
        StoreError: The store is unavailable.
    """
    try:
        result = await _delete_expired(store, broker, settings, now, max_scan)
    except (BrokerError, StoreError) as error:
        with suppress(StoreError):
            await store.run(store.write, catalogue.STORE_SWEEP_ERROR.name, str(error).encode())
        raise
    await store.run(store.backend.delete, [catalogue.STORE_SWEEP_ERROR.name])
    return result


async def sweep_and_evict(store: MessageStore, broker: Broker, settings: Settings, *, now: datetime) -> SweepResult:
    """Like ``sweep``, but also delete content early if the store is near ``storage-max-size``."""
    swept = await sweep(store, broker, settings, now=now)
    evictor = StoreEvictor(store, broker, settings)
    if (shortage := await asyncio.to_thread(evictor.measure)) is None:
        return swept
    result = await evictor.evict(shortage)
    result.deleted += swept.deleted
    result.size_bytes += swept.size_bytes
    result.pending = swept.pending
    return result


async def _delete_expired(
    store: MessageStore, broker: Broker, settings: Settings, now: datetime, max_scan: float
) -> SweepResult:
    retention = _build_retention(settings)
    cutoff = now - retention.min_age
    unreferenced_names, is_in_results = await asyncio.to_thread(_list_written_before, store, cutoff)
    if unreferenced_names:
        search = ReferenceSearch(broker, settings, unreferenced_names, max_scan=max_scan)
        await search.search_queues(cutoff, is_in_results=is_in_results)
    return await asyncio.to_thread(_collect_garbage, store, unreferenced_names, retention, now)


def _build_retention(settings: Settings) -> Retention:
    min_age = max(timedelta(seconds=settings.deliver.max_delivertime), MIN_PERIOD)
    grace_period = max(timedelta(seconds=settings.storage.storage_ttl), MIN_PERIOD)
    return Retention(min_age + grace_period, None) if is_embedded(settings) else Retention(min_age, grace_period)


def _list_written_before(store: MessageStore, cutoff: datetime) -> tuple[set[str], bool]:
    """Return the names of the old objects, and whether a result has referred to any of them."""
    names, is_in_results = set(), False
    for entry in group_entries(store.backend.list_objects()):
        if entry.written_at <= cutoff:
            names.add(entry.name)
            is_in_results |= entry.is_in_result
    return names, is_in_results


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
            store.backend.delete(name for name in entry.markers if name not in entry.notes)
            is_recent = now - entry.written_at < retention.min_age
            result.keep(entry, KeepReason.RECENT if is_recent else KeepReason.REFERENCED)
        elif action == "delete":
            store.backend.delete([entry.name, *entry.markers])
            result.deleted += 1
            result.size_bytes += entry.size_bytes
        else:
            result.pending += 1
            result.keep(entry, KeepReason.GRACE_PERIOD)
            if action == "mark":
                store.write(make_marker_name(entry.name, now), b"")  # empty, so that it fits on a full disk
    return result


async def sweep_store(store: MessageStore, broker: Broker, settings: Settings, events: EventLog) -> None:
    """Periodically delete unreferenced content from the message store, until cancelled."""
    due_at = 0.0
    while True:
        await asyncio.sleep(random.uniform(0.5, 1.0) * FIRST_SWEEP_S)  # noqa: S311 - spreads out the hosts
        started_at = time.monotonic()
        try:
            last_error = await store.run(read_state_file, store.backend, catalogue.STORE_SWEEP_ERROR)
            if last_error or started_at >= due_at:
                result = await sweep(store, broker, settings, now=utc_now(), max_scan=MAX_PERIODIC_SCAN)
                log_sweep(events, result, started_at)
                due_at = started_at + SWEEP_INTERVAL_S - FIRST_SWEEP_S
        except BrokerError as error:
            events.write(STORE_SWEEP_SKIPPED, reason=str(error))
        except StoreError as error:
            events.write(STORE_LOST, reason=str(error))
        except Exception as error:  # top-level handler: the next sweep may succeed
            events.bug(error)
