# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Log events and metrics for delivery attempts."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Final, Literal

from mtaq.deliver.category import concern
from mtaq.deliver.ending import Ending
from mtaq.deliver.parking import REASONS, UNTIL_HEADER, NotYet
from mtaq.deliver.results import Work
from mtaq.mime.headers import unfold
from mtaq.mime.words import decode_words, text_of
from mtaq.model.message import OutboxMessage
from mtaq.model.outcome import Outcome
from mtaq.model.times import parse_time
from mtaq.telemetry.dialogue import Piece
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.history import Detail
from mtaq.telemetry.metrics import counter
from mtaq.telemetry.shape import top_of
from mtaq.telemetry.turn_counter import TurnCounter
from mtaq.telemetry.vocabulary import (
    DELIVERY_DEFERRED,
    DELIVERY_DELIVERED,
    DELIVERY_DUPLICATE,
    DELIVERY_FAILED,
    DELIVERY_PARKED,
    DELIVERY_THROTTLED,
    DELIVERY_UNCERTAIN,
    MESSAGE_RETURNED,
    REPEATED,
    Fields,
)

ATTEMPTS: Final = counter("mtaq_deliveries", "Delivery attempts, by outcome.", ("outcome",))
_OUTCOMES: Final = {"delivered": DELIVERY_DELIVERED, "deferred": DELIVERY_DEFERRED, "failed": DELIVERY_FAILED}

REDELIVERED: Final = counter(
    "mtaq_delivery_redelivered", "Messages redelivered by the broker, by what is known of the earlier attempt.",
    ("outcome",),
)  # fmt: skip
_REDELIVERED: Final = {outcome: REDELIVERED.labels(outcome) for outcome in ("known", "not-sent", "unknown")}

NOTICES: Final = counter("mtaq_notices", "Bounces and other DSNs generated (RFC 3464).", ("kind",))
_NOTICES: Final = {kind: NOTICES.labels(kind) for kind in ("failure", "delay", "success")}

PARKED: Final = counter("mtaq_delivery_parked", "Messages parked without a delivery attempt.", ("reason",))
_PARKED: Final = {reason: PARKED.labels(reason) for reason in REASONS}

_SUBJECT: Final = re.compile(rb"\n(?i:subject)[ \t]*:([^\n]*+(?:\n[ \t][^\n]*+)*+)")

#: Throttling is logged once per interval per site, tracking at most this many sites.
TELL_S: Final = 60.0
MOST_TOLD: Final = 1000


#: Why a message may already have been sent: a process died while sending it, or another instance consumed it.
Doubt = Literal["interrupted", "elsewhere"]


