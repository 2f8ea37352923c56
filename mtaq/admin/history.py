"""Add events that happen outside the workers, such as injections and purges, to the message history."""

from __future__ import annotations

import functools
import threading
from collections.abc import Iterable
from datetime import datetime
from itertools import islice
from pathlib import Path

from mtaq.cluster.history import history_limits
from mtaq.config import Settings
from mtaq.model.copies import find_parent_id
from mtaq.model.times import utc_now
from mtaq.telemetry.event_types import LEVEL_NAMES, MESSAGE_INJECTED, Event
from mtaq.telemetry.events import Record
from mtaq.telemetry.history import MAX_PENDING, HistoryLimits, HistoryWriter
from mtaq.telemetry.history_fields import describe_content, describe_envelope

_write_lock = threading.Lock()


def record_events(settings: Settings, event: Event, records: Iterable[Record], *, at: datetime) -> None:
    """Append one history event per record. This call blocks, and does not raise if the disk is full."""
    writer = _get_writer(Path(settings.process.data_directory) / "history", history_limits(settings))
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
        | {"parent_copy_id": find_parent_id(properties) or None}
        | {"copy_id": copy_id if is_final else None, "queue": queue, "user": owner or None}
        for properties, copy_id in copies
    )
    record_events(settings, MESSAGE_INJECTED, records, at=at)


def has_recorded_events() -> bool:
    """Return whether this process has called ``record_events``."""
    return bool(_get_writer.cache_info().currsize)


@functools.lru_cache(maxsize=1)
def _get_writer(directory: Path, limits: HistoryLimits) -> HistoryWriter:
    return HistoryWriter(directory, "admin", limits, utc_now)
