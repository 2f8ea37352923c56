"""Read the latest delivery attempts and arrivals from the end of the message history.

Reading is limited by size rather than by age, so that even a quiet relay has mail to base the assessment on.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from mtaq.storage.history.directory import is_synced
from mtaq.storage.history.files import get_process_name, is_copy, list_history_files, parse_line
from mtaq.telemetry.events import Record
from mtaq.telemetry.status_text import REJECTED_BY_SCRIPT, failure_cause

#: How much is read for each process: a few hundred events.
TAIL_BYTES = 256 << 10
_MAX_FILES = 64
_MAX_COPY_AGE_S = 10.0
_MAX_REPLY_CHARS = 200

_OUTCOMES = {"delivery.delivered": "delivered", "delivery.deferred": "deferred", "delivery.failed": "failed"}
#: Events after which a message is no longer queued, although it has had no further attempt.
_REMOVAL_EVENTS = frozenset({"outbox.dead", "message.purged", "message.missing", "message.discarded", "message.held"})


class Attempt(NamedTuple):
    """A delivery attempt. Times are Unix times.

    Attributes:
        outcome: ``delivered``, ``deferred`` or ``failed``; ``removed`` means that the message was removed from the
            queue.
        state: The stage at which the attempt ended, as in results.
        site: Empty if the attempt ended before routing.
        scope: The ``concerns`` log field.
        next_at: When a deferred message is retried.
        is_bounce: Whether the envelope sender is empty.
        source: The source IP, if a connection was attempted.
    """

    at: float
    message_id: str
    recipient: str
    number: int
    outcome: str
    state: str
    site: str
    scope: str
    enhanced_code: str
    reply: str
    next_at: float
    is_bounce: bool = False
    source: str = ""

    @property
    def domain(self) -> str:
        """The recipient's domain."""
        return self.recipient.rpartition("@")[2].lower()


class Arrival(NamedTuple):
    """An SMTP transaction or an injected message. Each recipient's message went to one of the listed queues.

    Attributes:
        is_transaction: Whether *id* lacks the recipient number.
    """

    at: float
    queues: Sequence[str]
    recipients: int
    id: str
    is_transaction: bool


@dataclass(frozen=True, slots=True)
class RecentMail:
    """The latest events, oldest first.

    Attributes:
        attempts_since: The time from which *attempts* is complete; 0 if it covers the whole history.
        arrivals_since: The same for *arrivals*.
    """

    attempts: Sequence[Attempt] = ()
    arrivals: Sequence[Arrival] = ()
    attempts_since: float = 0.0
    arrivals_since: float = 0.0


def read_recent_mail(directory: Path) -> RecentMail:
    """Read the end of each process's history. Blocks; unreadable files are skipped."""
    events: list[Attempt | Arrival] = []
    complete_since = {"deliver": 0.0, "receive": 0.0}
    for process, path, start, end in _iter_tail_ranges(directory):
        with contextlib.suppress(OSError):
            first_event_at, tail_events = _read_tail(path, start, end)
            events += tail_events
            if start and (role := process.partition("-")[0]) in complete_since:
                complete_since[role] = max(complete_since[role], first_event_at)
    events.sort(key=lambda event: event.at)
    return RecentMail(
        [event for event in events if isinstance(event, Attempt)],
        [event for event in events if isinstance(event, Arrival)],
        complete_since["deliver"],
        complete_since["receive"],
    )


def _iter_tail_ranges(directory: Path) -> Iterator[tuple[str, Path, int, int]]:
    """Yield the process, file and byte range of the last ``TAIL_BYTES`` that each process wrote."""
    remaining_bytes: dict[str, int] = {}
    paths = list_history_files(directory, ["mail"])
    # Other hosts' deliveries would hide a problem of this host, so use them only if it delivers nothing itself.
    has_local_deliveries = any(not is_copy(path) and get_process_name(path).startswith("deliver") for path in paths)
    if has_local_deliveries or not is_synced(directory, _MAX_COPY_AGE_S):
        paths = [path for path in paths if not is_copy(path)]
    for path in paths[:_MAX_FILES]:
        process = path.name.split(".")[2]
        if (wanted_bytes := remaining_bytes.get(process, TAIL_BYTES)) > 0:
            with contextlib.suppress(OSError):
                size = path.stat().st_size
                remaining_bytes[process] = wanted_bytes - size
                yield process, path, max(0, size - wanted_bytes), size


@lru_cache(maxsize=_MAX_FILES)  # files only grow, so the content of a range never changes
def _read_tail(path: Path, start: int, end: int) -> tuple[float, list[Attempt | Arrival]]:
    """Return the time of the first record in a byte range, and the relevant events."""
    with path.open("rb") as file:
        file.seek(start)
        lines = file.read(end - start).splitlines()
    first_event_at, events = 0.0, []
    for record in filter(None, map(parse_line, lines)):
        with contextlib.suppress(KeyError, TypeError, ValueError):  # a damaged line
            first_event_at = first_event_at or _to_unix_time(record["at"])
            if (event := _parse_event(record)) is not None:
                events.append(event)
    return first_event_at, events


def _parse_event(record: Record) -> Attempt | Arrival | None:
    name = record["event"]
    if name in ("message.accepted", "message.injected"):
        return Arrival(
            at=_to_unix_time(record["at"]),
            queues=record.get("queue", "").split(),
            recipients=int(record.get("recipients", 1)),
            id=record.get("message_id", ""),
            is_transaction=name == "message.accepted",
        )
    is_removed = name in _REMOVAL_EVENTS or failure_cause(record) == REJECTED_BY_SCRIPT
    outcome = "removed" if is_removed else _OUTCOMES.get(name)
    if outcome is None:
        return None
    at = _to_unix_time(record["at"])
    reply = " ".join(str(record[field]) for field in ("reply_code", "enhanced_code", "reply_text") if field in record)
    return Attempt(
        at=at,
        message_id=record.get("message_id", ""),
        recipient=record.get("forward_path", ""),
        number=int(record.get("attempt", 1)),
        outcome=outcome,
        state=record.get("state", ""),
        site=record.get("site", ""),
        scope=record.get("concerns", ""),
        enhanced_code=record.get("enhanced_code", ""),
        reply=" ".join(reply[:_MAX_REPLY_CHARS].split()),
        next_at=_to_unix_time(record["next_attempt_at"]) if "next_attempt_at" in record else at,
        is_bounce=record.get("reverse_path") == "",
        source=record.get("egress_source", ""),
    )


def _to_unix_time(text: Any) -> float:
    return datetime.fromisoformat(text).timestamp()
