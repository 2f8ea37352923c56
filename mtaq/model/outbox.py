# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Decode outbox JSON, and encode it again as a retry or a result.

Decoding raises ``BadMessage``, whose text becomes the dead-letter reason.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any, Final, get_args

import orjson

from mtaq.model.codec import (
    CONTENT_PROPERTIES,
    STORED_PROPERTIES,
    content_property_names,
    decode_content,
    describe_json_type,
    encode_content,
    encode_mime,
    get_stored_header,
    is_fragment,
    is_stored,
    stored_properties,
)
from mtaq.model.coercion import coerce_address, coerce_properties
from mtaq.model.dkim_property import decode_dkim, without_keys
from mtaq.model.dsn import DsnRequest, parse_dsn
from mtaq.model.errors import BadMessage
from mtaq.model.message import Body, OutboxMessage, Security, Smarthost
from mtaq.model.script_decision import DECISION_PROPERTY, parse_decision
from mtaq.model.stored_key import StoredKey, is_mtaq_key, parse_key
from mtaq.model.times import parse_time

#: Maximum length of ``idempotency-key``, in characters.
MAX_IDEMPOTENCY_KEY_LENGTH: Final = 1000
#: Maximum length of a smarthost username or password, in characters.
MAX_CREDENTIAL_LENGTH: Final = 512
#: Replaces passwords in results.
_MASK: Final = "***"
_FRAGMENT_REASON: Final = (
    "mime: only a fragment; the message itself is in the message store, under `key`. Fix the script: edit "
    "`message.content` or `mime-header`, or fetch the content first. To recover the mail, copy `message` from "
    "`mtaq queue peek QUEUE --content --json`, remove `mime` and `mime-base64`, and run `mtaq inject FILE`"
)


def decode_outbox(body: bytes) -> OutboxMessage:
    """Parse an outbox message, coercing loosely typed values (see ``model.coercion``).

    Addresses are not validated here, because a bad address is a delivery failure rather than a dead letter.

    Raises:
        BadMessage: The body is not a JSON object, lacks a recipient or content, or has a malformed property.
    """
    return parse_outbox_properties(load_outbox_json(body))


def load_outbox_json(body: bytes) -> dict[str, Any]:
    """Return the JSON object in *body*; the first half of ``decode_outbox``."""
    try:
        properties = orjson.loads(body)
    except orjson.JSONDecodeError as error:
        properties = _parse_json_with_bom(body, error)
    if not isinstance(properties, dict):
        raise BadMessage(f"expected a JSON object, not {describe_json_type(properties)}")
    return properties


def parse_outbox_properties(properties: dict[str, Any]) -> OutboxMessage:
    """Parse a message's JSON object, which is modified and kept; the second half of ``decode_outbox``."""
    if properties.get("seen") == DECISION_PROPERTY:  # see OLDER_RELEASE_GUARD
        del properties["seen"]
    mime = properties.get("mime")
    mime_structure = mime if isinstance(mime, dict) else None
    key = None
    if isinstance(mime, str):
        content = encode_mime.call(mime)
    elif is_stored(properties):
        content, key = _parse_stored_content(properties)
    else:
        content = b"" if mime_structure is not None else decode_content(properties)
    if key is None and mime_structure is None and is_mtaq_key(properties.get("key")) and is_fragment(content):
        raise BadMessage(_FRAGMENT_REASON)
    for name in CONTENT_PROPERTIES if key is None else content_property_names(properties):
        properties.pop(name, None)
    return _parse_message(properties, content, mime_structure, key)


def _parse_stored_content(properties: Mapping[str, Any]) -> tuple[bytes, StoredKey]:
    """Return the inline headers and the message store key.

    If there are no inline headers, the stored object holds the whole message.
    """
    text, header = properties["key"], get_stored_header(properties)
    try:
        key = parse_key(text if isinstance(text, str) else "")
    except ValueError as error:
        raise BadMessage(f"key: {error}") from error
    return (b"", key._replace(header_bytes=0)) if header is None else (header, key)


def _parse_json_with_bom(body: bytes, error: orjson.JSONDecodeError) -> Any:
    """Parse JSON with a byte order mark or in UTF-16, as some Windows tools write it."""
    try:
        return orjson.loads(body.decode(json.detect_encoding(body)))
    except ValueError:
        raise BadMessage(f"not JSON: {error}") from error


