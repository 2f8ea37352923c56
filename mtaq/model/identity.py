# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The ids that join a message's story: ``<server-id>.<time-ordered 128 bits in base32>.<n>``.

Pure: time and chance are arguments.
"""

from __future__ import annotations

from datetime import datetime
from typing import Final

#: Longest ``server-id``: id, two dots, 26 characters of base32 and up to five digits stay within 64 characters.
MAX_SERVER_ID: Final = 31


#: What ``transaction_id`` wants of chance.
RANDOM_BYTES: Final = 16

_DIGITS: Final = "0123456789abcdefghijklmnopqrstuv"
#: Two base32 digits at a time: the library's encoder takes three times as long as all else here.
_PAIRS: Final = [high + low for high in _DIGITS for low in _DIGITS]
#: A random octet as one digit.
_TO_DIGIT: Final = bytes(ord(_DIGITS[octet & 31]) for octet in range(256))


def transaction_id(server_id: str, *, now: datetime, random: bytes) -> str:
    """Return the part of the message-id that all recipients of one mail transaction share.

    48 bits of time and 80 of chance in base32hex (RFC 4648 §7), which keeps the order: ids of a server sort by time.

    Args:
        server_id: Name of this server, at most ``MAX_SERVER_ID`` characters.
        now: Time of reception.
        random: So many random bytes as ``RANDOM_BYTES`` says.
    """
    time = int(now.timestamp() * 1000) << 2 & 0x3_FFFF_FFFF_FFFF
    high, middle, low = _PAIRS[time >> 40], _PAIRS[time >> 30 & 1023], _PAIRS[time >> 20 & 1023]
    chance = random.translate(_TO_DIGIT).decode("ascii")
    return f"{server_id}.{high}{middle}{low}{_PAIRS[time >> 10 & 1023]}{_PAIRS[time & 1023]}{chance}"


def recipient_id(transaction: str, number: int) -> str:
    """Return the message-id of the *number*-th recipient (from 1) of *transaction*."""
    return f"{transaction}.{number}"


#: What ``trace_parent`` wants of chance: 16 bytes for the trace, 8 for its first span.
TRACE_RANDOM_BYTES: Final = 24


def trace_parent(random: bytes, *, share: int = 0) -> str:
    """Return a ``traceparent`` (W3C Trace Context §3.2) that begins a trace.

    Args:
        random: So many random bytes as ``TRACE_RANDOM_BYTES`` says.
        share: Of 256 traces, so many say that they are to be recorded ("sampled").
    """
    return f"00-{random[:16].hex()}-{random[16:].hex()}-{'01' if random[15] < share else '00'}"
