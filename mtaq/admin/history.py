"""Look up deliveries in the message history, and add events that happen outside the workers, such as purges."""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Collection, Iterable
from datetime import datetime
from itertools import islice
from pathlib import Path

from mtaq.config import Settings
from mtaq.model.copies import find_parent_id
from mtaq.model.identity import parse_id_time
from mtaq.model.times import utc_now
from mtaq.storage import catalogue
from mtaq.storage.history.fields import describe_content, describe_envelope, may_edit_subject
from mtaq.storage.history.files import HistorySearch
from mtaq.storage.history.writer import MAX_PENDING, HistoryLimits, HistoryWriter
from mtaq.storage.stores import open_stores
from mtaq.telemetry.event_types import LEVEL_NAMES, MESSAGE_INJECTED, Event
from mtaq.telemetry.events import Record

#: The history is searched newest first, for this long.
_SEARCH_TIMEOUT_S = 5.0

_write_lock = threading.Lock()


def find_deliveries(settings: Settings, ids: Collection[str]) -> list[Record]:
    """Return recent events of successful deliveries that have one of these copy or message IDs. This call blocks."""
    if not ids:
        return []

    def is_match(record: Record) -> bool:
        has_id = record.get("copy_id") in ids or record.get("message_id") in ids
        return has_id and record.get("outcome") == "delivered"

    arrival_times = [at for at in map(parse_id_time, ids) if at is not None]
    time_range = (min(arrival_times), utc_now()) if len(arrival_times) == len(ids) else None
    search = HistorySearch(_get_directory(settings), timeout_s=_SEARCH_TIMEOUT_S, time_range=time_range)
    return search.find(["delivered"], shares=("mail",), limit=sys.maxsize - 1, matches=is_match)


def record_events(settings: Settings, event: Event, records: Iterable[Record], *, at: datetime) -> None:
    """Append one history event per record. This call blocks, and does not raise if the disk is full."""
    writer = _get_writer(_get_directory(settings), open_stores(settings).history_limits)
    common_fields = {
        "at": at,
        "event": event.name,
        "level": LEVEL_NAMES[event.level],
        "node": settings.process.server_id,
    }
    hidden_fields = () if settings.log.history_subjects else ("subject",)
    record_iterator = iter(records)
    while batch := list(islice(record_iterator, MAX_PENDING)):
        with _write_lock:
            for record in batch:
                fields = {
                    name: value for name, value in record.items() if value is not None and name not in hidden_fields
                }
                writer.pending.append(("mail", common_fields | fields, None))
            writer.write()


def record_injections(
    settings: Settings, copies: Iterable[tuple[Record, str]], queue: str, owner: str, at: datetime
) -> None:
    """Record in the history who injected *copies*, each valid outbox JSON with its copy ID. This call blocks."""
    is_final = queue == settings.queues.rabbitmq_outbox  # otherwise, as for SMTP mail, a script makes the copies
    records = (
        describe_envelope(properties)
        | describe_content(properties)
        | ({"subject": None} if may_edit_subject(properties) else {})
        | {"parent_copy_id": find_parent_id(properties) or None}
        | {"copy_id": copy_id if is_final else None, "queue": queue, "user": owner or None}
        for properties, copy_id in copies
    )
    record_events(settings, MESSAGE_INJECTED, records, at=at)


def has_recorded_events() -> bool:
    """Return whether this process has called ``record_events``."""
    return bool(_get_writer.cache_info().currsize)


def _get_directory(settings: Settings) -> Path:
    return Path(settings.process.data_directory) / catalogue.HISTORY


@functools.lru_cache(maxsize=1)
def _get_writer(directory: Path, limits: HistoryLimits) -> HistoryWriter:
    return HistoryWriter(directory, "admin", limits, utc_now)
