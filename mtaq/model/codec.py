"""Encode and decode the JSON properties that carry message content."""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Mapping, MutableMapping
from typing import Any, Final, Literal

from mtaq.model.errors import BadMessage
from mtaq.model.last_call import LastCall

#: Properties that carry content; a message has exactly one of them, or ``key``.
CONTENT_PROPERTIES: Final = ("mime", "mime-base64")
#: The headers of a message whose content is stored under ``key``, as text or base64.
HEADER_PROPERTIES: Final = ("mime-header", "mime-header-base64")
#: These refer to the message store only if there is no inline content; otherwise they are custom properties.
STORED_PROPERTIES: Final = ("key", *HEADER_PROPERTIES)

_find_blank_line: Final = re.compile(rb"(?:\A|\n)\r?\n").search
_find_standard_headers: Final = re.compile(
    rb"(?im)^(?:from|to|subject|date|message-id|mime-version|content-type)[ \t]*:"
).findall
#: A line that starts with a missing value, as JavaScript, Java or Python prints it.
_find_missing_value: Final = re.compile(rb"(?m)^(?:undefined(?![ a-z:])|(?:null|None)\r?$)").search

#: Encodes the ``mime`` property as UTF-8. The copies for all recipients get the same object. A lone surrogate, which
#: cannot be published, does not raise.
encode_mime: Final[LastCall[str, bytes]] = LastCall(lambda text: text.encode("utf-8", "replace"))


def is_stored(properties: Mapping[str, Any]) -> bool:
    """Return whether the content is in the message store rather than inline."""
    return (
        properties.get("key") is not None and properties.get("mime") is None and properties.get("mime-base64") is None
    )


def is_fragment(content: bytes) -> bool:
    """Return whether *content* is plainly not a message, but text that a script added to a missing ``mime``."""
    blank_line = _find_blank_line(content)
    header_end, body_start = (len(content), len(content)) if blank_line is None else blank_line.span()
    first_line_end = content.find(b"\n", body_start)
    if _find_missing_value(content, 0, len(content) if first_line_end < 0 else first_line_end):
        return True
    # A message may end after its headers, but one header alone was prepended to nothing.
    return len(_find_standard_headers(content, 0, header_end)) < (2 if blank_line is None else 1)


def content_property_names(properties: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names of the properties that hold or reference this message's content."""
    return (*CONTENT_PROPERTIES, *STORED_PROPERTIES) if is_stored(properties) else CONTENT_PROPERTIES


def encode_content(content: bytes) -> tuple[Literal["mime", "mime-base64"], str]:
    """Return the property name and value for *content*: text if it is valid UTF-8, otherwise base64."""
    try:
        return "mime", content.decode()
    except UnicodeDecodeError:
        return "mime-base64", base64.b64encode(content).decode("ascii")


def stored_properties(header: bytes, key: str) -> dict[str, str]:
    """Return the JSON properties that hold a stored message's inline headers and its message store key."""
    name, text = encode_content(header)
    return {name.replace("mime", "mime-header", 1): text, "key": key}


def get_stored_header(properties: Mapping[str, Any]) -> bytes | None:
    """Return the inline headers of a stored message, or ``None`` if there are none.

    Raises:
        BadMessage: The property is malformed.
    """
    text, base64_content = properties.get("mime-header"), properties.get("mime-header-base64")
    return (
        None
        if text is None and base64_content is None
        else decode_content({"mime": text, "mime-base64": base64_content})
    )


def get_inline_content(properties: Mapping[str, Any]) -> bytes:
    """Return the inline content: the whole message or, if it is stored, at most its headers.

    Raises:
        BadMessage: The content is missing or malformed.
    """
    return (get_stored_header(properties) or b"") if is_stored(properties) else decode_content(properties)


def set_inline_content(properties: MutableMapping[str, Any], content: bytes) -> None:
    """Replace the content returned by ``get_inline_content``."""
    storage_properties = stored_properties(content, properties["key"]) if is_stored(properties) else None
    updates = storage_properties or dict([encode_content(content)])
    for name in content_property_names(properties):
        properties.pop(name, None)
    properties.update(updates)


def decode_content(properties: Mapping[str, Any]) -> bytes:
    """Decode the content from *properties*.

    Raises:
        BadMessage: The content is missing or malformed.
    """
    text = properties.get("mime")
    if text is not None:
        if isinstance(text, dict):
            raise BadMessage(
                "mime: this is a template, which is rendered only at delivery; preview it with `mtaq render FILE`"
            )
        if not isinstance(text, str):
            raise BadMessage(f"mime: expected a string, not {describe_json_type(text)}")
        return text.encode()
    base64_content = properties.get("mime-base64")
    if base64_content is None:
        raise BadMessage("no content: set the 'mime' or 'mime-base64' property")
    if not isinstance(base64_content, str):
        raise BadMessage(f"mime-base64: expected a string, not {describe_json_type(base64_content)}")
    try:
        return base64.b64decode(base64_content, validate=True)
    except (binascii.Error, ValueError):
        pass
    try:
        return base64.b64decode("".join(base64_content.split()), validate=True)  # allow line breaks (RFC 2045 §6.8)
    except (binascii.Error, ValueError) as error:
        raise BadMessage(f"mime-base64: {error}") from error


def describe_json_type(value: object) -> str:
    """Name the JSON type of *value* for an error message, such as ``an array``."""
    names = {dict: "an object", list: "an array", str: "a string", bool: "a boolean", type(None): "null"}
    return names.get(type(value), "a number")
