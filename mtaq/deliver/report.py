# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Log events and metrics for delivery attempts."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, Literal

from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.category import failure_scope
from mtaq.deliver.preparation import NotDue
from mtaq.deliver.routing.router import Target
from mtaq.deliver.scheduler.backoff import Overload
from mtaq.deliver.scheduler.ready import ReadyQueue
from mtaq.model.errors import BadMessage
from mtaq.model.last_call import LastCall
from mtaq.model.message import OutboxMessage
from mtaq.model.outcome import AttemptOutcome, Deferred, Delivered, DsnFields, Parked
from mtaq.model.parking import PARKING_REASONS, Postponed
from mtaq.model.times import utc_now
from mtaq.protocols.mime.headers import unfold
from mtaq.protocols.mime.words import decode_header_bytes, decode_words
from mtaq.storage.history.writer import EventDetail
from mtaq.storage.journal.claimed import ClaimedMessage
from mtaq.storage.journal.codec import get_copy_id, get_outcome_name
from mtaq.storage.journal.local import DuplicateRisk
from mtaq.telemetry.batched_counter import BatchedCounter
from mtaq.telemetry.event_types import (
    DELIVERY_BACKOFF,
    DELIVERY_BCC_IGNORED,
    DELIVERY_DEFERRED,
    DELIVERY_DELIVERED,
    DELIVERY_DUPLICATE,
    DELIVERY_FAILED,
    DELIVERY_HOST_OFFLINE,
    DELIVERY_PARKED,
    DELIVERY_REROUTED,
    DELIVERY_THROTTLED,
    DELIVERY_UNCERTAIN,
    MESSAGE_DISCARDED,
    MESSAGE_HELD,
    MESSAGE_RETURNED,
    REJECTED,
    REPEATED,
    Fields,
)
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter
from mtaq.telemetry.shape import header_prefix
from mtaq.telemetry.transcript import Chunk
from mtaq.templating.mailboxes import fold_addresses
from mtaq.templating.render import check_bcc

ATTEMPTS: Final = counter("mtaq_deliveries", "Delivery attempts, by outcome.", ("outcome",))
_OUTCOME_EVENTS: Final = {"delivered": DELIVERY_DELIVERED, "deferred": DELIVERY_DEFERRED, "failed": DELIVERY_FAILED}

REDELIVERED: Final = counter(
    "mtaq_delivery_redelivered", "Messages redelivered by the broker, by what is known of the earlier attempt.",
    ("outcome",),
)  # fmt: skip
_REDELIVERED_COUNTERS: Final = {outcome: REDELIVERED.labels(outcome) for outcome in ("known", "not-sent", "unknown")}

DSNS: Final = counter("mtaq_notices", "Bounces and other DSNs generated (RFC 3464).", ("kind",))
_DSN_COUNTERS: Final = {kind: DSNS.labels(kind) for kind in ("failure", "delay", "success")}

PARKED: Final = counter("mtaq_delivery_parked", "Messages parked without a delivery attempt.", ("reason",))
_PARKED_COUNTERS: Final = {reason: PARKED.labels(reason) for reason in PARKING_REASONS}

REROUTED: Final = counter("mtaq_delivery_rerouted", "Messages passed to the host that has their source IP.")

_SUBJECT: Final = re.compile(rb"\n(?i:subject)[ \t]*:([^\n]*+(?:\n[ \t][^\n]*+)*+)")

#: Throttling is logged once per interval per site, tracking at most this many sites.
THROTTLE_LOG_INTERVAL_S: Final = 60.0
MAX_TRACKED_SITES: Final = 1000


