"""Describe a message's delivery status, both for listings and in plain language for customers."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any, NamedTuple

from mtaq.console.formatting import format_time
from mtaq.console.mail.index import IndexRow
from mtaq.console.mail.indexing import CONSUMED, DELIVERED, FAILED, REFUSED, STATES, UNKNOWN, WAITING
from mtaq.console.schemas.common import Tone
from mtaq.console.schemas.mail import MessageAction, MessageRow, Status
from mtaq.storage.history.pending import SYNTHETIC_ID_PREFIX
from mtaq.telemetry.event_types import CANCELLED, REPEATED
from mtaq.telemetry.status_text import REJECTED_BY_SCRIPT, SUPPRESSED, MessageStatus, build_customer_reply


class _StatusDisplay(NamedTuple):
    """How a status is shown. *outcome* selects the non-technical explanation for customers; see ``MessageStatus``."""

    label: str
    tone: Tone
    outcome: str


_STATUS_DISPLAYS: dict[Status, _StatusDisplay] = {
    "awaiting_script": _StatusDisplay("Waiting for your script", "plain", "waiting"),
    "queued": _StatusDisplay("Queued for delivery", "plain", "waiting"),
    "scheduled": _StatusDisplay("Scheduled", "plain", "held"),
    "held": _StatusDisplay("Held", "held", "held"),
    "awaiting_release": _StatusDisplay("Held by your script", "held", "awaiting_release"),
    "discarded": _StatusDisplay("Discarded by your script", "plain", "discarded"),
    "rejected_by_script": _StatusDisplay("Rejected without a delivery attempt", "lost", REJECTED_BY_SCRIPT),
    "deferred": _StatusDisplay("Deferred", "later", "deferred"),
    "cancelling": _StatusDisplay("Cancelled, result pending", "held", "cancelling"),
    "delivered": _StatusDisplay("Accepted", "gone", "delivered"),
    "failed": _StatusDisplay("Not delivered", "lost", "failed"),
    "suppressed": _StatusDisplay("Suppressed", "lost", SUPPRESSED),
    "duplicate": _StatusDisplay("Duplicate, not sent twice", "plain", REPEATED),
    "dropped": _StatusDisplay("Dropped by a hook", "lost", "dropped"),
    "dead_letter": _StatusDisplay("Dead letter", "lost", "dead"),
    "cancelled": _StatusDisplay("Cancelled", "lost", CANCELLED),
    "purged": _StatusDisplay("Purged from the queue", "lost", "purged"),
    "rejected": _StatusDisplay("Rejected by mtaq", "lost", "refused"),
    "consumed": _StatusDisplay("Consumed by your script", "plain", "consumed"),
    "unknown": _StatusDisplay("Unknown: left its queue without a recorded result", "plain", "unknown"),
}
_STATUS_BY_STATE: dict[int, Status] = {
    WAITING: "held", DELIVERED: "delivered", FAILED: "failed", REFUSED: "rejected", CONSUMED: "consumed",
    UNKNOWN: "unknown",
}  # fmt: skip
_STATUS_BY_CAUSE: dict[tuple[int, str], Status] = {
    (WAITING, "script"): "awaiting_script",
    (WAITING, "queued"): "queued",
    (WAITING, "scheduled"): "scheduled",
    (WAITING, "retry"): "deferred",
    (WAITING, "release"): "awaiting_release",
    (FAILED, "discarded"): "discarded",
    (FAILED, REJECTED_BY_SCRIPT): "rejected_by_script",
    (FAILED, SUPPRESSED): "suppressed",
    (FAILED, REPEATED): "duplicate",
    (FAILED, "dropped"): "dropped",
    (FAILED, "dead"): "dead_letter",
    (FAILED, CANCELLED): "cancelled",
    (FAILED, "purged"): "purged",
}
_HOLD_LABELS = {
    "pause": "paused",
    "throttle": "rate limit",
    "full": "busy site",
    "warm-up": "warm-up cap",
    "storage": "message store unavailable",
    "source-ip": "source IP unavailable",
    "database": "database unavailable",
}
_RETRYABLE_CAUSES = ("full", "storage", "database", "source-ip")
_OUTCOMES: Any = STATES


def get_last_change_time(row: IndexRow) -> float:
    """Return the Unix time of a message's latest event."""
    return float(max(row["last"], row["noted"] or 0))


def is_in_inbox(queue: str | None, inbox: str | None) -> bool:
    """Return whether the inbox is one of a message's queues. *queue* is a space-separated list of names.

    Mail that is waiting for a consumer script can be cancelled only if it is in the inbox.
    """
    return inbox in (queue or "").split()


