"""Parse the tag lists of signatures and key records: ``a=rsa-sha256; d=example.com`` (RFC 6376 §3.2, RFC 8616 §5).

This is a single-pass syntax check; ``dkim_signature`` and ``dkim_key`` interpret the tags. Malformed input always
raises ``TagError``, because verifiers that guess differently would see different signatures.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Mapping

import idna

#: Longer lists are rejected; a signature with a 4096-bit key and a hundred header names has 3,000 bytes.
MAX_TAG_LIST_BYTES = 16_384
#: The maximum length of a domain name (RFC 1035 §2.3.4).
_MAX_NAME_LENGTH = 253

_FWS = " \t\r\n"
_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_]*+")
# Control characters and DEL are invalid; RFC 8616 §5 allows non-ASCII characters.
_VALUE = re.compile(r"[\t\r\n -:<-~\xa0-\U0010ffff]*+")
_WHITESPACE = re.compile(r"[ \t\r\n]+")
_QUOTED_OCTET = re.compile(rb"=([0-9A-F]{2})")
_LABEL = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?")
_B_TAG = re.compile(rb"[ \t\r\n]*b[ \t\r\n]*")


class TagError(ValueError):
    """A tag list or value is malformed. The error text is safe to show to anyone."""


def parse_tags(data: bytes) -> dict[str, str]:
    """Return the tags in order, stripping whitespace around names and values but not inside values.

    Raises:
        TagError: The list is too long, not UTF-8, malformed, or has a duplicate tag.
    """
    if len(data) > MAX_TAG_LIST_BYTES:
        raise TagError(f"the tag list exceeds {MAX_TAG_LIST_BYTES} bytes")
    try:
        parts = data.decode("utf-8").split(";")
    except UnicodeDecodeError as error:
        raise TagError("invalid UTF-8") from error
    if len(parts) > 1 and not parts[-1].strip(_FWS):
        parts.pop()  # the list may end with a semicolon
    tags: dict[str, str] = {}
    for part in parts:
        name, equals, value = part.partition("=")
        name, value = name.strip(_FWS), value.strip(_FWS)
        if not equals or not _NAME.fullmatch(name) or not _VALUE.fullmatch(value):
            raise TagError("invalid tag list")
        if name in tags:
            raise TagError("duplicate tag")
        tags[name] = value
    return tags


def clear_b_tag(value: bytes) -> bytes:
    """Return the tag list with only ``b=`` emptied, which is the form that gets signed (RFC 6376 §3.7)."""
    parts = value.split(b";")
    for index, part in enumerate(parts):
        name, equals, _ = part.partition(b"=")
        if equals and _B_TAG.fullmatch(name):
            parts[index] = name + equals
    return b";".join(parts)


def get_required_tag(tags: Mapping[str, str], name: str) -> str:
    """Return the value of a required tag.

    Raises:
        TagError: The tag is missing or empty.
    """
    value = tags.get(name, "")
    if not value:
        raise TagError(f"no {name}=")
    return value


def parse_base64_tag(tags: Mapping[str, str], name: str) -> bytes:
    """Decode a base64 tag, ignoring whitespace.

    Raises:
        TagError: The tag is missing or not base64.
    """
    try:
        return base64.b64decode(_WHITESPACE.sub("", get_required_tag(tags, name)), validate=True)
    except (binascii.Error, ValueError) as error:
        raise TagError(f"{name}= is not valid base64") from error


def parse_number_tag(tags: Mapping[str, str], name: str, max_digits: int) -> int | None:
    """Parse a decimal tag; return ``None`` if it is absent.

    Raises:
        TagError: The value is not a number of at most *max_digits* digits.
    """
    value = tags.get(name)
    if value is None:
        return None
    if not (value.isascii() and value.isdigit() and len(value) <= max_digits):
        raise TagError(f"{name}= is not a number")
    return int(value)


def parse_list_tag(tags: Mapping[str, str], name: str) -> tuple[str, ...]:
    """Split a colon-separated tag, stripping whitespace and omitting empty items."""
    parts = (part.strip(_FWS) for part in tags.get(name, "").split(":"))
    return tuple(part for part in parts if part)


def parse_name_tag(tags: Mapping[str, str], name: str, min_labels: int) -> str:
    """Return a domain or selector tag as lowercase A-labels (RFC 8616 §5).

    Raises:
        TagError: The tag is missing or not a valid name.
    """
    return normalize_domain(get_required_tag(tags, name), f"{name}=", min_labels)


def normalize_domain(text: str, description: str, min_labels: int) -> str:
    """Convert *text* to lowercase A-labels. Underscores are allowed, since many selectors contain them.

    Raises:
        TagError: The name is invalid or has fewer than *min_labels* labels; *description* names it in the error.
    """
    if not text.isascii():
        text = _to_a_labels(text, description)
    labels = text.lower().split(".") if len(text) <= _MAX_NAME_LENGTH else []
    if len(labels) < min_labels or not all(_LABEL.fullmatch(label) for label in labels):
        raise TagError(f"{description} is not a domain name")
    return ".".join(labels)


def _to_a_labels(text: str, description: str) -> str:
    try:
        return idna.encode(text[: _MAX_NAME_LENGTH + 1], uts46=True, std3_rules=True).decode("ascii")
    except UnicodeError as error:  # idna.IDNAError is one
        raise TagError(f"{description} is not a domain name") from error


def decode_dkim_quoted_printable(value: str) -> str:
    """Decode dkim-quoted-printable (RFC 6376 §2.11), ignoring whitespace.

    Raises:
        TagError: The encoding is invalid, or the text contains control characters.
    """
    data = _WHITESPACE.sub("", value).encode("utf-8")
    if data.count(b"=") != len(_QUOTED_OCTET.findall(data)):
        raise TagError("invalid quoted-printable encoding")
    try:
        text = _QUOTED_OCTET.sub(lambda match: bytes.fromhex(match[1].decode("ascii")), data).decode("utf-8")
    except UnicodeDecodeError as error:
        raise TagError("invalid UTF-8") from error
    if not text.isprintable():
        raise TagError("a tag value contains control characters")
    return text