class DeliveryLogger:
    """Logs and counts delivery outcomes and parked messages."""

    def __init__(self, events: EventLog, *, now: Callable[[], float]) -> None:
        """Create a logger that writes to the given event log; *now* is a monotonic clock in seconds."""
        self._events = events
        self._now = now
        self._attempt_counters = {
            outcome_name: BatchedCounter(ATTEMPTS.labels(outcome_name)) for outcome_name in _OUTCOME_EVENTS
        }
        self._next_log_at: dict[tuple[str, str | None], float] = {}

    def log_parked(self, claimed_message: ClaimedMessage, cause: Postponed | NotDue, outcome: Parked) -> None:
        """Log and count a message that is parked, scheduled or passed to another host.

        Nothing is logged for a retry that returned early, so that its status remains deferred.
        """
        message, until = claimed_message.message, outcome.due_at
        if isinstance(cause, NotDue):
            if not message.attempts:
                self._write_parked(claimed_message, "scheduled", until, {})
        elif outcome.host_queue is not None:
            REROUTED.inc()
            self._events.write(
                DELIVERY_REROUTED,
                message_id=message.message_id,
                copy_id=message.copy_id,
                forward_path=message.recipient,
                egress_source=cause.source,
                queue=outcome.host_queue,
            )
        else:
            _PARKED_COUNTERS[cause.reason].inc()
            path: Fields = {"site": cause.site or None, "egress_source": cause.source}
            self._write_parked(claimed_message, cause.reason, until, path)
            if cause.reason == "throttle" and self._should_log_throttle(cause):
                self._events.write(
                    DELIVERY_THROTTLED, site=cause.site, egress_source=cause.source, next_attempt_at=until
                )

    def _write_parked(self, claimed_message: ClaimedMessage, reason: str, until: datetime, path: Fields) -> None:
        fields = _describe_copy(claimed_message, reason)
        fields.update(path)
        fields["next_attempt_at"] = until
        self._events.write(DELIVERY_PARKED, _build_history_detail(claimed_message, ()), **fields)

    def _should_log_throttle(self, postponement: Postponed) -> bool:
        now, key = self._now(), (postponement.site, postponement.source)
        if now < self._next_log_at.get(key, 0.0):
            return False
        if len(self._next_log_at) >= MAX_TRACKED_SITES:
            self._next_log_at.clear()
        self._next_log_at[key] = now + THROTTLE_LOG_INTERVAL_S
        return True

    def log_redelivery(self, message: OutboxMessage, sent_status: Literal[True] | DuplicateRisk | None) -> None:
        """Count a broker redelivery, and log it if it may cause duplicate mail."""
        _REDELIVERED_COUNTERS["known" if sent_status is True else "unknown" if sent_status else "not-sent"].inc()
        if sent_status and sent_status is not True:
            self._events.write(
                DELIVERY_UNCERTAIN,
                message_id=message.message_id,
                copy_id=message.copy_id,
                attempt=message.attempts + 1,
                reverse_path=message.envelope,
                forward_path=message.recipient,
                reason=sent_status,
            )

    def log_duplicate(self, claimed_message: ClaimedMessage, entry: Mapping[str, Any]) -> None:
        """Log the redelivery of a message that already has a journal entry."""
        message = claimed_message.message
        self._events.write(
            DELIVERY_DUPLICATE,
            message_id=message.message_id,
            copy_id=message.copy_id if claimed_message.delivery.publish_id else get_copy_id(entry),
            attempt=message.attempts + 1,
            reverse_path=message.envelope,
            forward_path=message.recipient,
            outcome=get_outcome_name(entry),
        )

    def log_outcome(
        self, claimed_message: ClaimedMessage, attempt_result: AttemptResult, outcome: AttemptOutcome
    ) -> None:
        """Log and count the outcome of an attempt."""
        message, result, peer, outcome_name = claimed_message.message, outcome.result, attempt_result.peer, outcome.name
        fields: Fields = {
            "message_id": message.message_id,
            "copy_id": message.copy_id,
            "parent_copy_id": _get_parent_id(claimed_message),
            "attempt": result["attempt"],
            "reverse_path": message.envelope,
            "forward_path": message.recipient,
            "tags": ",".join(message.tags) or None,
            "site": attempt_result.site or None,
            "outcome": outcome_name,
            "reply_code": attempt_result.code,
            "enhanced_code": attempt_result.status,
            "reply_text": result["description"],
            "state": attempt_result.state,
            "result": attempt_result.result,
            "concerns": None if isinstance(outcome, Delivered) else failure_scope(attempt_result),
            "size_bytes": len(message.content) if message.key is None else message.size_bytes,
            "duration_ms": result["duration"],
        }
        if attempt_result.reason or attempt_result.suppress_dsn:
            fields["reason"] = attempt_result.reason or REPEATED
        if isinstance(outcome, Deferred):
            fields["next_attempt_at"] = outcome.due_at
        if peer is not None:
            fields["mx_host"] = peer.host
            fields["remote_ip"] = peer.destination
            fields["egress_source"] = peer.source
            fields["tls_version"] = peer.cipher["version"] if peer.cipher is not None else None
        event = _OUTCOME_EVENTS[outcome_name]
        if attempt_result.reason == REJECTED:
            fields["attempt"] = None
        else:
            self._attempt_counters[outcome_name].inc()
        detail = _build_history_detail(claimed_message, () if peer is None else peer.transcript)
        if isinstance(outcome, Delivered):
            detail.delivered_properties = message.properties
        self._events.write(event, detail, **fields)
        if outcome.dsn is not None:
            self._log_dsn(message, outcome.dsn)
        if message.template is not None and not message.attempts:
            self._log_ignored_bcc(message)

    def log_discarded(self, claimed_message: ClaimedMessage, reason: str) -> None:
        """Log that a script has discarded a message."""
        detail = _build_history_detail(claimed_message, ())
        self._events.write(MESSAGE_DISCARDED, detail, **_describe_copy(claimed_message, reason or None))

    def log_held(self, claimed_message: ClaimedMessage, reason: str) -> None:
        """Log that a script has held a message."""
        detail = _build_history_detail(claimed_message, ())
        self._events.write(MESSAGE_HELD, detail, **_describe_copy(claimed_message, reason or None))

    def log_offline(self, source: str | None, target: Target, reason: str) -> None:
        """Log that an MX host's address is skipped for a while."""
        self._events.write(
            DELIVERY_HOST_OFFLINE, mx_host=target.host, remote_ip=target.address, egress_source=source, reason=reason
        )

    def log_backoff(self, queue: ReadyQueue, overload: Overload, result: AttemptResult) -> None:
        """Log that a reply has lowered a site's connection limit."""
        self._events.write(
            DELIVERY_BACKOFF,
            site=queue.route.site,
            egress_source=queue.source,
            reason=overload,
            connections=int(queue.backoff_limit),
            reply_code=result.code,
            enhanced_code=result.status,
            reply_text=result.description,
        )

    def _log_ignored_bcc(self, message: OutboxMessage) -> None:
        """Warn rather than dead-letter, because the script may have published the other copies itself."""
        try:
            check_bcc(message, fold_addresses([message.recipient]), now=utc_now())
        except BadMessage as error:
            self._events.write(
                DELIVERY_BCC_IGNORED,
                message_id=message.message_id,
                copy_id=message.copy_id,
                forward_path=message.recipient,
                reason=str(error),
            )

    def _log_dsn(self, message: OutboxMessage, dsn: DsnFields) -> None:
        _DSN_COUNTERS[dsn["kind"]].inc()
        self._events.write(
            MESSAGE_RETURNED,
            message_id=message.message_id,
            copy_id=message.copy_id,
            attempt=message.attempts + 1,
            reverse_path=message.envelope,
            forward_path=message.recipient,
            notice=dsn["kind"],
            queue=dsn["queue"],
        )


