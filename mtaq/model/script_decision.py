"""The reserved JSON properties with which scripts act once per mail, and reject, discard or hold a copy.

A script publishes its decision to the outbox, as a property of the copy, and a delivery worker carries it out. The
names contain a colon, so they cannot collide with a property that an ``x-mq-*`` header sets.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, Literal, NamedTuple, get_args

import orjson

from mtaq.model.errors import BadMessage
from mtaq.model.identity import parse_id_time

DECISION_PROPERTY: Final = "mtaq:decision"
FIRST_PROPERTY: Final = "mtaq:first"
NOTES_PROPERTY: Final = "mtaq:notes"
NOTICE_PROPERTY: Final = "mtaq:notice"
TRANSACTION_PROPERTY: Final = "mtaq:transaction-id"
RESERVED_PROPERTIES: Final = (DECISION_PROPERTY, FIRST_PROPERTY, NOTES_PROPERTY, NOTICE_PROPERTY, TRANSACTION_PROPERTY)

#: mtaq 0.3 ignores decisions, but dead-letters a copy whose ``seen`` is not a time instead of delivering it.
OLDER_RELEASE_GUARD: Final = {"seen": DECISION_PROPERTY}

#: RFC 3463 §3.8: delivery not authorized.
DEFAULT_STATUS: Final = "5.7.1"
MAX_TEXT_CHARS: Final = 500
MAX_NOTES: Final = 10

Action = Literal["reject", "discard", "hold"]

_is_permanent_status: Final = re.compile(r"5\.[0-9]{1,3}\.[0-9]{1,3}").fullmatch
_SEPARATORS: Final = re.compile(r"[\s\x00-\x1f\x7f-\x9f]+")


class ScriptDecision(NamedTuple):
    """What a script wants done with a copy instead of delivering it.

    Attributes:
        action: The method that the script called.
        reason: One line of text; may be empty.
        status: The enhanced status code of a rejection.
    """

    action: Action
    reason: str = ""
    status: str = DEFAULT_STATUS

    def to_properties(self) -> dict[str, Any]:
        """Return the properties to add to the copy."""
        value = {"action": self.action, "reason": self.reason}
        if self.status != DEFAULT_STATUS:
            value["status"] = self.status
        return {DECISION_PROPERTY: value, **OLDER_RELEASE_GUARD}


#: How ``mtaq script`` and the Node.js and PHP consumers give up on mail. The reason goes into the bounce, so it does
#: not quote the exception. Released consumers use this exact text.
EXPIRY_DECISION: Final = ScriptDecision("reject", "The message could not be processed in time", "5.4.7")


def parse_decision(value: Any) -> ScriptDecision:
    """Parse the value of ``mtaq:decision``; raise ``BadMessage`` if it is malformed."""
    if not isinstance(value, dict) or value.get("action") not in get_args(Action):
        raise BadMessage(f"{DECISION_PROPERTY}: expected an object whose action is reject, discard or hold")
    reason, status = value.get("reason") or "", value.get("status") or DEFAULT_STATUS
    if not isinstance(reason, str):
        raise BadMessage(f"{DECISION_PROPERTY}.reason: expected a string")
    if not isinstance(status, str) or not _is_permanent_status(status):
        raise BadMessage(f"{DECISION_PROPERTY}.status: expected a permanent status code, such as {DEFAULT_STATUS}")
    return ScriptDecision(value["action"], to_single_line(reason), status)


def find_decision(body: bytes) -> ScriptDecision | None:
    """Return the decision in a queue message, if it has a valid one. Other messages are rarely parsed."""
    if DECISION_PROPERTY.encode() not in body:
        return None
    try:
        properties = orjson.loads(body)
        return parse_decision(properties.get(DECISION_PROPERTY)) if isinstance(properties, dict) else None
    except (ValueError, BadMessage):
        return None


def is_held(body: bytes) -> bool:
    """Return whether a message in the dead-letter queue is held mail rather than a dead letter."""
    decision = find_decision(body)
    return decision is not None and decision.action == "hold"


def without_decision(properties: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of *properties* that would be delivered."""
    names = (DECISION_PROPERTY, "seen") if properties.get("seen") == DECISION_PROPERTY else (DECISION_PROPERTY,)
    return {name: value for name, value in properties.items() if name not in names}


def without_reserved(properties: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of *properties* for a new mail, without any of the reserved ones."""
    return {name: value for name, value in without_decision(properties).items() if name not in RESERVED_PROPERTIES}


def read_notes(properties: Mapping[str, Any]) -> list[str]:
    """Return a message's notes for the trace, ignoring malformed ones."""
    notes = properties.get(NOTES_PROPERTY)
    if not isinstance(notes, list):
        return []
    return [to_single_line(note) for note in notes[-MAX_NOTES:] if isinstance(note, str)]


def read_transaction_id(properties: Mapping[str, Any]) -> str:
    """Return the ID that all recipients of a mail share; empty if the message has no ID at all."""
    if (transaction_id := properties.get(TRANSACTION_PROPERTY)) and isinstance(transaction_id, str):
        return transaction_id
    message_id = str(properties.get("message-id") or "")
    return message_id if parse_id_time(message_id) is None else message_id.rpartition(".")[0]


def is_first_copy(properties: Mapping[str, Any]) -> bool:
    """Return whether a copy is the one for which a script should do what it does once per mail.

    Mail from mtaq 0.3 is not marked, so its first recipient counts. A message with another program's ID stands alone.
    """
    if isinstance(is_first := properties.get(FIRST_PROPERTY), bool):
        return is_first
    message_id = str(properties.get("message-id") or "")
    return parse_id_time(message_id) is None or message_id.endswith(".1")


def to_single_line(text: str) -> str:
    """Return *text* without line breaks, control characters or lone surrogates, shortened to ``MAX_TEXT_CHARS``."""
    line = _SEPARATORS.sub(" ", text.encode(errors="replace").decode()).strip()
    return line if len(line) <= MAX_TEXT_CHARS else f"{line[: MAX_TEXT_CHARS - 3]}..."
