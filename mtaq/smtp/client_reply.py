# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""A server's replies out of whatever bytes come (RFC 5321 §4.2), bounded and cleaned.

Lenient where it is harmless: a line may end in a bare LF, the last line's code counts when the lines disagree, and an
enhanced status code is understood whether or not the server announced it. Anything else that is not a reply raises
``RemoteProtocolError``; after that the bytes that follow mean nothing.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from mtaq.model.errors import RemoteProtocolError
from mtaq.model.reply import Reply

#: RFC 5321 §4.5.3.1.5 allows 512 octets; real servers pass it with long explanations.
MAX_LINE_BYTES: Final = 4096
#: Nothing honest comes near; keeps a server that never finishes its reply from filling the memory.
MAX_LINES: Final = 100

_TOO_LONG: Final = f"a reply line is longer than {MAX_LINE_BYTES} octets"

_match_line: Final = re.compile(rb"([2-5][0-9][0-9])(?:([ -])(.*))?", re.DOTALL).fullmatch
_match_status: Final = re.compile(r"([245])\.[0-9]{1,3}\.[0-9]{1,3}(?= |$)").match
# C0, DEL, C1: nothing that could move a terminal's cursor or end a log line.
_CONTROL: Final = re.compile("[\x00-\x1f\x7f-\x9f]+")


class ReplyParser:
    """Takes bytes, gives replies."""

    __slots__ = ("_lines", "_rest", "_status")

    def __init__(self) -> None:
        self._rest = b""
        self._lines: list[str] = []
        self._status: str | None = None

    @property
    def has_surplus(self) -> bool:
        """Did more come than the replies returned so far?"""
        return bool(self._lines or self._rest)

    def feed(self, data: bytes) -> Iterator[Reply]:
        """
        Return the replies that *data* completes. All of them must be taken.

        Raises:
            RemoteProtocolError: What follows is not a reply, or too much of one.
        """
        *lines, self._rest = (self._rest + data).split(b"\n")
        for raw in lines:
            if len(raw) > MAX_LINE_BYTES + 1:
                raise RemoteProtocolError(_TOO_LONG)
            line = _read_line(raw.rstrip(b"\r"))
            if not self._lines:
                self._status = line.status
            # A status code that is not the first line's is text.
            self._lines.append(line.rest if line.status == self._status else line.text)
            if not line.more_follows:
                reply = Reply(line.code, self._status, tuple(self._lines))
                self._lines = []
                yield reply
            elif len(self._lines) >= MAX_LINES:
                raise RemoteProtocolError(f"a reply has more than {MAX_LINES} lines")
        if len(self._rest) > MAX_LINE_BYTES + 1:  # its CR may have come
            raise RemoteProtocolError(_TOO_LONG)


class _Line(NamedTuple):
    """One line of a reply.

    Attributes:
        text: Behind the code, cleaned.
        status: The enhanced status code with which *text* begins; it must be of the code's class (RFC 2034 §3).
        rest: *text* without it.
    """

    code: int
    more_follows: bool
    text: str
    status: str | None
    rest: str


@lru_cache(maxsize=256)  # servers say the same few things to every client
def _read_line(raw: bytes) -> _Line:
    match = _match_line(raw)
    if match is None:
        raise RemoteProtocolError(f"not an SMTP reply: {clean(raw[:80])!r}")
    digits, separator, rest = match.groups()
    code, text = int(digits), clean(rest or b"")
    status = _match_status(text)
    if status is None or int(status[1]) != code // 100:
        return _Line(code, separator == b"-", text, None, text)
    return _Line(code, separator == b"-", text, status[0], text[status.end() :].lstrip())


def clean(text: bytes) -> str:
    """Return *text* fit for logs and JSON: UTF-8 with replacements, control characters made blanks."""
    return _CONTROL.sub(" ", text.decode("utf-8", "replace")).strip()
