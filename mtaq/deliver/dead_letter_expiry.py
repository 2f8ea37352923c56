"""Decide which dead letters are mail that can bounce, and when they expire. This module does no I/O."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from mtaq.broker.requeue import QueuedMail
from mtaq.model.amqp_headers import (
    ARRIVED_HEADER,
    DEAD_SINCE_HEADER,
    EXPIRY_HEADER,
    IMPORT_HEADER,
    OUTCOME_HEADER,
    REDELIVERED_HEADER,
    Headers,
    has_outcome,
    is_returned_result,
)
from mtaq.model.codec import CONTENT_PROPERTIES, STORED_PROPERTIES
from mtaq.model.copies import derive_copy_id
from mtaq.model.errors import BadMessage
from mtaq.model.identity import parse_id_time
from mtaq.model.message import OutboxMessage
from mtaq.model.outbox import parse_outbox_properties
from mtaq.model.queue_message import DSN_TYPE, INBOX_TYPE, REPORT_TYPE, RESULT_TYPE
from mtaq.model.script_decision import DECISION_PROPERTY
from mtaq.model.times import parse_time, to_unix_ms

#: These say who gets a bounce, if anyone, so there is none if one of them is malformed.
_REQUIRED_PROPERTIES = ("envelope", "recipient", "dsn", "queues", "connection", "checks", "requiretls", "received")
#: Each of these groups is ignored if it is malformed, which may be why the message is a dead letter.
_OPTIONAL_PROPERTIES = (
    ("message-id",),
    ("smtputf8",),
    ("seen",),
    ("maxdelivertime",),
    ("nextattempt", "delayed"),
    (*CONTENT_PROPERTIES, *STORED_PROPERTIES),
)
_MAX_START = datetime(9000, 1, 1, tzinfo=UTC)


class ExpiringMail(NamedTuple):
    """A dead letter that is undelivered mail.

    Attributes:
        message: The properties that its bounce depends on, and its content.
        arrived_at: When it entered mtaq or, if that is unknown, the dead-letter queue.
        headers: What must be added for a later pass to reach the same conclusion.
    """

    message: OutboxMessage
    arrived_at: datetime
    expires_at: datetime
    headers: Headers


def read_expiring_mail(mail: QueuedMail, *, max_delivertime: timedelta, since: datetime) -> ExpiringMail | None:
    """Return a dead letter as mail, unless it must never bounce or has already expired.

    Args:
        since: When this release first ran. A dead letter counts only if it is known to be newer.
    """
    if EXPIRY_HEADER.is_in(mail.headers) or not _is_undelivered_mail(mail):
        return None
    arrived_at, headers = _find_arrival(mail), {}
    if arrived_at is None or arrived_at < since:
        if (dead_at := _find_dead_letter_time(mail)) is None or dead_at < since:
            return None
        arrived_at = arrived_at or dead_at
        if not DEAD_SINCE_HEADER.is_in(mail.headers):  # republishing resets the broker's own time
            headers = DEAD_SINCE_HEADER.write(to_unix_ms(dead_at))
    if (message := _parse_leniently(mail.properties)) is None or not message.envelope:
        return None
    resent_at = _from_unix_ms(ARRIVED_HEADER.read(mail.headers))
    starts_at = message.seen_at or max(filter(None, (arrived_at, resent_at, message.due_at)))
    return ExpiringMail(
        message, arrived_at, message.expires_at or min(starts_at, _MAX_START) + max_delivertime, headers
    )


def _is_undelivered_mail(mail: QueuedMail) -> bool:
    properties, headers, message_type = mail.properties, mail.headers, mail.raw.type
    if message_type in (RESULT_TYPE, REPORT_TYPE, DSN_TYPE) or OUTCOME_HEADER.is_in(headers):
        return False
    if is_returned_result(headers) or has_outcome(headers) or DECISION_PROPERTY in properties:
        return False
    if message_type == INBOX_TYPE and any(isinstance(properties.get(name), dict) for name in ("refused", "report")):
        return False  # the client got a 5xx reply, or this is itself a report
    if mail.identity.id == derive_copy_id(mail.identity.parent_id, b"archive"):
        return False
    results = properties.get("results")
    if not isinstance(results, list) or not results:
        return True
    # A script may have dropped the AMQP properties of a result. A retry has its content, and no final result.
    has_content = any(properties.get(name) is not None for name in (*CONTENT_PROPERTIES, "key"))
    return has_content and not any(
        isinstance(result, dict) and (result.get("result") == "accepted" or result.get("notice") == "failure")
        for result in results
    )


def _find_arrival(mail: QueuedMail) -> datetime | None:
    """Return when the mail first entered mtaq, however often it was imported or resent since."""
    if mail.identity.arrived_at is not None:
        return mail.identity.arrived_at
    with contextlib.suppress(ValueError):
        return parse_id_time(mail.id) or parse_time(str(mail.properties.get("received")))
    return None


def _find_dead_letter_time(mail: QueuedMail) -> datetime | None:
    """Return a time no later than that at which it became a dead letter; ``None`` if it has been republished since."""
    if DEAD_SINCE_HEADER.is_in(mail.headers):
        return _from_unix_ms(DEAD_SINCE_HEADER.read(mail.headers))
    if REDELIVERED_HEADER.is_in(mail.headers) or IMPORT_HEADER.is_in(mail.headers) or mail.raw.queued_at is None:
        return None
    return _from_unix_ms(int(mail.raw.queued_at * 1000))


def _from_unix_ms(time_ms: int | None) -> datetime | None:
    is_plausible = time_ms is not None and 0 < time_ms < 2**44
    return datetime.fromtimestamp((time_ms or 0) / 1000, UTC) if is_plausible else None


def _parse_leniently(properties: Mapping[str, Any]) -> OutboxMessage | None:
    """Parse the properties that a bounce needs. A template is neither rendered nor returned."""
    usable, message = {"mime": "\r\n"}, None
    for names in (_REQUIRED_PROPERTIES, *_OPTIONAL_PROPERTIES):
        values = {name: properties[name] for name in names if name in properties}
        if isinstance(values.get("mime"), dict):
            continue
        candidate = {name: value for name, value in usable.items() if name not in names} | values
        try:
            message, usable = parse_outbox_properties(dict(candidate)), candidate
        except BadMessage:
            if message is None:
                return None
    return message
