"""Build the outbox JSON that carries out a script's decision, and that of a Bcc copy."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

import orjson

from mtaq.client.encoding import encode_json
from mtaq.client.forwarding import Publication
from mtaq.model.address import address_parts
from mtaq.model.codec import CONTENT_PROPERTIES, is_stored
from mtaq.model.errors import BadMessage
from mtaq.model.outbox import parse_outbox_properties
from mtaq.model.script_decision import (
    FIRST_PROPERTY,
    NOTES_PROPERTY,
    ScriptDecision,
    read_notes,
    without_decision,
)
from mtaq.model.times import format_time

#: What belongs to the original recipient alone. Without ``list``, a Bcc copy has no link that unsubscribes them.
_RECIPIENT_PROPERTIES = ("list", "results", "seen")
_DISCARDED_PROPERTIES = (*CONTENT_PROPERTIES, "extracted", "data", "inlinecss")


def build_decided_copy(properties: Mapping[str, Any], decision: ScriptDecision) -> dict[str, Any]:
    """Return the copy with its decision. A discard is published only for the trace, so its content is left out."""
    if decision.action != "discard":
        return {**properties, **decision.to_properties()}
    copy = {name: value for name, value in properties.items() if name not in _DISCARDED_PROPERTIES}
    return copy | ({} if is_stored(properties) else {"mime": ""}) | decision.to_properties()


def hold_forward(forward: Publication, decision: ScriptDecision, now: datetime) -> Publication:
    """Return a forwarded copy as held mail. Its delay becomes a due time, which survives the release."""
    properties = orjson.loads(forward.queue_message.body)
    if forward.delay_s > 0:
        with contextlib.suppress(BadMessage):  # delivery dead-letters it
            own_due_at = parse_outbox_properties(dict(properties)).due_at or now
            properties["nextattempt"] = {"time": format_time(max(own_due_at, now + timedelta(seconds=forward.delay_s)))}
    body = encode_json(build_decided_copy(properties, decision))
    return Publication(forward.queue, replace(forward.queue_message, body=body))


def build_bcc_copy(properties: Mapping[str, Any], address: str) -> dict[str, Any]:
    """Return a copy for *address* that causes no DSN (RFC 3461 §4.1)."""
    copy = {name: value for name, value in without_decision(properties).items() if name not in _RECIPIENT_PROPERTIES}
    note = f"Bcc copy of the message to {properties.get('recipient')}"
    copy |= {"recipient": address, "dsn": {"notify": "NEVER"}}
    copy |= {FIRST_PROPERTY: False, NOTES_PROPERTY: [*read_notes(properties), note]}
    if not address.isascii():
        copy["smtputf8"] = True
    if isinstance(extracted := copy.get("extracted"), dict):
        copy["extracted"] = extracted | {"recipient": address_parts(address)}
    if (key := copy.get("idempotency-key")) is not None:  # one key may cover mail to many recipients
        copy["idempotency-key"] = hashlib.sha256(f"{key}\0{properties.get('recipient')}".encode()).hexdigest()
    return copy