#: Properties that rules cannot change: identity, content, history, and private keys, which would reach the journal.
_IMMUTABLE_PROPERTIES: Final = frozenset(
    {
        *CONTENT_PROPERTIES,
        *STORED_PROPERTIES,
        "data",
        "inlinecss",
        "message-id",
        "copy-id",
        "parent-copy-id",
        "envelope",
        "recipient",
        "results",
        "seen",
        "dkim",
        DECISION_PROPERTY,
    }
)


def apply_outbox_changes(
    message: OutboxMessage,
    changes: Mapping[str, Any],
    *,
    envelope: str | None = None,
    recipient: str | None = None,
) -> OutboxMessage:
    """Return a copy of the message with updated properties and, if given, a new sender or recipient.

    A ``None`` value in *changes* removes that property.

    Raises:
        BadMessage: A resulting property is malformed.
    """
    properties = dict(message.properties)
    for name, value in changes.items():
        if value is None and name not in _IMMUTABLE_PROPERTIES:
            properties.pop(name, None)
        elif name not in _IMMUTABLE_PROPERTIES:
            properties[name] = value
    if envelope is not None:
        properties["envelope"] = envelope
    if recipient is not None:
        properties["recipient"] = recipient
    changed_message = _parse_message(properties, message.content, message.template, message.key)
    return changed_message if message.stored is None else replace(changed_message, stored=message.stored)


_set_frozen_field: Final = object.__setattr__
_Template = bytes | Mapping[str, Any] | None


def _parse_message(
    properties: dict[str, Any], content: bytes, template: _Template, key: StoredKey | None
) -> OutboxMessage:
    """Parse an outbox message. Values are coerced only if strict parsing fails, because coercion is slower."""
    try:
        return _parse_canonical_message(properties, content, template, key)
    except BadMessage:
        return _parse_canonical_message(coerce_properties(properties), content, template, key)


def _parse_canonical_message(
    properties: dict[str, Any], content: bytes, template: _Template, key: StoredKey | None
) -> OutboxMessage:
    for name in ("envelope", "recipient"):
        text = properties.get(name)
        if text is None:
            properties[name] = ""
        elif isinstance(text, str) and (text[:1] <= " " or text[-1:] in "> \t\r\n"):  # not a bare address
            properties[name] = coerce_address(text)
    if properties["recipient"] == "":
        raise BadMessage("no recipient")
    fields: dict[str, Any] = {}
    for name, value in properties.items():
        if value is None or name not in _PROPERTY_SPECS:
            continue
        field, expected_type, parse = _PROPERTY_SPECS[name]
        if not isinstance(value, expected_type):
            raise BadMessage(f"{name}: expected {_TYPE_NAMES[expected_type]}, not {describe_json_type(value)}")
        fields[field] = value if parse is None else parse(name, value)
    if "nextattempt" in properties or "delayed" in properties:
        fields["due_at"] = _parse_due_time(properties)
    if template is None and ("data" in fields or fields.get("inline_css")):
        template = content
    # In the compiled build, ``**fields`` would look up each of the constructor's many arguments by name.
    message = OutboxMessage(
        properties=properties, envelope="", recipient="", content=content, template=template, key=key
    )
    for field, value in fields.items():
        _set_frozen_field(message, field, value)
    return message


def encode_outbox(message: OutboxMessage, changes: Mapping[str, Any]) -> bytes:
    """Encode *message* for republishing to the outbox, with *changes* applied."""
    return orjson.dumps(build_outbox_properties(message, changes))


