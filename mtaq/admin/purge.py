"""Delete queued messages, for ``mtaq queue purge``, the console and the API."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any

from mtaq.admin.history import record_events
from mtaq.admin.scan import scan_all
from mtaq.broker.port import REMOVE, Broker, Removal
from mtaq.broker.requeue import QueuedMail
from mtaq.broker.setup import get_script_queue_names
from mtaq.config import Settings
from mtaq.config.values import parse_fractional_seconds
from mtaq.model.copies import identify
from mtaq.model.queue_message import RESULT_TYPE, ScanCounts, ScannedMessage
from mtaq.model.script_decision import is_held
from mtaq.model.times import parse_time, utc_now
from mtaq.storage.history.fields import describe_envelope
from mtaq.telemetry.event_types import MESSAGE_PURGED
from mtaq.telemetry.events import Record

#: Recording a purge in the history means reading each message, which is too slow for a longer queue.
MAX_TRACED_PURGE = 10_000


class OlderThan:
    """Selects the messages whose latest recorded activity was before a cutoff.

    Attributes:
        undated_count: The messages that were not selected because their age is unknown.
    """

    def __init__(self, text: str, now: datetime) -> None:
        """Parse an age or a UTC time.

        Raises:
            ValueError: *text* is neither, or is in the future.
        """
        self.undated_count, self._now = 0, now
        if text.strip().replace(".", "").isdecimal():  # 30 would mean seconds, and delete nearly everything
            raise ValueError(f"{text!r} has no unit; expected an age such as 12h or 30d")
        try:
            self.cutoff = now - timedelta(seconds=parse_fractional_seconds(text))
        except ValueError:
            if (cutoff := _parse_past_time(text, now)) is None:
                raise ValueError(f"{text!r} is not an age; expected 12h, 30d, or a past time like 2026-03-01") from None
            self.cutoff = cutoff

    def __call__(self, mail: QueuedMail) -> bool:
        """Return whether *mail* is old enough."""
        active_at = self._find_last_activity(mail)
        self.undated_count += active_at is None
        return active_at is not None and active_at < self.cutoff.timestamp()

    def _find_last_activity(self, mail: QueuedMail) -> float | None:
        """Return a Unix time. The broker's own is the last resort, because moves and scans can reset it."""
        properties = mail.properties
        results = properties.get("results")
        attempts = [properties.get("nextattempt"), *(results[-1:] if isinstance(results, list) else ())]
        values = [*map(properties.get, ("received", "seen", "delayed"))]
        values += [attempt.get("time") for attempt in attempts if isinstance(attempt, dict)]
        times = [at for value in values if (at := _parse_past_time(value, self._now)) is not None]
        at = max(times) if times else identify(mail.raw.publish_id, mail.raw.body, properties).arrived_at
        return mail.raw.queued_at if at is None else at.timestamp()


def _parse_past_time(value: Any, now: datetime) -> datetime | None:
    with contextlib.suppress(ValueError):
        if isinstance(value, str) and (at := parse_time(value)) <= now:
            return at
    return None


def is_traced_queue(settings: Settings, queue: str) -> bool:
    """Return whether a purge of *queue* belongs in message traces. Deleting a result or an archived copy does not."""
    queues = settings.queues
    return queue in (queues.rabbitmq_outbox, queues.rabbitmq_dead, *get_script_queue_names(settings))


async def purge_queue(
    broker: Broker,
    settings: Settings,
    queue: str,
    select: Callable[[ScannedMessage], bool],
    *,
    user: str,
    dry_run: bool,
) -> ScanCounts:
    """Delete the messages that *select* accepts, and record that in the history. A dry run only calls *select*.

    Held mail in the dead-letter queue is left alone.
    """
    spares_held_mail = queue == settings.queues.rabbitmq_dead
    is_mail_queue = is_traced_queue(settings, queue)
    purged_records: list[Record] = []

    def remove_if_selected(message: ScannedMessage) -> Removal | None:
        if (spares_held_mail and is_held(message.body)) or not select(message) or dry_run:
            return None
        if is_mail_queue and message.type != RESULT_TYPE:
            mail = QueuedMail(message)
            copy_id = identify(message.publish_id, message.body, mail.properties).id
            fields = {"message_id": mail.id or None, "copy_id": copy_id or None, "queue": queue, "user": user or None}
            purged_records.append(describe_envelope(mail.properties) | fields)
        return REMOVE

    counts = await scan_all(broker, queue, remove_if_selected)
    await asyncio.to_thread(record_events, settings, MESSAGE_PURGED, purged_records, at=utc_now())
    return counts
