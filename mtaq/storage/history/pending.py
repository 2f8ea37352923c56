"""Find the unfinished messages in the history, without the console's index."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

from mtaq.model.identity import parse_id_time
from mtaq.storage.history.files import list_history_files, parse_line
from mtaq.telemetry.events import Record
from mtaq.telemetry.query import split_recipients
from mtaq.telemetry.status_text import event_time

#: Marks the IDs that the console assigns to messages without one.
SYNTHETIC_ID_PREFIX = "no-id-"
#: A message that a script consumed this recently may still be on its way to a first delivery attempt.
IN_FLIGHT_PERIOD = timedelta(minutes=30)

_PENDING_EVENTS = frozenset({"message.injected", "delivery.deferred", "delivery.parked", "outbox.dead", "message.held"})
_FINAL_EVENTS = frozenset(
    {"delivery.delivered", "delivery.failed", "message.purged", "message.missing", "message.discarded"}
)
_KEPT_FIELDS = (
    "event", "message_id", "reverse_path", "forward_path", "tags", "subject", "header_id", "site", "mx_host", "peer_ip",
    "egress_source", "reply_code", "enhanced_code", "reply_text", "reason", "user", "copy_id",
)  # fmt: skip


class PendingMessage(NamedTuple):
    """A message without a final result.

    Attributes:
        id: Empty or synthetic if the message has none.
        copy_id: Empty if it is unknown.
        first_seen_s: The Unix time of its first event.
        is_awaiting_script: Whether it has yet to pass the consumer script, which may change its recipient.
        is_dead: Whether it is a dead letter.
        is_cancelled: Whether it has been cancelled, and only its result is pending.
        has_subject: Whether the history has its subject.
    """

    id: str
    recipient: str
    copy_id: str
    first_seen_s: float
    is_awaiting_script: bool = False
    is_dead: bool = False
    is_cancelled: bool = False
    has_subject: bool = False

    @classmethod
    def from_record(cls, record: Record) -> PendingMessage:
        """Build a pending message from history fields."""
        id, recipient, copy_id = (str(record.get(name) or "") for name in ("message_id", "forward_path", "copy_id"))
        event = record.get("event")
        flags = event in ("message.accepted", "message.consumed"), event == "outbox.dead", "is_cancelled" in record
        return cls(id, recipient, copy_id, event_time(record).timestamp(), *flags, bool(record.get("subject")))

    @property
    def target(self) -> tuple[str, str]:
        """The message as a target of ``mtaq.rules.cancellations``."""
        id = "" if self.id.startswith(SYNTHETIC_ID_PREFIX) else self.id
        if self.is_awaiting_script:
            return build_inbox_target(id, self.recipient)
        return self.copy_id or id, self.recipient.lower()


def build_inbox_target(id: str, recipient: str) -> tuple[str, str]:
    """Return the cancellation target for an inbox message, given its message ID.

    It covers any recipient that a script may choose, unless an application chose the ID, which other mail may share.
    """
    return id, "" if parse_id_time(id) else recipient.lower()


def read_history(directory: Path) -> Iterator[Record]:
    """Yield all message events in chronological order."""
    return heapq.merge(*map(_read_file, list_history_files(directory, ("mail",))), key=event_time)


def _read_file(path: Path) -> Iterator[Record]:
    try:
        with path.open("rb") as file:
            yield from filter(None, map(parse_line, file))
    except FileNotFoundError:  # deleted by cleanup
        return


def fold_pending(records: Iterable[Record], now: datetime, inbox: str | None, outbox: str) -> list[Record]:
    """Return one record per unfinished message, with the time of its first event and the latest field values.

    Mail in the local or reports queue is left out, because a cancellation cannot stop it from reaching its consumer
    script.
    """
    pending: dict[tuple[str, str], list[Record]] = {}
    awaiting_script: dict[tuple[str, str], Record] = {}  # with a recipient if other mail may share the ID
    local_ids: set[str] = set()
    for record in records:
        event, id = record.get("event"), str(record.get("message_id") or "")
        address = str(record.get("forward_path") or "").lower()
        inbox_key = (id, address) if (id, address) in awaiting_script else (id, "")
        if event == "message.accepted":
            is_local = {inbox, outbox}.isdisjoint(str(record.get("queue")).split())
            for recipient_number, recipient in enumerate(split_recipients(record), 1):
                recipient_fields = {
                    "at": record["at"],
                    "message_id": f"{id}.{recipient_number}",
                    "forward_path": recipient,
                }
                awaiting_script[recipient_fields["message_id"], ""] = _select_kept_fields(record) | recipient_fields
                if is_local:
                    local_ids.add(recipient_fields["message_id"])
        elif is_injected_for_script(record, outbox):
            inbox_key = build_inbox_target(id, address)
            awaiting_script[inbox_key] = _select_kept_fields(record) | {"at": record["at"], "event": "message.accepted"}
        elif event == "message.cancelled" and inbox_key in awaiting_script:
            awaiting_script[inbox_key]["is_cancelled"] = True
        elif event == "message.cancelled" and id:
            for copy in pending.get((id, address), ()):
                if _find_copy([copy], record) is not None:
                    copy["is_cancelled"] = True
        elif event == "message.consumed" and inbox_key in awaiting_script:
            if inbox not in str(record.get("queue")).split() or now - event_time(record) > IN_FLIGHT_PERIOD:
                del awaiting_script[inbox_key]
            else:
                awaiting_script[inbox_key]["event"] = event
        elif event in _PENDING_EVENTS or event in _FINAL_EVENTS or is_recovered_result(record):
            key = "" if id.startswith(SYNTHETIC_ID_PREFIX) else id, address
            copies = pending.pop(key, [])
            index = _find_copy(copies, record)
            earlier_record = (
                awaiting_script.pop(inbox_key, {"at": record["at"]}) if index is None else copies.pop(index)
            )
            if event == "message.injected":  # a new message that reuses the ID
                earlier_record.pop("is_cancelled", None)
            if event in _PENDING_EVENTS:
                copies.append(earlier_record | _select_kept_fields(record))
            if copies:
                pending[key] = copies
    inbox_records = (record for (id, _), record in awaiting_script.items() if id not in local_ids)
    return [*inbox_records, *(record for copies in pending.values() for record in copies)]


def _find_copy(copies: Sequence[Record], record: Record) -> int | None:
    """Return which of the *copies* with its message ID and recipient an event belongs to; ``None`` if it is new."""
    if (copy_id := record.get("copy_id")) is None and not record.get("message_id") and "shape" in record:
        return None
    return next((i for i, copy in enumerate(copies) if not copy_id or copy.get("copy_id", copy_id) == copy_id), None)


def is_injected_for_script(record: Mapping[str, Any], outbox: str) -> bool:
    """Return whether an event reports API mail that went to the inbox (``www-inject-queue``)."""
    is_injected = record.get("event") == "message.injected"
    return is_injected and "copy_id" not in record and record.get("queue", outbox) != outbox


def is_recovered_result(record: Mapping[str, Any]) -> bool:
    """Return whether an event reports a final delivery result that was recovered from the journal.

    The original event may be missing from the history if the delivering host was killed.
    """
    is_final = record.get("outcome") in ("delivered", "failed")
    return is_final and record.get("event") == "delivery.duplicate" and bool(record.get("message_id"))


def _select_kept_fields(record: Record) -> Record:
    return {name: record[name] for name in _KEPT_FIELDS if name in record}