def _describe_copy(claimed_message: ClaimedMessage, reason: str | None) -> Fields:
    """Return the log fields of a copy that is not attempted, for *reason*."""
    message = claimed_message.message
    return {
        "message_id": message.message_id,
        "copy_id": message.copy_id,
        "parent_copy_id": _get_parent_id(claimed_message),
        "reverse_path": message.envelope,
        "forward_path": message.recipient,
        "tags": ",".join(message.tags) or None,
        "reason": reason,
    }


def _get_parent_id(claimed_message: ClaimedMessage) -> str | None:
    """Return the parent's copy ID, unless ``message_id`` already says it, as it does for most copies."""
    parent_id = claimed_message.identity.parent_id
    return parent_id if parent_id and parent_id != claimed_message.message.message_id else None


def _find_subject(header_section: bytes) -> str | None:
    match = _SUBJECT.search(b"\n" + header_section)
    if match is None:
        return None
    text = match[1].decode("latin-1")
    if "\n" in text or "=?" in text or not text.isascii():
        return decode_words(decode_header_bytes(unfold(match[1])))
    return text.strip()


def _read_headers(content: bytes) -> tuple[bytes, str | None]:
    """Return the start of the header section, and the subject in it."""
    header_section = header_prefix(content)
    return header_section, _find_subject(header_section)


_read_shared_headers: Final = LastCall(_read_headers)


def _build_history_detail(claimed_message: ClaimedMessage, transcript: Sequence[Chunk]) -> EventDetail:
    """Return the extra data for the message history: the outbox message and the SMTP transcript."""
    message, headers = claimed_message.message, claimed_message.delivery.headers
    subject: object  # as sent, which differs from ``extracted.subject`` if a consumer script changed it
    header_section, subject = _read_shared_headers.call(message.content)
    if not header_section and isinstance(extracted := message.properties.get("extracted"), dict):
        subject = extracted.get("subject")  # the headers are only in the message store
    if claimed_message.is_in_history:
        return EventDetail(headers, header_prefix=header_section, transcript=transcript, subject=subject)
    content = message.content
    size_bytes = len(content) if message.key is None else message.size_bytes if content else 0
    return EventDetail(headers, message.properties, size_bytes, header_section, transcript=transcript, subject=subject)
