"""Decode TXT records, and format them for a zone file."""

from __future__ import annotations

from mtaq.model.dns import DnsAnswer

#: The longest string in a TXT record (RFC 1035 §3.3.14).
_MAX_STRING_BYTES = 255


def decode_txt(answer: DnsAnswer) -> list[str]:
    """Return the text of each record, with its strings joined."""
    return [b"".join(strings).decode("utf-8", "replace") for strings in answer.records]


def format_txt(name: str, text: str) -> str:
    """Format a TXT record in zone file syntax (RFC 1035 §5.1)."""
    parts = [text[start : start + _MAX_STRING_BYTES] for start in range(0, len(text), _MAX_STRING_BYTES)]
    strings = " ".join('"' + part.replace("\\", "\\\\").replace('"', '\\"') + '"' for part in parts)
    return f"{name}. TXT {strings}"
