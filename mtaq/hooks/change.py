"""Validate a hook's changes to a message.

Anything may change except the properties recorded by the SMTP server, which are restored. A change that later stages
could not parse raises ``HookFailure``, which defers the mail. Otherwise the message would be accepted and then
dead-lettered.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import orjson

from mtaq.hooks.code import HookFailure
from mtaq.model.codec import (
    CONTENT_PROPERTIES,
    HEADER_PROPERTIES,
    content_property_names,
    decode_content,
    encode_content,
    get_stored_header,
    stored_properties,
)
from mtaq.model.decision import READ_ONLY_PROPERTIES
from mtaq.model.errors import BadMessage
from mtaq.model.outbox import decode_outbox
from mtaq.protocols.mime.headers import body_start
from mtaq.protocols.smtp.data import normalize_line_endings
from mtaq.protocols.smtp.grammar import parse_mailbox

#: The recipient limit, unless the original message had more.
MAX_RECIPIENTS = 1000

#: Always restored to their original state: connection metadata, and properties written by later stages.
_READ_ONLY_NAMES = (*READ_ONLY_PROPERTIES, "hook", "recipient", "refused", "report", "results")


def apply_changes(original_message: Mapping[str, Any], changes: Any) -> dict[str, Any]:
    """Return *original_message* with *changes* applied; ``null`` removes a property.

    Raises:
        HookFailure: *changes* is not an object.
    """
    if not isinstance(changes, dict):
        raise HookFailure("the 'changes' property is not an object")
    return {
        name: value
        for name, value in {**original_message, **changes}.items()
        if value is not None or name not in changes
    }


def validate_message(changed_message: Any, original_message: Mapping[str, Any]) -> dict[str, Any] | None:
    """Validate and normalize a modified message; return ``None`` if nothing changed.

    Args:
        changed_message: The complete JSON from the hook. If it has no content, the original content is kept.
        original_message: The JSON passed to the hook.

    Raises:
        HookFailure: The modified message is invalid.
    """
    if changed_message == original_message:
        return None
    if not isinstance(changed_message, dict) or not all(isinstance(name, str) for name in changed_message):
        raise HookFailure("the changed message is not an object")
    excluded_names = (*_READ_ONLY_NAMES, *content_property_names(original_message))
    properties = {name: value for name, value in changed_message.items() if name not in excluded_names}
    properties |= {name: original_message[name] for name in _READ_ONLY_NAMES if name in original_message}
    properties = _json_round_trip(properties)
    smtputf8 = original_message.get("smtputf8") is True
    properties["envelope"] = _validate_sender(properties.get("envelope"), original_message, smtputf8)
    properties["recipients"] = _validate_recipients(properties.get("recipients"), original_message, smtputf8)
    properties = _normalize_properties(properties)
    result = properties | _select_content_properties(changed_message, original_message)
    return None if result == original_message else result


def _json_round_trip(properties: dict[str, Any]) -> dict[str, Any]:
    """Round-trip through JSON, since a Python hook may have added arbitrary objects."""
    try:
        result: dict[str, Any] = orjson.loads(orjson.dumps(properties))
    except (TypeError, ValueError, RecursionError) as error:
        raise HookFailure(f"the changed message is not JSON-serializable: {error}") from error
    return result


def _validate_sender(text: Any, original_message: Mapping[str, Any], smtputf8: bool) -> str:
    if text in ("", original_message["envelope"]):
        return str(text)
    return _validate_address(text, "envelope", smtputf8)


def _validate_recipients(recipients_value: Any, original_message: Mapping[str, Any], smtputf8: bool) -> list[str]:
    original_recipients = original_message["recipients"]
    if not isinstance(recipients_value, list) or not 1 <= len(recipients_value) <= max(
        MAX_RECIPIENTS, len(original_recipients)
    ):
        raise HookFailure("'recipients' must be a non-empty array of addresses and must not exceed the recipient limit")
    unchanged_recipients = set(original_recipients)
    validated_properties = (
        text
        if isinstance(text, str) and text in unchanged_recipients
        else _validate_address(text, "recipients", smtputf8)
        for text in recipients_value
    )
    return list(dict.fromkeys(validated_properties))


def _validate_address(text: Any, name: str, smtputf8: bool) -> str:
    """Validate an address. U-label domains are allowed without SMTPUTF8, since the JSON stores them that way."""
    if not isinstance(text, str):
        raise HookFailure(f"{name}: each address must be a string")
    try:
        address = parse_mailbox(text, strict=False, smtputf8=True)
    except ValueError as error:
        raise HookFailure(f"{name}: {error}") from error
    if not smtputf8 and not address.local_part.isascii():
        raise HookFailure(f"{name}: a non-ASCII local part is allowed only in an SMTPUTF8 message")
    return str(address)


def _normalize_properties(properties: Mapping[str, Any]) -> dict[str, Any]:
    """Normalize *properties* with the outbox parser, so that errors surface before the client gets a 250."""
    try:
        message = decode_outbox(orjson.dumps({**properties, "recipient": properties["recipients"][0], "mime": ""}))
    except BadMessage as error:
        raise HookFailure(f"the changed message is invalid: {error}") from error
    return {name: value for name, value in message.properties.items() if name != "recipient"}


def _select_content_properties(
    changed_message: Mapping[str, Any], original_message: Mapping[str, Any]
) -> dict[str, str]:
    """Return the content properties that the hook modified, or the original ones if it modified none."""
    content_properties = {
        name: changed_message[name]
        for name in content_property_names(original_message)
        if changed_message.get(name) is not None
    }
    new_properties = {
        name: value for name, value in content_properties.items() if value is not original_message.get(name)
    }
    new_properties = {name: value for name, value in new_properties.items() if value != original_message.get(name)}
    if not new_properties:
        return {
            name: original_message[name]
            for name in content_property_names(original_message)
            if name in original_message
        }
    if set(new_properties) <= set(HEADER_PROPERTIES):
        return _build_stored_content_properties(new_properties, original_message["key"])
    if not set(new_properties) <= set(CONTENT_PROPERTIES):
        raise HookFailure("the 'key' property is read-only; set 'mime' to replace the content")
    if len(new_properties) > 1:
        raise HookFailure("both 'mime' and 'mime-base64' were changed; set only one of them")
    try:
        content = decode_content(new_properties)
    except (BadMessage, UnicodeEncodeError) as error:
        raise HookFailure(f"the new content cannot be used: {error}") from error
    if original_message.get("body") != "binarymime":
        content = normalize_line_endings(content)
    name, text = encode_content(content)
    return {name: text}


def _build_stored_content_properties(new_properties: Mapping[str, Any], key: str) -> dict[str, str]:
    """Return the content properties for a message in the message store whose headers the hook replaced."""
    try:
        header = normalize_line_endings(get_stored_header(new_properties) or b"")
    except (BadMessage, UnicodeEncodeError) as error:
        raise HookFailure(f"the new header section cannot be used: {error}") from error
    if body_start(header) != len(header) or not header.endswith(b"\r\n\r\n"):
        raise HookFailure("the new header section must end with an empty line and contain no other empty lines")
    return stored_properties(header, key)
