"""Decompress report attachments: plain, gzip or zip.

Output is streamed and limited to ``MAX_UNPACKED_BYTES`` per message, regardless of declared sizes. Nothing is written
to disk. Encrypted, multi-volume and ZIP64 archives are not supported.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Generator, Iterator
from typing import NamedTuple

from mtaq.reports.report import NotAReport

#: Maximum decompressed bytes across all attachments of a message.
UNPACKED_LIMIT = 25 * 1024 * 1024
#: Maximum files per archive; a real report archive has one.
ENTRIES_LIMIT = 10
#: Maximum members per gzip stream.
MEMBERS_LIMIT = 100

_PIECE_BYTES = 65_536
_GZIP, _ZIP = b"\x1f\x8b", b"PK\x03\x04"

_END = struct.Struct("<4s4H2LH")
_END_MAGIC = b"PK\x05\x06"
_CENTRAL = struct.Struct("<4s6H3L5H2L")
_CENTRAL_MAGIC = b"PK\x01\x02"
_LOCAL = struct.Struct("<4s5H3L2H")
_COMMENT_MAX = 65_535
_STORED, _DEFLATED = 0, 8
_ENCRYPTED = 0x0001 | 0x0040


class UnpackBudget:
    """The remaining decompression allowance of a message."""

    def __init__(self, limit_bytes: int = UNPACKED_LIMIT) -> None:
        self._left_bytes = limit_bytes

    def take(self, piece: bytes) -> bytes:
        """Charge *chunk* to the budget and return it.

        Raises:
            NotAReport: The budget is exhausted.
        """
        self._left_bytes -= len(piece)
        if self._left_bytes < 0:
            raise NotAReport("too large once unpacked")
        return piece


def is_packed(first_octets: bytes) -> bool:
    """Return whether *head* has a gzip or zip signature."""
    return first_octets.startswith((_GZIP, _ZIP))


def unpacked(octets: bytes, budget: UnpackBudget) -> Iterator[bytes]:
    """Yield the decompressed content in chunks.

    Raises:
        NotAReport: The data is corrupt, truncated, unsupported or too large.
    """
    if octets.startswith(_GZIP):
        pieces = _gunzipped(octets)
    elif octets.startswith(_ZIP):
        pieces = _unzipped(octets)
    else:
        pieces = (octets[start : start + _PIECE_BYTES] for start in range(0, len(octets), _PIECE_BYTES))
    for piece in pieces:
        yield budget.take(piece)


def _gunzipped(octets: bytes) -> Iterator[bytes]:
    """Decompress each member of a gzip stream (RFC 1952 §2.2), ignoring trailing garbage."""
    start = 0
    for _ in range(MEMBERS_LIMIT):
        start = yield from _inflated(zlib.decompressobj(16 + zlib.MAX_WBITS), octets, start)
        if not octets.startswith(_GZIP, start):
            return
    raise NotAReport("too many gzip members")


def _inflated(stream: zlib._Decompress, octets: bytes, start: int) -> Generator[bytes, None, int]:
    """Yield the decompressed stream at *start*, and return its end offset."""
    try:
        while not stream.eof:
            waiting = octets[start : start + _PIECE_BYTES]
            if not waiting:
                raise NotAReport("truncated compressed stream")
            start += len(waiting)
            while waiting and not stream.eof:
                yield stream.decompress(waiting, _PIECE_BYTES)
                waiting = stream.unconsumed_tail
    except zlib.error as error:
        raise NotAReport(f"corrupt compressed stream: {error}") from error
    return start - len(stream.unused_data)


class _Entry(NamedTuple):
    """A zip central directory entry, with its name in lowercase."""

    name: bytes
    flags: int
    method: int
    size: int
    offset: int


def _unzipped(octets: bytes) -> Iterator[bytes]:
    entry = _chosen(_entries(octets))
    if entry.flags & _ENCRYPTED:
        raise NotAReport("encrypted archive")
    try:
        header = _LOCAL.unpack_from(octets, entry.offset)
    except struct.error as error:
        raise NotAReport("truncated archive") from error
    start = entry.offset + _LOCAL.size + header[9] + header[10]
    data = octets[start : start + entry.size]
    if header[0] != _ZIP or len(data) != entry.size:
        raise NotAReport("corrupt archive")
    if entry.method == _DEFLATED:
        yield from _inflated(zlib.decompressobj(-zlib.MAX_WBITS), data, 0)
    elif entry.method == _STORED:
        yield data
    else:
        raise NotAReport("unsupported compression method")


def _chosen(entries: list[_Entry]) -> _Entry:
    """Return the first XML or JSON file, or else the only file."""
    files = [entry for entry in entries if not entry.name.endswith(b"/")]
    named = [entry for entry in files if entry.name.endswith((b".xml", b".json"))]
    if not named and len(files) != 1:
        raise NotAReport("no report in the archive")
    return (named or files)[0]


def _entries(octets: bytes) -> list[_Entry]:
    end = octets.rfind(_END_MAGIC, max(0, len(octets) - _END.size - _COMMENT_MAX))
    try:
        _, disk, first_disk, _, count, _, position, _ = _END.unpack_from(octets, end) if end >= 0 else (0,) * 8
        if end < 0 or disk or first_disk or not 0 < count <= ENTRIES_LIMIT:
            raise NotAReport("the archive is empty or has too many files")
        found = []
        for _ in range(count):
            entry, position = _entry(octets, position)
            found.append(entry)
    except struct.error as error:
        raise NotAReport("truncated archive") from error
    return found


def _entry(octets: bytes, position: int) -> tuple[_Entry, int]:
    """Parse the central directory entry at *position*; return it and the next entry's offset."""
    (magic, _, _, flags, method, _, _, _, size, _, name_length, extra, comment, _, _, _, offset) = _CENTRAL.unpack_from(
        octets, position
    )
    if magic != _CENTRAL_MAGIC:
        raise NotAReport("corrupt archive")
    start = position + _CENTRAL.size
    name = octets[start : start + name_length].lower()
    return _Entry(name, flags, method, size, offset), start + name_length + extra + comment
