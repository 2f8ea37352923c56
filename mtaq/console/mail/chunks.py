"""Read the history files of several processes side by side, so that a backlog is indexed in time order."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path

from mtaq.storage.history.files import read_timestamp

CHUNK_BYTES = 1 << 18
#: Enough of a line to contain its timestamp.
_LINE_PREFIX_BYTES = 200


def read_oldest_chunks(paths: Iterable[Path], positions: Mapping[str, int]) -> tuple[dict[str, bytes], bool]:
    """Return a chunk of unread lines from each history file, by file name, and whether more lines remain.

    To keep events in time order, all chunks are cut at the same timestamp: the earliest at which a chunk ends before
    its file does.
    """
    unread_files = [(path, positions.get(path.name, 0)) for path in paths]
    unread_prefixes = [
        (start, path, position)
        for path, position in unread_files
        if (start := _read(path, position, _LINE_PREFIX_BYTES))
    ]
    chunks: dict[str, bytes] = {}
    cutoff: bytes | None = None
    for start, path, position in sorted(unread_prefixes, key=lambda item: read_timestamp(item[0])):
        if cutoff is not None and read_timestamp(start) > cutoff:
            break
        data = _read(path, position, CHUNK_BYTES)
        chunk = data[: data.rfind(b"\n") + 1]
        if len(data) == CHUNK_BYTES:
            chunk = chunk or data  # skip it; mtaq never writes lines this long
            ends_at = max(read_timestamp(chunk[chunk.rfind(b"\n", 0, -1) + 1 :]), read_timestamp(start))
            cutoff = ends_at if cutoff is None else min(cutoff, ends_at)
        chunks[path.name] = chunk
    if cutoff is not None:
        chunks = {name: _cut_after(chunk, cutoff) for name, chunk in chunks.items()}
    return {name: chunk for name, chunk in chunks.items() if chunk}, cutoff is not None


def _read(path: Path, position: int, size_bytes: int) -> bytes:
    try:
        if path.stat().st_size <= position:
            return b""
        with path.open("rb") as file:
            file.seek(position)
            return file.read(size_bytes)
    except OSError:  # deleted since it was listed
        return b""


def _cut_after(chunk: bytes, cutoff: bytes) -> bytes:
    """Remove the trailing lines of a chunk whose timestamps are later than the cutoff."""
    end = len(chunk)
    while end:
        start = chunk.rfind(b"\n", 0, end - 1) + 1
        if read_timestamp(chunk[start : min(end, start + _LINE_PREFIX_BYTES)]) <= cutoff:
            break
        end = start
    return chunk[:end]