def build_outbox_properties(message: OutboxMessage, changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON object that ``encode_outbox`` encodes."""
    return {**message.properties, **changes, **_get_original_content_properties(message)}


def _get_original_content_properties(message: OutboxMessage) -> dict[str, Any]:
    """Return the content properties, keeping templates unrendered so that values are never expanded twice."""
    template, key = message.template, message.key
    if isinstance(template, Mapping):
        return {"mime": template}
    if key is not None:
        # Inline the headers only if the key records where the body starts.
        return stored_properties(message.content, str(key)) if key.checksum and message.content else {"key": str(key)}
    name, text = encode_content(message.content if template is None else template)
    return {name: text}


def encode_result(
    message: OutboxMessage, results: Sequence[Mapping[str, Any]], extracted: Mapping[str, Any] | None
) -> bytes:
    """Encode a delivery result, which is the original message JSON plus ``results[]``.

    The content is omitted unless the ``keepmime`` property is set.
    """
    properties = {**message.properties, "results": list(results)}
    if message.smarthost is not None and message.smarthost.password is not None:
        properties["smarthost"] = {**properties["smarthost"], "password": _MASK}
    if message.dkim:
        properties["dkim"] = without_keys(properties["dkim"])
    if extracted is not None:
        properties["extracted"] = extracted
    if message.keep_content:
        properties |= _get_original_content_properties(message)
    return orjson.dumps(properties)


def _parse_count(name: str, value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise BadMessage(f"{name}: expected a non-negative whole number")
    return value


def _make_choice_parser(choices: tuple[str, ...]) -> Callable[[str, object], object]:
    def read(name: str, value: object) -> object:
        if value not in choices:
            raise BadMessage(f"{name}: expected one of {', '.join(choices)}")
        return value

    return read


_parse_security: Final = _make_choice_parser(get_args(Security))


def _parse_timestamp(name: str, value: Any) -> datetime:
    try:
        if len(value) > 8 and value.isdecimal():  # a Unix timestamp could be misread as a compact date
            raise ValueError(value)
        return parse_time(value)
    except (ValueError, TypeError, AttributeError) as error:
        raise BadMessage(f"{name}: expected a time as YYYY-MM-DD HH:MM:SS") from error


def _parse_due_time(properties: Mapping[str, Any]) -> datetime | None:
    """Return when the message is due. The retry time in ``nextattempt.time`` overrides the sender's ``delayed``."""
    next_attempt, delayed = properties.get("nextattempt"), properties.get("delayed")
    if next_attempt is not None and not isinstance(next_attempt, dict):
        raise BadMessage(f"nextattempt: expected {_TYPE_NAMES[dict]}, not {describe_json_type(next_attempt)}")
    if next_attempt is not None and "time" in next_attempt:
        due_time = next_attempt["time"]
        return None if due_time is None else _parse_timestamp("nextattempt.time", due_time)
    return None if delayed is None else _parse_timestamp("delayed", delayed)


def _parse_retries(name: str, values: list[Any]) -> tuple[int, ...]:
    if not values or any(isinstance(value, bool) or not isinstance(value, int) or value < 0 for value in values):
        raise BadMessage(f"{name}: expected an array of delays in seconds")
    return tuple(values)


def _parse_strings(name: str, values: list[Any]) -> tuple[str, ...]:
    for value in values:
        if not isinstance(value, str):
            raise BadMessage(f"{name}: expected an array of strings")
    return tuple(values)


def _parse_local_ip(_: str, connection: Mapping[str, Any]) -> str | None:
    ip = connection.get("local-ip")
    return ip if isinstance(ip, str) else None


def _parse_header_edits(_: str, edits: Mapping[str, Any]) -> Mapping[str, Any]:
    """Check the types in the ``headers`` property. ``mtaq.protocols.mime.edit`` validates the rest."""
    for operation, headers in edits.items():
        if operation == "remove" or headers is None:
            continue
        if not isinstance(headers, dict):
            raise BadMessage(f"headers.{operation}: expected an object that maps header names to values")
        for name, value in headers.items():
            if not isinstance(value, str) and (operation in ("replace", "update") or not _is_string_list(value)):
                raise BadMessage(f"headers.{operation}.{name}: expected a string")
    return edits


def _is_string_list(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(item, str) for item in value)


def _parse_smarthost(_: str, smarthost: Mapping[str, Any]) -> Smarthost:
    hostname, port, security = smarthost.get("hostname"), smarthost.get("port", 25), smarthost.get("security")
    if not isinstance(hostname, str) or not _is_valid_host(hostname):
        raise BadMessage("smarthost.hostname: expected a hostname or IP address")
    if isinstance(port, bool) or not isinstance(port, int) or not 0 < port < 65536:
        raise BadMessage("smarthost.port: expected a number from 1 to 65535")
    username, password = _parse_credential(smarthost, "username"), _parse_credential(smarthost, "password")
    if (username is None) != (password is None):
        raise BadMessage("smarthost: username and password must be set together")
    if security is not None:
        _parse_security("smarthost.security", security)
    return Smarthost(
        hostname=hostname.lower().rstrip("."), port=port, username=username, password=password, security=security
    )


def _parse_credential(smarthost: Mapping[str, Any], name: str) -> str | None:
    value = smarthost.get(name)
    if value is None:
        return None
    # Reject NUL (RFC 4616 §2) and anything that could inject a log line.
    if not isinstance(value, str) or not value.isprintable() or not 0 < len(value) <= MAX_CREDENTIAL_LENGTH:
        raise BadMessage(f"smarthost.{name}: expected a string without control characters")
    return value


_is_valid_host: Final = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_.:-]{0,253}[A-Za-z0-9_.])?").fullmatch


