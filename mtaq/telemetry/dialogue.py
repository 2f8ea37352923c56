# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""What was said on a connection to a mail host, for people: raw pieces while it goes on, lines once it is over.

Whoever speaks appends a ``Piece`` to a list and makes nothing of it, so that a message pays next to nothing; the lines
are made where the history is written. Logins and content are never handed in. Neither a long nor an odd dialogue gives
more than ``MOST_LINES`` lines, and no character that a terminal would obey is in them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any, Final, Literal, NamedTuple

OURS: Final = ">"
THEIRS: Final = "<"
NOTE: Final = "="
Mark = Literal[">", "<", "="]
"""Who says it: we, their host; or a remark about the connection."""


class Reused(NamedTuple):
    """The first piece of a message that goes over a connection on which others went before.

    Attributes:
        number: Which message it is, from 1.
        opening: How the connection was opened.
    """

    number: int
    opening: list[Piece]


Piece = tuple[float, Mark, "bytes | str | Reused"]
"""The loop's time in seconds, who, and what."""

Line = tuple[int, Mark, str]
"""Milliseconds since the first line, who, and what, without its line end."""

#: Most pieces that are kept of one dialogue, and the bytes of each: a host may say one byte at a time.
MOST_PIECES: Final = 100
MOST_PIECE_BYTES: Final = 4096
MOST_LINES: Final = 120
MOST_CHARACTERS: Final = 500

_CONTROL: Final = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]+")


def lines_of(pieces: Sequence[Piece], *, whole: bool) -> list[Line]:
    """
    Return what was said, line by line.

    Args:
        whole: Begin with the opening of the connection, also when earlier messages went over it.
    """
    lines: list[Line] = []
    began: float | None = None
    is_open = False  # the last line has not ended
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
        middle: Line = (lines[half][0], NOTE, f"{left_out} lines are left out")
        lines = [*lines[:half], middle, *lines[half + left_out :]]
    return lines


def packed(pieces: Sequence[Piece]) -> list[tuple[float, Mark, str]]:
    """Return the pieces of one message as JSON has them: most dialogues are never read, and need no lines."""
    return [
        (at, mark, said if isinstance(said, str) else said.decode("latin-1"))
        for at, mark, said in _unfolded(pieces, whole=False)
    ]


def unpacked(kept: Sequence[Sequence[Any]]) -> list[Piece]:
    """Return what was ``packed``."""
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
    """Return *text* on one line, without what a terminal or a page would obey."""
    return _CONTROL.sub(" ", text[: MOST_CHARACTERS + 1]).rstrip()[:MOST_CHARACTERS]
