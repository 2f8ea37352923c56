"""Enforce ``storage-max-size``: delete the content of finished mail early, oldest first.

Content goes only if its delivery notes say that all recipients are finished, both before and after a search of the
queues and consumers that finds no reference. Any number of processes and hosts can do this at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import time
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from mtaq.broker.port import Broker
from mtaq.config import Settings
from mtaq.deliver.store_references import MAX_PERIODIC_SCAN, ReferenceSearch
from mtaq.model.errors import BrokerError, ContentLost, StoreError, StoreFull
from mtaq.storage import catalogue
from mtaq.storage.content.lifetime import KeepReason, StoreEntry, group_entries
from mtaq.storage.content.space import StoreUsage, compute_limit_bytes, measure_store_disk
from mtaq.storage.content.store import MessageStore
from mtaq.telemetry.event_types import STORE_LOST, STORE_SWEEP_SKIPPED, STORE_SWEPT
from mtaq.telemetry.events import EventLog

CHECK_INTERVAL_S = 5.0
#: Deletion starts at the first fraction of the limit, and goes down to the second.
START_FRACTION, TARGET_FRACTION = 0.8, 0.6
#: It also starts this close to the disk reserve: the disk size divided by this number, up to the maximum.
_MARGIN_DIVISOR, _MAX_MARGIN_BYTES = 8, 1536 << 20
#: A large store is measured less often, so that listing it takes at most this share of the time.
_MAX_LISTING_SHARE = 0.05
#: Scans hold up the queues, so attempts that free nothing back off to this interval.
_MAX_BACKOFF_S = 120.0


@dataclass(slots=True)
class SweepResult:
    """Statistics of one sweep.

    Attributes:
        size_bytes: Total size of the deleted objects.
        pending: Unreferenced objects that are still in their grace period.
        kept: The number of remaining objects, by reason.
        doubt: Why the search for references was incomplete, if it was.
    """

    deleted: int = 0
    size_bytes: int = 0
    pending: int = 0
    kept: Counter[KeepReason] = field(default_factory=Counter)
    kept_bytes: Counter[KeepReason] = field(default_factory=Counter)
    doubt: str = ""

    def keep(self, entry: StoreEntry, reason: KeepReason) -> None:
        """Count an object that stays."""
        if entry.has_content:
            self.kept[reason] += 1
            self.kept_bytes[reason] += entry.size_bytes

    def explain(self, reason: KeepReason) -> str:
        """Return why the objects that were kept for *reason* stay."""
        return f"{reason.value} ({self.doubt})" if reason is KeepReason.IN_DOUBT else reason.value


class Shortage(NamedTuple):
    """How many bytes must go to get below the point at which deletion starts, and how many to reach its target."""

    excess_bytes: float
    wanted_bytes: float


class StoreEvictor:
    """Measures the store, and makes room in it."""

    def __init__(self, store: MessageStore, broker: Broker, settings: Settings, *, max_scan: float = math.inf) -> None:
        self._store = store
        self._broker = broker
        self._settings = settings
        self._max_scan = max_scan
        self._obstacle = ""

    def measure(self) -> Shortage | None:
        """Publish the store's size; return the shortage, or ``None`` if there is enough room. Blocks."""
        options = self._settings.storage
        disk = measure_store_disk(options)
        if (limit_bytes := compute_limit_bytes(options, disk)) is None:
            return None
        measured_at = time.time()
        size_bytes = self._store.backend.measure_bytes()
        excess_bytes = size_bytes - START_FRACTION * limit_bytes
        wanted_bytes = size_bytes - TARGET_FRACTION * limit_bytes
        room_bytes = limit_bytes - size_bytes
        if disk is not None:
            margin_bytes = min(disk.size_bytes // _MARGIN_DIVISOR, _MAX_MARGIN_BYTES)
            spare_bytes = disk.free_bytes - disk.reserve_bytes
            excess_bytes = max(excess_bytes, margin_bytes - spare_bytes)
            wanted_bytes = max(wanted_bytes, 1.5 * margin_bytes - spare_bytes)
            room_bytes = min(room_bytes, spare_bytes)
        if excess_bytes <= 0:
            self._obstacle = ""
            # A message can be larger than the room above the starting point.
            wanted_bytes = self._settings.reception.smtp_maxsize - room_bytes if self._take_rejection() else 0
        with contextlib.suppress(StoreFull):  # deleting content is all the more urgent
            self._store.write(catalogue.STORE_USAGE.name, StoreUsage(size_bytes, measured_at, self._obstacle).encode())
        return Shortage(excess_bytes, wanted_bytes) if wanted_bytes > 0 else None

    async def evict(self, shortage: Shortage) -> SweepResult:
        """Delete finished content until the *shortage* is over, as far as that is safe.

        Raises:
            StoreError: The store is unavailable.
        """
        finished_names = await asyncio.to_thread(self._list_finished)
        unreferenced_names, result = set(finished_names), SweepResult()
        if finished_names:
            search = ReferenceSearch(self._broker, self._settings, unreferenced_names, max_scan=self._max_scan)
            try:
                await search.search_queues_and_consumers()
            except BrokerError as error:
                result.doubt = str(error)
        if shortage.excess_bytes > 0:  # mail has kept arriving during the search, or another host has made room
            latest_shortage = await asyncio.to_thread(self.measure)
            shortage = latest_shortage or Shortage(0, 0)
        await asyncio.to_thread(self._delete_oldest, finished_names, unreferenced_names, shortage.wanted_bytes, result)
        self._obstacle = ""
        if result.size_bytes < shortage.excess_bytes and KeepReason.ENOUGH_ROOM not in result.kept:
            reasons = [f"most content stays because {result.explain(r)}" for r, _ in result.kept_bytes.most_common(1)]
            self._obstacle = reasons[0] if reasons else "other files fill its disk"
        await asyncio.to_thread(self.measure)
        return result

    def _take_rejection(self) -> bool:
        """Return whether content has been rejected since the last call or deletion."""
        try:
            self._store.backend.modified_at(catalogue.STORE_REJECTED.name)
        except ContentLost:
            return False
        self._store.backend.delete([catalogue.STORE_REJECTED.name])
        return True

    def _list_finished(self) -> set[str]:
        entries = group_entries(self._store.backend.list_objects())
        return {entry.name for entry in entries if entry.find_early_obstacle() is None}

    def _delete_oldest(
        self, finished_names: set[str], unreferenced_names: set[str], wanted_bytes: float, result: SweepResult
    ) -> None:
        backend = self._store.backend
        for entry in sorted(group_entries(backend.list_objects()), key=lambda entry: entry.written_at):
            if (obstacle := entry.find_early_obstacle()) is not None:
                result.keep(entry, obstacle)
            elif entry.name not in finished_names:
                result.keep(entry, KeepReason.UNFINISHED)
            elif entry.name not in unreferenced_names:
                result.keep(entry, KeepReason.REFERENCED)
            elif result.doubt:
                result.keep(entry, KeepReason.IN_DOUBT)
            elif result.size_bytes >= wanted_bytes:
                result.keep(entry, KeepReason.ENOUGH_ROOM)
            elif self._is_rewritten(entry):
                result.keep(entry, KeepReason.UNFINISHED)
            else:
                backend.delete([entry.name, *entry.markers])
                result.deleted += 1
                result.size_bytes += entry.size_bytes
        backend.delete([catalogue.STORE_REJECTED.name])

    def _is_rewritten(self, entry: StoreEntry) -> bool:
        """Return whether new mail has reused the object since the listing, as mail with the same content may."""
        try:
            return self._store.backend.modified_at(entry.name) > entry.written_at
        except ContentLost:  # another host has deleted it
            return False


async def limit_store_size(store: MessageStore, broker: Broker, settings: Settings, events: EventLog) -> None:
    """Keep the store within ``storage-max-size``, until cancelled."""
    evictor = StoreEvictor(store, broker, settings, max_scan=MAX_PERIODIC_SCAN)
    backoff_s, next_attempt_at, last_error = 0.0, 0.0, ""
    while True:
        started_at, listing_s = time.monotonic(), 0.0
        try:
            shortage = await asyncio.to_thread(evictor.measure)
            listing_s, last_error = time.monotonic() - started_at, ""
            if shortage is not None and time.monotonic() >= next_attempt_at:
                result = await evictor.evict(shortage)
                log_sweep(events, result, started_at)
                backoff_s = 0.0 if result.deleted else min(2 * backoff_s + CHECK_INTERVAL_S, _MAX_BACKOFF_S)
                next_attempt_at = time.monotonic() + backoff_s
        except StoreError as error:
            if last_error != (last_error := str(error)):
                events.write(STORE_LOST, reason=last_error)
        except Exception as error:  # top-level handler: the next check may succeed
            events.bug(error)
        interval_s = max(CHECK_INTERVAL_S, listing_s / _MAX_LISTING_SHARE)
        await asyncio.sleep(random.uniform(0.8, 1.0) * interval_s)  # noqa: S311 - spreads out the hosts


def log_sweep(events: EventLog, result: SweepResult, started_at: float) -> None:
    """Log a sweep that began at the monotonic time *started_at*, unless it had nothing to do."""
    if result.deleted:
        duration_ms = round((time.monotonic() - started_at) * 1000, 1)
        events.write(STORE_SWEPT, messages=result.deleted, size_bytes=result.size_bytes, duration_ms=duration_ms)
    if result.doubt:
        events.write(STORE_SWEEP_SKIPPED, reason=result.doubt)
