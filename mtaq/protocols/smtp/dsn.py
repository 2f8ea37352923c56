"""The DSN parameters of MAIL and RCPT: RET, ENVID, NOTIFY and ORCPT (RFC 3461 §4, RFC 6533 §3).

Parsers return decoded values that are safe to put in a DSN or log line, or raise ``ValueError``. Length limits apply
after decoding. Encoders expect validated input.
"""

from __future__ import annotations

import re
from typing import NamedTuple

#: RFC 3461 §4.4.
MAX_ENVID_LENGTH = 100
#: RFC 3461 §4.2.
MAX_ORCPT_LENGTH = 500

#: Characters that need escaping in xtext (RFC 3461 §4) and in utf-8 addresses (RFC 6533 §3: QCHAR).
_NOT_XCHAR = re.compile(r"[^!-*,-<>-~]")
_NOT_QCHAR = re.compile(r"[^!-*,-<>-\[\]-~]")

_NOTIFY_KEYWORDS = frozenset((b"SUCCESS", b"FAILURE", b"DELAY"))

# Lowercase hex digits are invalid but harmless, so accept them.
_is_xtext = re.compile(rb"(?:[!-*,-<>-~\x80-\xff]|\+[0-9A-Fa-f]{2})*").fullmatch
_HEX_ESCAPE_PATTERN = re.compile(rb"\+(..)")
_match_orcpt = re.compile(rb"([A-Za-z0-9-]{1,40});(.+)", re.DOTALL).fullmatch
_is_utf8_address = re.compile(r"(?:[^\\]|\\x\{[0-9A-Fa-f]{2,6}\})+", re.DOTALL).fullmatch
_UNICODE_ESCAPE_PATTERN = re.compile(r"\\x\{([0-9A-Fa-f]+)\}")
# C0, DEL, C1, the line and paragraph separators, lone surrogates.
_find_unprintable = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]").search


class RecipientDsn(NamedTuple):
    """The DSN parameters of one recipient (RFC 3461 §4.1, §4.2).

    Attributes:
        notify: ``("NEVER",)``, or any of ``SUCCESS``, ``FAILURE`` and ``DELAY``; ``None`` if not given.
        orcpt: The decoded original recipient, such as ``rfc822;user@example.test``; ``None`` if not given.
    """

    notify: tuple[str, ...] | None = None
    orcpt: str | None = None


def decode_xtext(text: bytes) -> bytes:
    """Decode xtext, where ``+41`` means ``A`` (RFC 3461 §4). Raises ``ValueError`` if it is malformed."""
    if not _is_xtext(text):
        raise ValueError("not xtext")
    return _HEX_ESCAPE_PATTERN.sub(lambda match: bytes.fromhex(match[1].decode("ascii")), text)


def encode_xtext(text: str) -> bytes:
    """Encode a printable ASCII string as xtext (RFC 3461 §4)."""
    return _NOT_XCHAR.sub(lambda match: f"+{ord(match[0]):02X}", text).encode("ascii")


def encode_orcpt(text: str) -> bytes:
    """Encode an ORCPT value as ASCII for the wire (RFC 6533 §3)."""
    address_type, _, address = text.partition(";")
    if address_type.lower() == "utf-8":
        escaped_address = _NOT_QCHAR.sub(lambda match: f"\\x{{{ord(match[0]):X}}}", address)
        return f"{address_type};{escaped_address}".encode("ascii")
    return address_type.encode("ascii") + b";" + encode_xtext(address)


def parse_ret(value: bytes | None) -> str:
    """Parse RET (RFC 3461 §4.3). Raises ``ValueError`` unless it is ``FULL`` or ``HDRS``."""
    ret = (value or b"").upper()
    if ret not in (b"FULL", b"HDRS"):
        raise ValueError("RET must be FULL or HDRS")
    return ret.decode("ascii")


def parse_envid(value: bytes | None) -> str:
    """Parse ENVID, the sender's envelope ID (RFC 3461 §4.4). Raises ``ValueError`` if malformed or too long."""
    if not value:
        raise ValueError("ENVID requires a value")
    return _decode_printable_ascii(decode_xtext(value), MAX_ENVID_LENGTH)


def parse_notify(value: bytes | None) -> tuple[str, ...]:
    """Parse NOTIFY (RFC 3461 §4.1). Raises ``ValueError`` for unknown, repeated or conflicting keywords."""
    keywords = (value or b"").upper().split(b",")
    if keywords != [b"NEVER"] and (len(set(keywords)) < len(keywords) or not _NOTIFY_KEYWORDS.issuperset(keywords)):
        raise ValueError("NOTIFY must be NEVER, or any of SUCCESS, FAILURE, DELAY")
    return tuple(keyword.decode("ascii") for keyword in keywords)


def parse_orcpt(value: bytes | None) -> str:
    """Parse ORCPT into ``type;address`` with a lowercase type (RFC 3461 §4.2, RFC 6533 §3).

    Raises:
        ValueError: The type is missing, or the address is malformed or too long.
    """
    match = _match_orcpt(value or b"")
    if match is None:
        raise ValueError("ORCPT must have the form type;address")
    address_type, address = match[1].decode("ascii").lower(), decode_xtext(match[2])
    limit = MAX_ORCPT_LENGTH - len(address_type) - 1
    if address_type == "utf-8":
        return f"{address_type};{_decode_utf8_address(address, limit)}"
    return f"{address_type};{_decode_printable_ascii(address, limit)}"


def _decode_printable_ascii(octets: bytes, limit: int) -> str:
    text = octets.decode("latin-1")
    if not text.isascii() or not text.isprintable():
        raise ValueError("not printable ASCII")
    if len(text) > limit:
        raise ValueError("too long")
    return text


def _decode_utf8_address(octets: bytes, limit: int) -> str:
    text = octets.decode("utf-8")  # UnicodeDecodeError is a ValueError
    if not _is_utf8_address(text):
        raise ValueError("invalid backslash escape")
    text = _UNICODE_ESCAPE_PATTERN.sub(lambda match: chr(int(match[1], 16)), text)  # chr() raises ValueError itself
    if _find_unprintable(text):
        raise ValueError("not printable")
    if len(text) > limit:
        raise ValueError("too long")
    return text
