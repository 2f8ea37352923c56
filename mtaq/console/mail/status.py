"""Describe a message's delivery status, for listings and for the customer reply."""

from __future__ import annotations

import sqlite3
from datetime import UTC, datetime
from typing import Any

from mtaq.console.formatting import format_time
from mtaq.console.health.dashboard import CAUSES
from mtaq.console.mail.index import DELIVERED, FAILED, REFUSED, STATES, WAITING
from mtaq.console.schemas import MessageRow, Tone
from mtaq.telemetry.event_types import REPEATED
from mtaq.telemetry.status_text import MessageStatus, build_customer_reply

_TONES: dict[int, Tone] = {DELIVERED: "gone", WAITING: "later", FAILED: "lost", REFUSED: "lost"}
_OUTCOMES: Any = STATES


def build_message_row(row: sqlite3.Row, now: datetime) -> MessageRow:
    """Convert a row of the message index to its response model."""
    state, updated_at = row["state"], datetime.fromtimestamp(row["last"], UTC)
    is_held = state == WAITING and row["cause"] not in ("retry", "script", "")
    is_neutral = row["cause"] in ("script", REPEATED)
    return MessageRow(
        id=row["id"], recipient=row["recipient"], at=datetime.fromtimestamp(row["at"], UTC), subject=row["subject"],
        sender=row["sender"] or "", site=row["site_name"] or "", outcome=_OUTCOMES[state],
        answer=_describe_status(row, now), tone="held" if is_held else "plain" if is_neutral else _TONES[state],
        duration_s=round(row["last"] - row["at"], 3) if row["attempts"] else None, attempts=row["attempts"] or 0,
        tags=[tag for tag in (row["tags"] or "").split(",") if tag], size_bytes=row["size"],
        client_ip=row["client"] or "", for_whoever_asks=build_customer_reply(_build_status(row, updated_at)),
    )  # fmt: skip


def _describe_status(row: sqlite3.Row, now: datetime) -> str:
    """Return a short description of the delivery status."""
    reply_text = row["answer"] or ""
    match row["state"]:
        case 1:
            return f"Accepted by {row['host'] or row['site_name'] or 'the remote server'}"
        case 2 if row["cause"] == "dropped":
            return "Dropped by a hook"
        case 2 if row["cause"] == REPEATED:
            return "Duplicate, not sent twice"
        case 2 if row["cause"] == "dead":
            return f"Dead letter: {reply_text}"
        case 2:
            return f"Rejected: {reply_text}" if row["host"] else f"Not delivered: {reply_text}"
        case 3:
            return f"Rejected by mtaq: {reply_text}"
    if row["cause"] == "script":
        return "Waiting for your script"
    next_at = None if row["next_at"] is None else datetime.fromtimestamp(row["next_at"], UTC)
    retry_text = "" if next_at is None else f", next retry at {format_time(next_at, now=now)}"
    if row["cause"] == "retry":
        return f"Deferred: {reply_text}{retry_text}"
    return f"Held: {CAUSES.get(row['cause'], (row['cause'] or 'queued', ''))[0].lower()}{retry_text}"


def _build_status(row: sqlite3.Row, updated_at: datetime) -> MessageStatus:
    """Convert a row to the summary that traces use, so that both give the same customer reply."""
    state, cause = row["state"], row["cause"]
    outcome = {DELIVERED: "delivered", FAILED: "failed", REFUSED: "refused"}.get(state, "held")
    if state == FAILED and cause in ("dropped", "dead", REPEATED):
        outcome = cause
    elif state == WAITING and cause in ("retry", "script"):
        outcome = "deferred" if cause == "retry" else "waiting"
    return MessageStatus(
        outcome,
        row["recipient"],
        row["subject"] or "",
        updated_at,
        host=row["host"] or "",
        site=row["site_name"] or "",
        reply_code=row["code"],
        enhanced_code=row["enhanced"] or "",
        reply_text=row["answer"] or "",
        next_at=None if row["next_at"] is None else datetime.fromtimestamp(row["next_at"], UTC),
    )