class Reporter:
    """Logs and counts delivery outcomes and parked messages."""

    def __init__(self, events: EventLog, *, now: Callable[[], float]) -> None:
        """Log to *events*; *now* is a monotonic clock in seconds."""
        self._events = events
        self._now = now
        self._counts = {word: TurnCounter(ATTEMPTS.labels(word)) for word in _OUTCOMES}
        self._told: dict[tuple[str, str | None], float] = {}

    def parked(self, work: Work, why: NotYet, until: datetime) -> None:
        """Log and count a parked message."""
        _PARKED[why.reason].inc()
        message = work.message
        self._events.write(
            DELIVERY_PARKED,
            _detail(work, ()),
            message_id=message.message_id,
            reverse_path=message.envelope,
            forward_path=message.recipient,
            site=why.site or None,
            egress_source=why.source,
            reason=why.reason,
            next_attempt_at=until,
        )
        if why.reason == "throttle" and self._is_news(why):
            self._events.write(DELIVERY_THROTTLED, site=why.site, egress_source=why.source, next_attempt_at=until)

    def _is_news(self, why: NotYet) -> bool:
        now, about = self._now(), (why.site, why.source)
        if now < self._told.get(about, 0.0):
            return False
        if len(self._told) >= MOST_TOLD:
            self._told.clear()
        self._told[about] = now + TELL_S
        return True

    def redelivered(self, message: OutboxMessage, sent: Literal[True] | Doubt | None) -> None:
        """Count a broker redelivery, and log it if it may cause duplicate mail."""
        _REDELIVERED["known" if sent is True else "unknown" if sent else "not-sent"].inc()
        if sent and sent is not True:
            self._events.write(
                DELIVERY_UNCERTAIN,
                message_id=message.message_id,
                attempt=message.attempts + 1,
                reverse_path=message.envelope,
                forward_path=message.recipient,
                reason=sent,
            )

    def duplicate(self, message: OutboxMessage, outcome: str) -> None:
        """Log the redelivery of a message that already has an outcome."""
        self._events.write(
            DELIVERY_DUPLICATE,
            message_id=message.message_id,
            attempt=message.attempts + 1,
            reverse_path=message.envelope,
            forward_path=message.recipient,
            outcome=outcome,
        )

    def report(self, work: Work, ending: Ending, outcome: Outcome) -> None:
        """Log and count the outcome of an attempt."""
        message, result, peer, word = work.message, outcome["result"], ending.peer, outcome["outcome"]
        fields: Fields = {
            "message_id": message.message_id,
            "attempt": result["attempt"],
            "reverse_path": message.envelope,
            "forward_path": message.recipient,
            "tags": ",".join(message.tags) or None,
            "site": ending.site or None,
            "outcome": word,
            "reply_code": ending.code,
            "enhanced_code": ending.status,
            "reply_text": result["description"],
            "state": ending.state,
            "result": ending.result,
            "concerns": None if word == "delivered" else concern(ending),
            "size_bytes": len(message.content) if message.key is None else message.size_bytes,
            "duration_ms": result["duration"],
        }
        if ending.quiet:
            fields["reason"] = REPEATED
        if "next" in outcome:
            fields["next_attempt_at"] = parse_time(outcome["next"])
        if peer is not None:
            fields["mx_host"] = peer.host
            fields["remote_ip"] = peer.destination
            fields["egress_source"] = peer.source
            fields["tls_version"] = peer.cipher["version"] if peer.cipher is not None else None
        event = _OUTCOMES[word]
        self._counts[word].inc()
        self._events.write(event, _detail(work, () if peer is None else peer.dialogue), **fields)
        if "notice" in outcome:
            self._returned(message, outcome["notice"])

    def _returned(self, message: OutboxMessage, notice: Mapping[str, str]) -> None:
        _NOTICES[notice["kind"]].inc()
        self._events.write(
            MESSAGE_RETURNED,
            message_id=message.message_id,
            attempt=message.attempts + 1,
            reverse_path=message.envelope,
            forward_path=message.recipient,
            notice=notice["kind"],
            queue=notice["queue"],
        )


def _subject(message: OutboxMessage, top: bytes) -> object:
    """Return the outgoing subject, which a consumer script may have changed since it was extracted."""
    if not top:  # the headers are only in the message store
        described = message.properties.get("extracted")
        return described.get("subject") if isinstance(described, dict) else None
    found = _SUBJECT.search(b"\n" + top)
    if found is None:
        return None
    text = found[1].decode("latin-1")
    if "\n" in text or "=?" in text or not text.isascii():
        return decode_words(text_of(unfold(found[1])))
    return text.strip()


def _detail(work: Work, dialogue: Sequence[Piece]) -> Detail:
    """Return the extra data for the message history: the outbox message and the SMTP transcript."""
    message, headers, top = work.message, work.consumed.headers, top_of(work.message.content)
    subject = _subject(message, top)
    if message.attempts or UNTIL_HEADER in headers:  # the message itself was recorded on first delivery
        return Detail(headers, dialogue=dialogue, subject=subject)
    content = message.content
    size_bytes = len(content) if message.key is None else message.size_bytes if content else 0
    return Detail(headers, message.properties, size_bytes, top, dialogue=dialogue, subject=subject)