def build_message_row(
    row: IndexRow, now: datetime, *, has_archive: bool = False, inbox: str | None = None
) -> MessageRow:
    """Convert a row of the message index to its response model.

    Args:
        has_archive: Whether an archive queue keeps a copy of received mail.
        inbox: The inbox's name.
    """
    state, cause = row["state"], row["cause"]
    status = _STATUS_BY_CAUSE.get((state, cause), _STATUS_BY_STATE[state])
    if state == WAITING and row["is_cancelled"]:
        status = "cancelling"
    is_paused = status == "held" and cause == "pause"  # its next_at is only the next check of the pause
    has_next_attempt = status in ("scheduled", "held", "deferred") and not is_paused and row["next_at"] is not None
    next_at = datetime.fromtimestamp(row["next_at"], UTC) if has_next_attempt else None
    updated_at = datetime.fromtimestamp(get_last_change_time(row), UTC)
    customer_reply = build_customer_reply(
        MessageStatus(
            "paused" if is_paused else _STATUS_DISPLAYS[status].outcome, row["recipient"], row["subject"] or "",
            updated_at, host=row["host"] or "", site=row["site_name"] or "", reply_code=row["code"],
            enhanced_code=row["enhanced"] or "", reply_text=row["answer"] or "", next_at=next_at,
        )
    )  # fmt: skip
    feedback: list[Any] = (row["feedback"] or "").split()
    return MessageRow(
        id=row["id"], recipient=row["recipient"], at=datetime.fromtimestamp(row["at"], UTC), subject=row["subject"],
        copy_id=row["copy_id"] or row["id"], parent_copy_id=_get_parent_id(row),
        feedback=list(dict.fromkeys(feedback)),
        sender=row["sender"] or "", site=row["site_name"] or "", outcome=_OUTCOMES[state], status=status,
        hold_reason=cause if status == "held" else None, updated_at=updated_at, next_attempt_at=next_at,
        reply_code=row["code"], enhanced_code=row["enhanced"], reply_text=row["answer"], mx_host=row["host"],
        source_ip=row["source"], header_message_id=row["header_id"],
        actions=_list_actions(row, status, has_archive, inbox),
        answer=_describe_status(row, status, next_at, now), tone=_STATUS_DISPLAYS[status].tone,
        duration_s=round(row["last"] - row["at"], 3) if row["attempts"] else None, attempts=row["attempts"] or 0,
        tags=[tag for tag in (row["tags"] or "").split(",") if tag], size_bytes=row["size"],
        client_ip=row["client"] or "", customer_reply=customer_reply, for_whoever_asks=customer_reply,
    )  # fmt: skip


def _get_parent_id(row: IndexRow) -> str | None:
    """Return the parent's copy ID. Events leave it out if it is the received message."""
    is_script_copy = row["client"] and row["copy_id"] not in ("", row["id"])
    parent_id: str | None = row["parent_id"] or (row["id"] if is_script_copy else None)
    return parent_id


def _describe_status(row: IndexRow, status: Status, next_at: datetime | None, now: datetime) -> str:
    """Return a short description of the delivery status."""
    label = "Rejected" if status == "failed" and row["host"] else _STATUS_DISPLAYS[status].label
    if row["cause"] == "bounced":
        label = "Bounced after delivery"
    time_text = "" if next_at is None else format_time(next_at, now=now)
    retry_text = time_text and f", next retry at {time_text}"
    match status:
        case "delivered":
            return f"{label} by {row['host'] or row['site_name'] or 'the remote server'}"
        case "scheduled":
            return f"{label} for {time_text}"
        case "held":
            return f"{label}: {_HOLD_LABELS.get(row['cause'], row['cause'])}{retry_text}"
        case "awaiting_release" | "discarded" | "rejected_by_script" if row["answer"]:
            return f"{label}: {row['answer']}"
        case "deferred" | "failed" | "rejected" | "dead_letter":
            reply = " ".join(str(row[name]) for name in ("code", "enhanced", "answer") if row[name])
            return f"{label}: {reply}{retry_text}"
    return label


def _list_actions(row: IndexRow, status: Status, has_archive: bool, inbox: str | None) -> list[MessageAction]:
    has_id = row["copy_id"] or not row["id"].startswith(SYNTHETIC_ID_PREFIX)
    has_result = status in ("delivered", "failed", "suppressed", "cancelled", "rejected_by_script")
    is_archived = has_archive and row["client"] and (has_result or status in ("purged", "discarded"))
    is_local = status == "awaiting_script" and not is_in_inbox(row["queue"], inbox)
    is_cancellable = row["state"] == WAITING and status != "cancelling" and not is_local
    applies_by_action: dict[MessageAction, object] = {
        "retry": has_id and (status == "deferred" or (status == "held" and row["cause"] in _RETRYABLE_CAUSES)),
        "cancel": is_cancellable or (has_id and status == "dead_letter"),
        "resend": has_id and (status == "dead_letter" or is_archived or (has_result and row["keeps_content"])),
        "suppress": "@" in row["recipient"] and status != "suppressed",
    }
    return [action for action, is_applicable in applies_by_action.items() if is_applicable]
