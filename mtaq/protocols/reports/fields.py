"""Parse the field groups in machine-readable report parts (RFC 3464 §2.1, RFC 8098 §3.1, RFC 5965 §3.1).

Parsing never fails. Callers strip comments and type prefixes where a field allows them.
"""

from __future__ import annotations

import re

from mtaq.protocols.mime.headers import iter_fields
from mtaq.protocols.mime.words import decode_header_bytes
from mtaq.protocols.reports.report import MAX_VALUE_CHARS

FieldGroup = dict[str, list[str]]
"""Maps lowercase field names to their unfolded values, in order."""

#: One per-message group and up to 1,000 per-recipient groups.
MAX_GROUPS = 1_001
MAX_GROUPS_BYTES = 2**20

_GROUP_SEPARATOR = re.compile(rb"\n[ \t]*(?:\r?\n[ \t]*)*\r?\n")
_UNICODE_ESCAPE = re.compile(r"\\x\{([0-9A-Fa-f]{2,6})\}")
_TYPED_VALUE = re.compile(r"\s*([A-Za-z0-9.-]{1,40})\s*;\s*(.*)", re.DOTALL)
_WHITESPACE_RUN = re.compile(r"[ \t]{2,}|\t")
_COMMENT = re.compile(r"\([^()]*\)")


def parse_groups(data: bytes) -> list[FieldGroup]:
    """Parse groups separated by blank lines, up to the size and count limits."""
    raw_groups = _GROUP_SEPARATOR.split(data[:MAX_GROUPS_BYTES].lstrip(b"\r\n \t"), MAX_GROUPS)
    parsed_groups = (parse_group(text) for text in raw_groups[:MAX_GROUPS])
    return [
        {name: list(map(_collapse_whitespace, values)) for name, values in group.items()}
        for group in parsed_groups
        if group
    ]


def _collapse_whitespace(value: str) -> str:
    """Collapse the whitespace left by unfolding."""
    return _WHITESPACE_RUN.sub(" ", value)


def parse_group(data: bytes) -> FieldGroup:
    """Parse one block of fields, such as a header section or a DSN's per-recipient fields."""
    group: FieldGroup = {}
    for field in iter_fields(data):
        value = decode_header_bytes(field.value)[:MAX_VALUE_CHARS].strip()
        if value:
            group.setdefault(field.name.decode("ascii").lower(), []).append(value)
    return group


def get_first_value(group: FieldGroup, name: str) -> str | None:
    """Return the first value of a field, or ``None``."""
    values = group.get(name)
    return values[0] if values else None


def parse_keyword(value: str | None) -> str | None:
    """Return a keyword value in lowercase, without comments."""
    return (_COMMENT.sub("", value).strip().lower() or None) if value else None


def strip_type(value: str | None) -> str | None:
    """Remove the type prefix, such as ``rfc822;``, from a field value (RFC 3464 §2.1.2)."""
    if value is None:
        return None
    match = _TYPED_VALUE.fullmatch(value)
    return (match[2] if match else value).strip() or None


def parse_typed_address(value: str | None) -> str | None:
    """Extract the address from ``type; address``, removing brackets and decoding escapes (RFC 6533 §3)."""
    if value is None:
        return None
    match = _TYPED_VALUE.fullmatch(value)
    address_type, address = (match[1].lower(), match[2]) if match else ("", value)
    if address_type == "utf-8":
        address = _UNICODE_ESCAPE.sub(_decode_escape, address)
    return address.strip().removeprefix("<").removesuffix(">").strip() or None


def _decode_escape(match: re.Match[str]) -> str:
    code_point = int(match[1], 16)
    return chr(code_point) if code_point < 0xD800 or 0xE000 <= code_point < 0x110000 else match[0]
