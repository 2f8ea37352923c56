# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Message IDs, in the form ``<server-id>.<time-ordered 128 bits in base32>.<n>``, and trace IDs."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Final

#: Keeps a message ID (server ID, two dots, 26 base32 characters and up to five digits) within 64 characters.
MAX_SERVER_ID_LENGTH: Final = 31


#: Random bytes needed by ``transaction_id``.
RANDOM_BYTES: Final = 16

_DIGITS: Final = "0123456789abcdefghijklmnopqrstuv"
#: Lookup table of base32 digit pairs; the standard encoder costs three times as much as the rest of the ID.
_DIGIT_PAIRS: Final = [high + low for high in _DIGITS for low in _DIGITS]
#: Maps a random byte to a base32 digit.
_BYTE_TO_DIGIT: Final = bytes(ord(_DIGITS[octet & 31]) for octet in range(256))
#: The time in an ID that has none.
_NO_TIME: Final = "0" * 10
_match_time: Final = re.compile(r"[^.]*\.([0-9a-v]{10})[0-9a-v]{16}\.[0-9]+").fullmatch


def transaction_id(server_id: str, *, now: datetime, random_bytes: bytes) -> str:
    """Return the message ID prefix shared by all recipients of a transaction.

    It encodes a 48-bit timestamp and 80 random bits in base32hex (RFC 4648 §7), so a server's IDs sort by time.

    Args:
        server_id: At most ``MAX_SERVER_ID_LENGTH`` characters.
        now: When the message was received.
        random_bytes: ``RANDOM_BYTES`` random bytes.
    """
    time_bits = int(now.timestamp() * 1000) << 2 & 0x3_FFFF_FFFF_FFFF
    high, middle, low = (
        _DIGIT_PAIRS[time_bits >> 40],
        _DIGIT_PAIRS[time_bits >> 30 & 1023],
        _DIGIT_PAIRS[time_bits >> 20 & 1023],
    )
    entropy = random_bytes.translate(_BYTE_TO_DIGIT).decode("ascii")
    last_pair = _DIGIT_PAIRS[time_bits & 1023]
    return f"{server_id}.{high}{middle}{low}{_DIGIT_PAIRS[time_bits >> 10 & 1023]}{last_pair}{entropy}"


def recipient_id(id_prefix: str, recipient_number: int) -> str:
    """Return the message ID for one recipient of a transaction. Recipients are numbered from 1."""
    return f"{id_prefix}.{recipient_number}"


def derive_id(prefix: str, parent_id: str, digest: bytes) -> str:
    """Return an ID that has the time of *parent_id*, if any, and takes its other 80 bits from *digest*."""
    match = _match_time(parent_id)
    entropy = digest[:RANDOM_BYTES].translate(_BYTE_TO_DIGIT).decode("ascii")
    return f"{prefix}.{_NO_TIME if match is None else match[1]}{entropy}.1"


def parse_id_time(id: str) -> datetime | None:
    """Return the time in a message ID or copy ID, to the millisecond; ``None`` if it has none."""
    match = _match_time(id)
    if match is None or not _NO_TIME < match[1] < "s":  # later times are beyond the range of datetime
        return None
    return datetime.fromtimestamp((int(match[1], 32) >> 2) / 1000, UTC)


#: Random bytes needed by ``make_traceparent``: 16 for the trace ID and 8 for the first span ID.
TRACE_RANDOM_BYTES: Final = 24


def make_traceparent(random_bytes: bytes, *, sample_threshold: int = 0) -> str:
    """Return the ``traceparent`` of a new trace (W3C Trace Context §3.2).

    Args:
        random_bytes: ``TRACE_RANDOM_BYTES`` random bytes.
        sample_threshold: The sampling rate, as a number of traces out of 256.
    """
    flags = "01" if random_bytes[15] < sample_threshold else "00"
    return f"00-{random_bytes[:16].hex()}-{random_bytes[16:].hex()}-{flags}"
