"""Decode text files in the encodings that editors and spreadsheets save."""

from __future__ import annotations

import codecs
import re

_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"), (codecs.BOM_UTF32_LE, "utf-32"), (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"), (codecs.BOM_UTF16_BE, "utf-16"),
)  # fmt: skip
FALLBACK_ENCODING = "cp1252"


def encoding_of(head: bytes) -> str | None:
    """Detect the encoding from a byte order mark or a UTF-16 byte pattern; otherwise return ``None``."""
    for bom, name in _BYTE_ORDER_MARKS:
        if head.startswith(bom):
            return name
    if re.match(rb"[^\0]\0[^\0]\0", head, re.DOTALL):
        return "utf-16-le"
    return "utf-16-be" if re.match(rb"\0[^\0]\0[^\0]", head, re.DOTALL) else None


def to_utf8(content: bytes) -> bytes:
    """Convert Unicode text to UTF-8 without a byte order mark. Other encodings are left unchanged."""
    encoding = encoding_of(content[:4])
    if encoding is None or encoding == "utf-8-sig":
        return content.removeprefix(codecs.BOM_UTF8)
    return content.decode(encoding, "replace").encode("utf-8", "replace")


def decode(content: bytes) -> str:
    """Decode a file, dropping any byte order mark. Lines that are not UTF-8 are read as Windows-1252."""
    encoding = encoding_of(content)
    if encoding is not None:
        return content.decode(encoding, "replace")
    try:
        return content.decode()
    except UnicodeDecodeError:
        return "".join(decode_line(line)[0] for line in content.splitlines(keepends=True))


def decode_line(line: bytes) -> tuple[str, bool]:
    """Decode one line; return its text and whether the encoding had to be guessed."""
    try:
        return line.decode(), False
    except UnicodeDecodeError:
        return line.decode(FALLBACK_ENCODING, "replace"), True
