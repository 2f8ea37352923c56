"""Decompress report attachments: plain, gzip or zip.

Output is streamed and limited to ``MAX_UNPACKED_BYTES`` per message, regardless of declared sizes. Nothing is written
to disk. Encrypted, multi-volume and ZIP64 archives are not supported.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Generator, Iterator
from typing import NamedTuple

from mtaq.protocols.reports.report import NotAReport

#: Maximum decompressed bytes across all attachments of a message.
MAX_UNPACKED_BYTES = 25 * 1024 * 1024
#: Maximum files per archive; a real report archive has one.
MAX_ZIP_ENTRIES = 10
#: Maximum members per gzip stream.
MAX_GZIP_MEMBERS = 100

_CHUNK_BYTES = 65_536
_GZIP_MAGIC, _ZIP_MAGIC = b"\x1f\x8b", b"PK\x03\x04"

_END_RECORD = struct.Struct("<4s4H2LH")
_END_MAGIC = b"PK\x05\x06"
_CENTRAL_HEADER = struct.Struct("<4s6H3L5H2L")
_CENTRAL_MAGIC = b"PK\x01\x02"
_LOCAL_HEADER = struct.Struct("<4s5H3L2H")
_MAX_COMMENT_BYTES = 65_535
_METHOD_STORED, _METHOD_DEFLATED = 0, 8
_ZIP_ENCRYPTED_FLAGS = 0x0001 | 0x0040


class UnpackBudget:
    """Tracks how many more bytes may be decompressed for one message."""

    def __init__(self, limit_bytes: int = MAX_UNPACKED_BYTES) -> None:
        self._remaining_bytes = limit_bytes

    def consume(self, chunk: bytes) -> bytes:
        """Subtract the chunk's size from the remaining budget, and return the chunk unchanged.

        Raises:
            NotAReport: The budget is exhausted.
        """
        self._remaining_bytes -= len(chunk)
        if self._remaining_bytes < 0:
            raise NotAReport("the report is too large after decompression")
        return chunk


def is_compressed(head: bytes) -> bool:
    """Return whether *head* has a gzip or zip signature."""
    return head.startswith((_GZIP_MAGIC, _ZIP_MAGIC))


def decompress(data: bytes, budget: UnpackBudget) -> Iterator[bytes]:
    """Yield the decompressed content in chunks.

    Raises:
        NotAReport: The data is corrupt, truncated, unsupported or too large.
    """
    if data.startswith(_GZIP_MAGIC):
        chunks = _gunzip(data)
    elif data.startswith(_ZIP_MAGIC):
        chunks = _unzip(data)
    else:
        chunks = (data[start : start + _CHUNK_BYTES] for start in range(0, len(data), _CHUNK_BYTES))
    for chunk in chunks:
        yield budget.consume(chunk)


def _gunzip(data: bytes) -> Iterator[bytes]:
    """Decompress each member of a gzip stream (RFC 1952 §2.2), ignoring trailing garbage."""
    start = 0
    for _ in range(MAX_GZIP_MEMBERS):
        start = yield from _inflate(zlib.decompressobj(16 + zlib.MAX_WBITS), data, start)
        if not data.startswith(_GZIP_MAGIC, start):
            return
    raise NotAReport("too many gzip members")


def _inflate(decompressor: zlib._Decompress, data: bytes, start: int) -> Generator[bytes, None, int]:
    """Decompress the stream that begins at offset *start*, yielding chunks; return the offset of its end."""
    try:
        while not decompressor.eof:
            pending_input = data[start : start + _CHUNK_BYTES]
            if not pending_input:
                raise NotAReport("truncated compressed stream")
            start += len(pending_input)
            while pending_input and not decompressor.eof:
                yield decompressor.decompress(pending_input, _CHUNK_BYTES)
                pending_input = decompressor.unconsumed_tail
    except zlib.error as error:
        raise NotAReport(f"corrupt compressed stream: {error}") from error
    return start - len(decompressor.unused_data)


class _ZipEntry(NamedTuple):
    """A zip central directory entry, with its name in lowercase."""

    name: bytes
    flags: int
    method: int
    size: int
    offset: int


def _unzip(archive: bytes) -> Iterator[bytes]:
    entry = _select_entry(_read_central_directory(archive))
    if entry.flags & _ZIP_ENCRYPTED_FLAGS:
        raise NotAReport("encrypted archive")
    try:
        header = _LOCAL_HEADER.unpack_from(archive, entry.offset)
    except struct.error as error:
        raise NotAReport("truncated archive") from error
    start = entry.offset + _LOCAL_HEADER.size + header[9] + header[10]
    data = archive[start : start + entry.size]
    if header[0] != _ZIP_MAGIC or len(data) != entry.size:
        raise NotAReport("corrupt archive")
    if entry.method == _METHOD_DEFLATED:
        yield from _inflate(zlib.decompressobj(-zlib.MAX_WBITS), data, 0)
    elif entry.method == _METHOD_STORED:
        yield data
    else:
        raise NotAReport("unsupported compression method")


def _select_entry(entries: list[_ZipEntry]) -> _ZipEntry:
    """Choose the report in a zip archive: the first XML or JSON file, or else the archive's only file."""
    files = [entry for entry in entries if not entry.name.endswith(b"/")]
    documents = [entry for entry in files if entry.name.endswith((b".xml", b".json"))]
    if not documents and len(files) != 1:
        raise NotAReport("no report in the archive")
    return (documents or files)[0]


def _read_central_directory(data: bytes) -> list[_ZipEntry]:
    end = data.rfind(_END_MAGIC, max(0, len(data) - _END_RECORD.size - _MAX_COMMENT_BYTES))
    try:
        _, disk, first_disk, _, entry_count, _, position, _ = (
            _END_RECORD.unpack_from(data, end) if end >= 0 else (0,) * 8
        )
        if end < 0 or disk or first_disk or not 0 < entry_count <= MAX_ZIP_ENTRIES:
            raise NotAReport("the archive is empty or has too many files")
        entries = []
        for _ in range(entry_count):
            entry, position = _parse_entry(data, position)
            entries.append(entry)
    except struct.error as error:
        raise NotAReport("truncated archive") from error
    return entries


def _parse_entry(data: bytes, position: int) -> tuple[_ZipEntry, int]:
    """Parse the central directory entry at *position*; return it and the next entry's offset."""
    (magic, _, _, flags, method, _, _, _, size, _, name_length, extra_length, comment_length, _, _, _, offset) = (
        _CENTRAL_HEADER.unpack_from(data, position)
    )
    if magic != _CENTRAL_MAGIC:
        raise NotAReport("corrupt archive")
    start = position + _CENTRAL_HEADER.size
    name = data[start : start + name_length].lower()
    return _ZipEntry(name, flags, method, size, offset), start + name_length + extra_length + comment_length