def _parse_dsn_property(_: str, parameters: Mapping[str, Any]) -> DsnRequest:
    try:
        return parse_dsn(parameters)
    except ValueError as error:
        raise BadMessage(f"dsn.{error}") from error


def _parse_idempotency_key(name: str, key: str) -> str:
    if not 0 < len(key) <= MAX_IDEMPOTENCY_KEY_LENGTH:
        raise BadMessage(f"{name}: expected 1 to {MAX_IDEMPOTENCY_KEY_LENGTH} characters")
    return key


def _parse_queue_overrides(_: str, overrides: Mapping[str, Any]) -> dict[str, str | None]:
    queues: dict[str, str | None] = {}
    for name in ("results", "success", "failure", "retry", "dsn"):
        if name not in overrides:
            continue
        value = overrides[name]
        if value is not None and (not isinstance(value, str) or not value or value.startswith("amq.")):
            raise BadMessage(f"queues.{name}: expected a queue name or null")
        queues[name] = value
    return queues


_TYPE_NAMES: Final[Mapping[type, str]] = {str: "a string", dict: "an object", list: "an array", bool: "true or false"}

_PROPERTY_SPECS: Final[dict[str, tuple[str, type, Callable[[str, Any], Any] | None]]] = {
    "message-id": ("message_id", str, None),
    "copy-id": ("copy_id", object, lambda _, id: str(id)),
    "envelope": ("envelope", str, None),
    "recipient": ("recipient", str, None),
    "results": ("attempts", list, lambda _, results: len(results)),
    "seen": ("seen_at", object, _parse_timestamp),
    "maxdelivertime": ("expires_at", object, _parse_timestamp),
    "maxattempts": ("max_attempts", object, _parse_count),
    "retries": ("retries_s", list, _parse_retries),
    "ips": ("ips", list, _parse_strings),
    "pool": ("pool", str, lambda _, name: name or None),
    "route": ("route", object, lambda _, name: name if name and isinstance(name, str) else None),
    "tags": ("tags", list, _parse_strings),
    "connection": ("local_ip", dict, _parse_local_ip),
    "body": ("body", object, _make_choice_parser(get_args(Body))),
    "smtputf8": ("smtputf8", bool, None),
    "requiretls": ("requiretls", bool, None),
    "security": ("security", object, _parse_security),
    "smarthost": ("smarthost", dict, _parse_smarthost),
    "priority": ("priority", object, _parse_count),
    "keepmime": ("keep_content", bool, None),
    "queues": ("queues", dict, _parse_queue_overrides),
    "headers": ("header_edits", dict, _parse_header_edits),
    "dkim": ("dkim", object, lambda _, parameters: decode_dkim(parameters)),
    "dsn": ("dsn", dict, _parse_dsn_property),
    "idempotency-key": ("idempotency_key", str, _parse_idempotency_key),
    "idempotency-scope": ("idempotency_scope", str, None),
    "data": ("data", dict, None),
    "inlinecss": ("inline_css", bool, None),
    DECISION_PROPERTY: ("decision", object, lambda _, value: parse_decision(value)),
}
"""Maps each JSON property to its ``OutboxMessage`` field, required type and parser."""
