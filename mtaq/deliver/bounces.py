"""Decide when to send a bounce or other DSN, and build its outbox message (RFC 3461, RFC 3464).

``plan_dsn`` returns the DSN's inputs, which are saved in the journal. ``build_dsn`` is deterministic, so a DSN
rebuilt after a crash has the same IDs and is recognized as a duplicate.

Each event produces at most one DSN, and none for the null sender or NOTIFY=NEVER. Success DSNs are left to the remote
server if it advertises DSN. ``mtaq.protocols.reports`` composes the content.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime, timedelta
from hashlib import sha256
from typing import Any, NamedTuple, cast

import orjson

from mtaq.config import DeliverOptions
from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.cancellation import CANCELLED_DESCRIPTION
from mtaq.deliver.classify import LAST_ERROR_SEPARATOR
from mtaq.deliver.delays.schedule import Schedule
from mtaq.deliver.names import DeliveryNames
from mtaq.feedback.tokens import mask_token
from mtaq.model.codec import encode_content
from mtaq.model.identity import RANDOM_BYTES, recipient_id, transaction_id
from mtaq.model.message import OutboxMessage
from mtaq.model.outcome import AttemptOutcome, Delivered, DsnFields, Failed, ResultItem
from mtaq.model.script_decision import EXPIRY_DECISION, NOTICE_PROPERTY
from mtaq.model.times import format_time, parse_time
from mtaq.protocols.mime.headers import body_start
from mtaq.protocols.reports.dsn_compose import MAX_RETURN_BYTES, compose_dsn, needs_smtputf8
from mtaq.protocols.reports.dsn_input import DsnAction, DsnType, OriginalMessage, RecipientStatus
from mtaq.protocols.smtp.grammar import parse_mailbox
from mtaq.storage.journal.claimed import ClaimedMessage
from mtaq.telemetry.event_types import CANCELLED

_ACTIONS: Mapping[DsnType, DsnAction] = {"failure": "failed", "delay": "delayed", "success": "relayed"}
#: Defaults for attempts without a status code of the matching class.
_DEFAULT_STATUSES: Mapping[DsnType, str] = {"failure": "5.0.0", "delay": "4.0.0", "success": "2.0.0"}
#: Reply and error texts in a DSN are truncated to this length.
MAX_TEXT_CHARS = 1000
#: RFC 3463 §3.5: delivery time expired.
_EXPIRED_STATUS = "5.4.7"
_REPORT_HEADER = re.compile(rb"^content-type:\s*multipart/report\b", re.IGNORECASE | re.MULTILINE)


class DsnMessage(NamedTuple):
    """A DSN that is ready to publish."""

    body: bytes
    message_id: str


def plan_dsn(
    dsn_type: DsnType,
    outcome: AttemptOutcome,
    result: AttemptResult,
    claimed: ClaimedMessage,
    schedule: Schedule,
    *,
    options: DeliverOptions,
    names: DeliveryNames,
    now: datetime,
) -> DsnFields | None:
    """Return the DSN fields to save in the journal, or ``None`` if the DSN cannot or may not be sent."""
    message = claimed.message
    # An operator who asks for a bounce gets one, even if failures normally go only to a result queue.
    queue = message.queues.get("dsn", names.dsn or (names.outbox if result.reason == CANCELLED else None))
    if queue is None or not _is_valid_address(message.envelope):
        return None
    if "dsn" not in message.queues and not names.may_bounce(message.properties):
        return None
    hostname, peer = names.ehlo_name(None), result.peer
    entropy = sha256(claimed.id_seed + b"notice").digest()[:RANDOM_BYTES]
    reply = " ".join(part for part in (str(result.code), result.status, result.description) if part)
    status = result.status or ""
    if not status.startswith(_DEFAULT_STATUSES[dsn_type][0]):
        status = _EXPIRED_STATUS if dsn_type == "failure" and not result.final else _DEFAULT_STATUSES[dsn_type]
    # Anyone can choose the envelope sender, so a bounce must not deliver the content that was stopped here.
    is_stopped = message.decision is not None or (
        result.state == "process" and not names.is_trusted(message.properties)
    )
    dsn: DsnFields = {
        "kind": dsn_type,
        "queue": queue,
        "message-id": recipient_id(transaction_id(names.server_id, now=now, random_bytes=entropy), 1),
        "hostname": hostname,
        "from": options.dsn_from or f"MAILER-DAEMON@{hostname}",
        "ret": "HDRS" if is_stopped else message.dsn.ret or options.dsn_ret,
        "until": format_time(schedule.expires_at),
        "status": status,
        "remote-mta": peer.host if peer is not None and result.has_remote_reply else None,
        "diagnostic": reply if result.has_remote_reply and dsn_type != "success" else None,
        "explanation": None if dsn_type == "success" else _explain_failure(dsn_type, outcome, result, message),
    }
    return cast(DsnFields, {name: text[:MAX_TEXT_CHARS] for name, text in dsn.items() if isinstance(text, str)})


def select_dsn_type(
    outcome: AttemptOutcome, result: AttemptResult, message: OutboxMessage, options: DeliverOptions, now: datetime
) -> DsnType | None:
    """Return the type of DSN that the sender has asked to get for this outcome, if any."""
    if not message.envelope or result.suppress_dsn:
        return None
    notify_conditions = message.dsn.notify or options.dsn_notify
    if isinstance(outcome, Delivered):
        remote_sends_dsn = result.peer is not None and result.peer.dsn
        return "success" if "SUCCESS" in notify_conditions and not remote_sends_dsn else None
    if isinstance(outcome, Failed):
        return "failure" if "FAILURE" in notify_conditions else None
    is_late = now - outcome.seen_at >= timedelta(seconds=options.dsn_delay_after)
    return "delay" if "DELAY" in notify_conditions and is_late and not _was_notified(message, "delay") else None


def is_undeliverable_bounce(message: OutboxMessage, outcome: AttemptOutcome) -> bool:
    """Return whether *message* is a DSN that failed permanently.

    Such a failure cannot be bounced, because a DSN has the null sender.
    """
    if not isinstance(outcome, Failed) or message.envelope or outcome.result["description"] == CANCELLED_DESCRIPTION:
        return False
    if message.decision is not None:  # a script rejected it on purpose
        return False
    return _REPORT_HEADER.search(message.content, 0, body_start(message.content)) is not None


def is_unreported_expiry(message: OutboxMessage, outcome: AttemptOutcome) -> bool:
    """Return whether a script has given up on *message*, and its sender gets no bounce."""
    if not isinstance(outcome, Failed) or outcome.dsn is not None:
        return False
    return message.decision == EXPIRY_DECISION and outcome.result["description"] != CANCELLED_DESCRIPTION


def _was_notified(message: OutboxMessage, dsn_type: DsnType) -> bool:
    """Return whether an earlier attempt produced a DSN of this type."""
    results = message.properties.get("results") or []
    return any(isinstance(past_result, Mapping) and past_result.get("notice") == dsn_type for past_result in results)


def _is_valid_address(envelope: str) -> bool:
    try:
        parse_mailbox(envelope, strict=False, smtputf8=True)
    except ValueError:
        return False
    return True


def _explain_failure(
    dsn_type: DsnType, outcome: AttemptOutcome, result: AttemptResult, message: OutboxMessage
) -> str | None:
    """Explain why delivery was abandoned, or describe a failure that had no remote reply."""
    if dsn_type == "failure" and not result.final:
        give_up_reason = outcome.result["description"].partition(LAST_ERROR_SEPARATOR)[0]
        return give_up_reason if result.has_remote_reply else f"{give_up_reason}; {result.description}"
    if result.has_remote_reply:
        return None
    if result.state == "suppression":  # the description is the operator's private note
        return "the recipient is on the suppression list"
    last_result = (message.properties.get("results") or [None])[-1]
    if result.state == "process" and result.result == "timeout" and isinstance(last_result, Mapping):
        return f"{result.description}; last error: {last_result.get('description') or last_result.get('result')}"
    return result.description


def max_returned_bytes(message: OutboxMessage, dsn_fields: DsnFields) -> int:
    """Return the size of the largest message that a DSN returns whole; 0 if it returns only headers."""
    is_full = dsn_fields["kind"] == "failure" and dsn_fields["ret"] == "FULL" and not message.requiretls
    return MAX_RETURN_BYTES if is_full else 0


def build_dsn(
    message: OutboxMessage, dsn_fields: DsnFields, result: ResultItem, *, with_content: bool = True
) -> DsnMessage:
    """Build the DSN that reports *result*.

    Args:
        with_content: Whether the original body may be returned; false if the broker rejected the full DSN.
    """
    original = _build_original(message, dsn_fields)
    recipient = _build_recipient_status(message, dsn_fields, result)
    content = compose_dsn(
        dsn_fields["kind"],
        original,
        [recipient],
        hostname=dsn_fields["hostname"],
        sender=dsn_fields["from"],
        unique_id=dsn_fields["message-id"],
        now=parse_time(result["time"]),
        max_return_bytes=MAX_RETURN_BYTES if with_content else 0,
    )
    if "mask" in dsn_fields:  # a template may have put the recipient's unsubscribe link in the returned message
        content = mask_token(content, dsn_fields["mask"])
    name, text = encode_content(content)
    properties: dict[str, Any] = {
        "message-id": dsn_fields["message-id"],
        "envelope": "",
        "recipient": message.envelope,
        "dsn": {"notify": "NEVER"},
        name: text,
    }
    if needs_smtputf8(original, [recipient]):
        properties["smtputf8"] = True
    if message.requiretls:
        properties["requiretls"] = True
    if NOTICE_PROPERTY in message.properties:  # see ``mtaq.client.notices``
        properties[NOTICE_PROPERTY] = message.properties[NOTICE_PROPERTY]
    return DsnMessage(orjson.dumps(properties), dsn_fields["message-id"])


def _build_original(message: OutboxMessage, dsn_fields: DsnFields) -> OriginalMessage:
    connection = message.properties.get("connection")
    helo = connection.get("helo") if isinstance(connection, Mapping) else None
    return OriginalMessage(
        envelope=message.envelope,
        content=message.content,
        # Return only headers for REQUIRETLS (RFC 8689 §5) and for a stored body that is too large or unreadable.
        ret="HDRS" if message.requiretls or message.key is not None else dsn_fields["ret"],
        envelope_id=message.dsn.envid,
        arrived_at=_parse_optional_time(message.properties.get("received")),
        received_from=helo if isinstance(helo, str) else None,
        smtputf8=message.smtputf8,
    )


def _build_recipient_status(message: OutboxMessage, dsn_fields: DsnFields, result: ResultItem) -> RecipientStatus:
    return RecipientStatus(
        recipient=message.recipient,
        action=_ACTIONS[dsn_fields["kind"]],
        status=dsn_fields["status"],
        original_recipient=message.dsn.orcpt,
        diagnostic=dsn_fields.get("diagnostic"),
        remote_mta=dsn_fields.get("remote-mta"),
        explanation=dsn_fields.get("explanation"),
        last_attempt_at=parse_time(result["time"]),
        will_retry_until=parse_time(dsn_fields["until"]),
    )


def _parse_optional_time(value: object) -> datetime | None:
    if not isinstance(value, str):
        return None
    try:
        return parse_time(value)
    except ValueError:
        return None
