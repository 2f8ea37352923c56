"""Decide when to send a bounce or other DSN, and build its outbox message (RFC 3461, RFC 3464).

``DsnPlanner.plan`` returns the DSN's inputs, which are saved in the journal. ``build_dsn`` is deterministic, so a DSN
rebuilt after a crash has the same IDs and is recognized as a duplicate.

Each event produces at most one DSN, and none for the null sender or NOTIFY=NEVER. Success DSNs are left to the remote
server if it advertises DSN. ``mtaq.reports`` composes the content.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime, timedelta
from hashlib import sha256
from typing import Any, NamedTuple, cast

import orjson

from mtaq.config import DeliverOptions
from mtaq.deliver.classify import GIVEN_UP, identity_of
from mtaq.deliver.ending import Ending
from mtaq.deliver.names import DeliveryNames
from mtaq.deliver.schedule import Schedule
from mtaq.mime.headers import body_start
from mtaq.model.codec import content_property
from mtaq.model.identity import RANDOM_BYTES, recipient_id, transaction_id
from mtaq.model.message import OutboxMessage
from mtaq.model.outcome import Outcome
from mtaq.model.times import format_time, parse_time
from mtaq.reports.dsn_compose import RETURN_BYTES, compose_notice, is_internationalised
from mtaq.reports.notice import Action, Kind, Original, RecipientStatus
from mtaq.smtp.grammar import parse_mailbox

_ACTIONS: Mapping[Kind, Action] = {"failure": "failed", "delay": "delayed", "success": "relayed"}
#: Defaults for attempts without a status code of the matching class.
_STATUSES: Mapping[Kind, str] = {"failure": "5.0.0", "delay": "4.0.0", "success": "2.0.0"}
#: Reply and error texts in a DSN are truncated to this length.
MAX_WORDS = 1000
#: RFC 3463 §3.5: delivery time expired.
_EXPIRED = "5.4.7"
_REPORT_HEADER = re.compile(rb"^content-type:\s*multipart/report\b", re.IGNORECASE | re.MULTILINE)


class Notice(NamedTuple):
    """A DSN that is ready to publish."""

    body: bytes
    message_id: str


class Notices:
    """Decides which outcomes need a DSN.

    Attributes:
        options: May be replaced at any time.
    """

    def __init__(self, options: DeliverOptions, names: DeliveryNames) -> None:
        self.options = options
        self._names = names

    def due(
        self, outcome: Outcome, ending: Ending, message: OutboxMessage, schedule: Schedule, key: bytes, now: datetime
    ) -> dict[str, str] | None:
        """Return the DSN fields to save in the journal, or ``None`` if no DSN is needed.

        Args:
            message: The outbox message, before rewriting.
            key: The message's journal key.
        """
        kind = self._kind(outcome, ending, message, now - schedule.seen_at)
        queue = message.queues.get("dsn", self._names.dsn)
        if queue is None or kind is None or not _is_address(message.envelope):
            return None
        if "dsn" not in message.queues and not self._names.may_tell(message.properties):
            return None
        hostname = self._names.ehlo_name(None)
        random = sha256(identity_of(key, outcome) + b"notice").digest()[:RANDOM_BYTES]
        said = {
            "kind": kind,
            "queue": queue,
            "message-id": recipient_id(transaction_id(self._names.server_id, now=now, random=random), 1),
            "hostname": hostname,
            "from": self.options.dsn_from or f"MAILER-DAEMON@{hostname}",
            "ret": message.dsn.ret or self.options.dsn_ret,
            "until": format_time(schedule.expires_at),
            **_cause(kind, outcome, ending, message),
        }
        return {name: value[:MAX_WORDS] for name, value in said.items() if value is not None}

    def _kind(self, outcome: Outcome, ending: Ending, message: OutboxMessage, tried: timedelta) -> Kind | None:
        if not message.envelope or ending.quiet:
            return None
        asked = message.dsn.notify or self.options.dsn_notify
        if outcome["outcome"] == "delivered":
            takes_over = ending.peer is not None and ending.peer.dsn
            return "success" if "SUCCESS" in asked and not takes_over else None
        if outcome["outcome"] == "failed":
            return "failure" if "FAILURE" in asked else None
        is_late = tried >= timedelta(seconds=self.options.dsn_delay_after)
        return "delay" if "DELAY" in asked and is_late and not _was_told(message, "delay") else None


def is_undeliverable_bounce(message: OutboxMessage, outcome: Outcome) -> bool:
    """Return whether *message* is a DSN that failed permanently. It has no sender to notify."""
    if outcome["outcome"] != "failed" or message.envelope:
        return False
    return _REPORT_HEADER.search(message.content, 0, body_start(message.content)) is not None


def _was_told(message: OutboxMessage, kind: Kind) -> bool:
    """Return whether an earlier attempt produced a DSN of this type."""
    results = message.properties.get("results") or []
    return any(isinstance(item, Mapping) and item.get("notice") == kind for item in results)


def _is_address(envelope: str) -> bool:
    try:
        parse_mailbox(envelope, strict=False, smtputf8=True)
    except ValueError:
        return False
    return True


def _cause(kind: Kind, outcome: Outcome, ending: Ending, message: OutboxMessage) -> dict[str, str | None]:
    """Return the DSN's status and diagnostic fields, quoting the remote reply if there was one."""
    peer = ending.peer
    words = " ".join(part for part in (str(ending.code), ending.status, ending.description) if part)
    status = ending.status or ""
    if not status.startswith(_STATUSES[kind][0]):
        status = _EXPIRED if kind == "failure" and not ending.final else _STATUSES[kind]
    return {
        "status": status,
        "remote-mta": peer.host if peer is not None and ending.replied else None,
        "diagnostic": words if ending.replied and kind != "success" else None,
        "explanation": None if kind == "success" else _explanation(kind, outcome, ending, message),
    }


