"""Filter events for users who may only see mail from or to certain domains."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from mtaq.telemetry.copy_events import get_copy_id
from mtaq.telemetry.query import split_recipients

Record = Mapping[str, Any]


def filter_event(record: Record, domains: Sequence[str] | None) -> Record | None:
    """Remove the recipients that a domain-restricted user may not see; return ``None`` to hide the whole event.

    If the sender is in *domains*, all recipients are kept. *domains* is ``None`` for an unrestricted user.
    """
    if domains is None or _is_visible(str(record.get("reverse_path") or ""), domains):
        return record
    visible_recipients = [address for address in split_recipients(record) if _is_visible(address, domains)]
    if not visible_recipients:
        return None
    recipient_count_field = {"recipients": len(visible_recipients)} if "recipients" in record else {}
    return {**record, "forward_path": " ".join(visible_recipients), **recipient_count_field}


def filter_trace(records: Iterable[Record], domains: Sequence[str], sender: str) -> list[dict[str, Any]]:
    """Remove the recipients that a domain-restricted user may not see from a message trace.

    Their delivery attempts and SMTP transcripts are removed too.
    """
    filtered_records: list[Record] = []
    hidden_attempt_keys = set()
    for record in records:
        recipients = split_recipients(record)
        if not recipients or _is_visible(str(record.get("reverse_path", sender)), domains):
            filtered_records.append(record)
        elif record.get("event") == "message.accepted" and (record.get("reverse_path") or "").lower() == sender:
            # Placeholders keep the positions, from which the recipients' message IDs are derived.
            masked_recipients = [
                recipient if _is_visible(recipient, domains) else f"(hidden-{position})"
                for position, recipient in enumerate(recipients, 1)
            ]
            filtered_records.append({**record, "forward_path": " ".join(masked_recipients)})
        elif (visible_record := filter_event(record, domains)) is not None:
            filtered_records.append(visible_record)
        else:
            hidden_attempt_keys.add(_make_attempt_key(record))
    return [
        dict(record)
        for record in filtered_records
        if "event" in record or _make_attempt_key(record) not in hidden_attempt_keys
    ]


def _make_attempt_key(record: Record) -> tuple[Any, Any]:
    return get_copy_id(record), record.get("attempt")


def _is_visible(address: str, domains: Sequence[str]) -> bool:
    return any(address.lower().endswith(f"@{domain}") for domain in domains)
