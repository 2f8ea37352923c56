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

OURS: Final = ">"
THEIRS: Final = "<"
NOTE: Final = "="
Mark = Literal[">", "<", "="]
"""Sent, received, or a note about the connection."""


class Reused(NamedTuple):
    """The first chunk for a message sent on a reused connection.

    Attributes:
        number: The message's position on the connection, starting at 1.
        opening: The transcript of the connection setup.
    """

    number: int
    opening: list[Piece]


Piece = tuple[float, Mark, "bytes | str | Reused"]
"""Event loop time in seconds, direction and data."""

Line = tuple[int, Mark, str]
"""Milliseconds since the first line, direction, and text without the line ending."""

#: Limits per transcript. The chunk count matters because a server may send one byte at a time.
MOST_PIECES: Final = 100
MOST_PIECE_BYTES: Final = 4096
MOST_LINES: Final = 120
MOST_CHARACTERS: Final = 500

_CONTROL: Final = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]+")


def lines_of(pieces: Sequence[Piece], *, whole: bool) -> list[Line]:
    """Convert raw chunks to lines.

    Args:
        include_opening: Include the connection setup even if the connection was reused.
    """
    lines: list[Line] = []
    began: float | None = None
    is_open = False
    for at, mark, said in _unfolded(pieces, whole=whole):
        began = at if began is None else began
        if isinstance(said, bytes):
            *ended, rest = said.decode("utf-8", "replace").split("\n")
        else:
            ended, rest = [said], ""
        for number, text in enumerate([*ended, rest] if rest else ended):
            if number == 0 and is_open and lines[-1][1] == mark:
                lines[-1] = (lines[-1][0], mark, _plain(lines[-1][2] + text))
            else:
                lines.append((round((at - began) * 1000), mark, _plain(text)))
        is_open = bool(rest)
    if len(lines) > MOST_LINES:
        half, left_out = MOST_LINES // 2, len(lines) - MOST_LINES + 1
        middle: Line = (lines[half][0], NOTE, f"{left_out} lines omitted")
        lines = [*lines[:half], middle, *lines[half + left_out :]]
    return lines


def packed(pieces: Sequence[Piece]) -> list[tuple[float, Mark, str]]:
    """Convert chunks to JSON values without splitting lines, since most transcripts are never read."""
    return [
        (at, mark, said if isinstance(said, str) else said.decode("latin-1"))
        for at, mark, said in _unfolded(pieces, whole=False)
    ]


def unpacked(kept: Sequence[Sequence[Any]]) -> list[Piece]:
    """Reverse ``pack_transcript``."""
    return [(at, mark, said if mark == NOTE else said.encode("latin-1", "replace")) for at, mark, said in kept]


def _unfolded(pieces: Sequence[Piece], *, whole: bool) -> Iterator[tuple[float, Mark, bytes | str]]:
    for at, mark, said in pieces:
        if isinstance(said, Reused):
            if whole:
                yield from _unfolded(said.opening, whole=False)
            yield at, NOTE, f"message {said.number} on this connection"
        else:
            yield at, mark, said


def _plain(text: str) -> str:
    """Truncate *text* and replace control and bidirectional formatting characters."""
    return _CONTROL.sub(" ", text[: MOST_CHARACTERS + 1]).rstrip()[:MOST_CHARACTERS]
