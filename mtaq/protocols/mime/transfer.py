"""Content transfer encodings (RFC 2045 §6).

Decoding never fails: invalid data is skipped or left unchanged.
"""

from __future__ import annotations

import base64
import binascii
import re

IDENTITY_ENCODINGS = ("", "7bit", "8bit", "binary")

_NON_BASE64 = re.compile(rb"[^A-Za-z0-9+/]+")
_MAX_LINE_BYTES = 998

#: RFC 2045 §6.7: longest line of quoted-printable.
_MAX_QP_LINE_LENGTH = 76


def decode_body(body: bytes, encoding: str) -> bytes:
    """Decode *body*. It is returned unchanged if the encoding is unknown."""
    if encoding == "base64":
        return _decode_base64(body)
    if encoding == "quoted-printable":
        return binascii.a2b_qp(body)
    return body


def _decode_base64(body: bytes) -> bytes:
    """Decode base64, continuing after embedded padding as some clients do, so that no content is missed."""
    data = bytearray()
    for piece in body.split(b"=") if b"=" in body.rstrip(b"=\r\n\t ") else [body]:
        base64_chars = _NON_BASE64.sub(b"", piece)
        base64_chars = base64_chars[: len(base64_chars) - 1] if len(base64_chars) % 4 == 1 else base64_chars
        data += base64.b64decode(base64_chars + b"=" * (-len(base64_chars) % 4))
    return bytes(data)


def to_base64(data: bytes, newline: bytes) -> bytes:
    """Encode *data* as base64 in 76-character lines, without a final line break."""
    return base64.encodebytes(data).replace(b"\n", newline).removesuffix(newline)


def to_quoted_printable(data: bytes, newline: bytes) -> bytes:
    """Encode *data* as quoted-printable, ensuring that no output line starts with ``--``.

    *newline* is the line ending that the input uses.
    """
    encoded_data = binascii.b2a_qp(data, istext=True)
    if not encoded_data.startswith(b"--") and b"\n--" not in encoded_data:
        return encoded_data
    # Such a line could be mistaken for a MIME delimiter.
    return re.sub(
        rb"^--[^\r\n]*", lambda match: _escape_leading_dashes(match[0], newline), encoded_data, flags=re.MULTILINE
    )


def _escape_leading_dashes(line: bytes, newline: bytes) -> bytes:
    """Escape a leading ``--``, adding a soft line break if the line becomes too long."""
    if not line.startswith(b"--"):
        return line
    if len(line) <= _MAX_QP_LINE_LENGTH - 2:
        return b"=2D" + line[1:]
    cut_position = _MAX_QP_LINE_LENGTH // 2
    while b"=" in line[cut_position - 2 : cut_position]:
        cut_position -= 1
    return b"=2D" + line[1:cut_position] + b"=" + newline + _escape_leading_dashes(line[cut_position:], newline)


def fits_unencoded(data: bytes, *, eight_bit: bool) -> bool:
    """Return whether *data* can be used as a part body without a transfer encoding."""
    if not (eight_bit or data.isascii()) or b"\0" in data:
        return False
    return not any(len(line) > _MAX_LINE_BYTES or line.startswith(b"--") for line in data.splitlines())
