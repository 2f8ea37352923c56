# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""SMTP transcripts of outbound connections.

The connection only appends raw chunks to a list, which costs almost nothing; the history writer turns them into lines.
Credentials and message content are never recorded. Output is limited to ``MAX_LINES`` lines and has no control
characters.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any, Final, Literal, NamedTuple

SENT: Final = ">"
RECEIVED: Final = "<"
NOTE: Final = "="
Direction = Literal[">", "<", "="]
"""Sent, received, or a note about the connection."""


class ReusedConnection(NamedTuple):
    """A marker at the start of a transcript, showing that the message was sent on a reused connection.

    Attributes:
        number: The message's position on the connection, starting at 1.
        opening: The transcript of the connection setup.
    """

    number: int
    opening: list[Chunk]


Chunk = tuple[float, Direction, "bytes | str | ReusedConnection"]
"""Event loop time in seconds, direction and data."""

Line = tuple[int, Direction, str]
"""Milliseconds since the first line, direction, and text without the line ending."""

#: Limits per transcript. The chunk count matters because a server may send one byte at a time.
MAX_CHUNKS: Final = 100
MAX_CHUNK_BYTES: Final = 4096
MAX_LINES: Final = 120
MAX_LINE_CHARS: Final = 500

_CONTROL_CHARS: Final = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]+")


def transcript_lines(chunks: Sequence[Chunk], *, include_connection_setup: bool) -> list[Line]:
    """Convert the raw chunks of an SMTP transcript to lines of text.

    Args:
        include_connection_setup: Include the connection setup even if the connection was reused.
    """
    lines: list[Line] = []
    started_at: float | None = None
    is_partial_line = False
    for at, direction, data in _flatten(chunks, include_connection_setup=include_connection_setup):
        started_at = at if started_at is None else started_at
        if isinstance(data, bytes):
            *complete_lines, rest = data.decode("utf-8", "replace").split("\n")
        else:
            complete_lines, rest = [data], ""
        for number, text in enumerate([*complete_lines, rest] if rest else complete_lines):
            if number == 0 and is_partial_line and lines[-1][1] == direction:
                lines[-1] = (lines[-1][0], direction, _sanitize(lines[-1][2] + text))
            else:
                lines.append((round((at - started_at) * 1000), direction, _sanitize(text)))
        is_partial_line = bool(rest)
    if len(lines) > MAX_LINES:
        half_limit, omitted_count = MAX_LINES // 2, len(lines) - MAX_LINES + 1
        omission_line: Line = (lines[half_limit][0], NOTE, f"{omitted_count} lines omitted")
        lines = [*lines[:half_limit], omission_line, *lines[half_limit + omitted_count :]]
    return lines


def pack_transcript(chunks: Sequence[Chunk]) -> list[tuple[float, Direction, str]]:
    """Convert chunks to JSON values. Splitting them into lines is deferred, since most transcripts are never read."""
    return [
        (at, direction, data if isinstance(data, str) else data.decode("latin-1"))
        for at, direction, data in _flatten(chunks, include_connection_setup=False)
    ]


def unpack_transcript(stored_chunks: Sequence[Sequence[Any]]) -> list[Chunk]:
    """Restore the transcript chunks from the JSON values that ``pack_transcript`` returned."""
    return [
        (at, direction, data if direction == NOTE else data.encode("latin-1", "replace"))
        for at, direction, data in stored_chunks
    ]


def _flatten(
    chunks: Sequence[Chunk], *, include_connection_setup: bool
) -> Iterator[tuple[float, Direction, bytes | str]]:
    for at, direction, data in chunks:
        if isinstance(data, ReusedConnection):
            if include_connection_setup:
                yield from _flatten(data.opening, include_connection_setup=False)
            yield at, NOTE, f"message {data.number} on this connection"
        else:
            yield at, direction, data


def _sanitize(text: str) -> str:
    """Truncate *text* and replace control and bidirectional formatting characters."""
    return _CONTROL_CHARS.sub(" ", text[: MAX_LINE_CHARS + 1]).rstrip()[:MAX_LINE_CHARS]
