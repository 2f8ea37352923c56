"""Describe a queued message's JSON with the fields of history events."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mtaq.model.codec import get_inline_content, get_stored_header, is_stored
from mtaq.model.errors import BadMessage
from mtaq.protocols.mime.extract import extract_shared_fields
from mtaq.storage.history.writer import MAX_SUBJECT_CHARS, clean_header_id
from mtaq.telemetry.events import Record

_MAX_HEADER_BYTES = 256 * 1024


def describe_envelope(properties: Mapping[str, Any]) -> Record:
    """Return the history fields that identify a message, given its untrusted JSON."""
    message_id, sender, recipient, tags = map(properties.get, ("message-id", "envelope", "recipient", "tags"))
    return {
        "message_id": message_id if isinstance(message_id, str) and message_id else None,
        "reverse_path": sender if isinstance(sender, str) else "",
        "forward_path": recipient if isinstance(recipient, str) else "",
        "tags": (",".join(map(str, tags)) or None) if isinstance(tags, list) else None,
    }


def describe_content(properties: Mapping[str, Any]) -> Record:
    """Return a message's subject and ``Message-ID`` as history fields. Unrendered templates are left out."""
    mime = properties.get("mime")
    headers = mime if isinstance(mime, dict) else extract_shared_fields(read_header_section(properties), "")
    values = {"subject": headers.get("subject"), "header_id": clean_header_id(headers.get("message-id"))}
    is_template = properties.get("data") is not None or headers.get("data") is not None
    return {
        name: value[:MAX_SUBJECT_CHARS]
        for name, value in values.items()
        if value and isinstance(value, str) and not (is_template and "{" in value)
    }


def may_edit_subject(properties: Mapping[str, Any]) -> bool:
    """Return whether a message's ``headers`` edits may change its subject before it is sent."""
    return "subject" in str(properties.get("headers")).lower()


def read_header_section(properties: Mapping[str, Any]) -> bytes:
    """Return the first bytes of a message, which hold its headers; empty if the JSON has no headers."""
    try:
        content = get_stored_header(properties) if is_stored(properties) else get_inline_content(properties)
    except BadMessage:
        return b""
    return (content or b"")[:_MAX_HEADER_BYTES]