def _explanation(kind: Kind, outcome: Outcome, ending: Ending, message: OutboxMessage) -> str | None:
    """Explain why delivery was abandoned, or describe a failure that had no remote reply."""
    if kind == "failure" and not ending.final:
        given_up = outcome["result"].get("description", "").partition(GIVEN_UP)[0]
        return given_up if ending.replied else f"{given_up}; {ending.description}"
    if ending.replied:
        return None
    before = (message.properties.get("results") or [None])[-1]
    if ending.state == "process" and ending.result == "timeout" and isinstance(before, Mapping):
        return f"{ending.description}; last error: {before.get('description') or before.get('result')}"
    return ending.description


def make_notice(message: OutboxMessage, outcome: Outcome, *, with_content: bool = True) -> Notice:
    """Build the DSN recorded in *outcome*.

    Args:
        with_content: Whether the original body may be returned; false if the broker rejected the full DSN.
    """
    said = outcome["notice"]
    original = _original(message, said)
    recipient = _recipient(message, said, outcome["result"])
    content = compose_notice(
        cast(Kind, said["kind"]),
        original,
        [recipient],
        hostname=said["hostname"],
        sender=said["from"],
        identity=said["message-id"],
        now=parse_time(outcome["result"]["time"]),
        max_return_bytes=RETURN_BYTES if with_content else 0,
    )
    name, text = content_property(content)
    properties: dict[str, Any] = {
        "message-id": said["message-id"],
        "envelope": "",
        "recipient": message.envelope,
        "dsn": {"notify": "NEVER"},
        name: text,
    }
    if is_internationalised(original, [recipient]):
        properties["smtputf8"] = True
    if message.requiretls:
        properties["requiretls"] = True
    return Notice(orjson.dumps(properties), said["message-id"])


def _original(message: OutboxMessage, said: Mapping[str, Any]) -> Original:
    connection = message.properties.get("connection")
    helo = connection.get("helo") if isinstance(connection, Mapping) else None
    return Original(
        envelope=message.envelope,
        content=message.content,
        # Return only headers for REQUIRETLS (RFC 8689 §5) and for stored content, which is too large.
        ret="HDRS" if message.requiretls or message.key is not None else said["ret"],
        envelope_id=message.dsn.envid,
        arrived_at=_time(message.properties.get("received")),
        received_from=helo if isinstance(helo, str) else None,
        smtputf8=message.smtputf8,
    )


def _recipient(message: OutboxMessage, said: Mapping[str, Any], result: Mapping[str, Any]) -> RecipientStatus:
    kind = cast(Kind, said["kind"])
    return RecipientStatus(
        recipient=message.recipient,
        action=_ACTIONS[kind],
        status=said["status"],
        original_recipient=message.dsn.orcpt,
        diagnostic=said.get("diagnostic"),
        remote_mta=said.get("remote-mta"),
        explanation=said.get("explanation"),
        last_attempt_at=parse_time(result["time"]),
        will_retry_until=parse_time(said["until"]),
    )


def _time(value: object) -> datetime | None:
    if not isinstance(value, str):
        return None
    try:
        return parse_time(value)
    except ValueError:
        return None
