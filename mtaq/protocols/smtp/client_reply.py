# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""An incremental SMTP reply parser with size limits (RFC 5321 §4.2).

Harmless deviations are tolerated: bare LF line endings, inconsistent codes (the last line wins) and enhanced status
codes that were not advertised. Any other deviation raises ``RemoteProtocolError``, after which the stream is unusable.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from mtaq.model.errors import RemoteProtocolError
from mtaq.model.reply import Reply

#: RFC 5321 §4.5.3.1.5 allows 512 octets, but real servers exceed that.
MAX_LINE_BYTES: Final = 4096
#: Bounds memory use if a server never finishes its reply.
MAX_LINES: Final = 100

_LINE_TOO_LONG_ERROR: Final = f"a reply line is longer than {MAX_LINE_BYTES} bytes"

_match_line: Final = re.compile(rb"([2-5][0-9][0-9])(?:([ -])(.*))?", re.DOTALL).fullmatch
_match_status: Final = re.compile(r"([245])\.[0-9]{1,3}\.[0-9]{1,3}(?= |$)").match
# C0, DEL and C1, which could inject terminal escapes or log lines.
_CONTROL_CHARS: Final = re.compile("[\x00-\x1f\x7f-\x9f]+")


class ReplyParser:
    """Parses a byte stream into SMTP replies."""

    __slots__ = ("_buffer", "_lines", "_status")

    def __init__(self) -> None:
        self._buffer = b""
        self._lines: list[str] = []
        self._status: str | None = None

    @property
    def has_partial_reply(self) -> bool:
        """Whether an incomplete reply is buffered."""
        return bool(self._lines or self._buffer)

    def feed(self, data: bytes) -> Iterator[Reply]:
        """Parse incoming bytes and yield each complete reply. The caller must exhaust the iterator.

        Raises:
            RemoteProtocolError: A reply is malformed or too long.
        """
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        for raw_line in lines:
            if len(raw_line) > MAX_LINE_BYTES + 1:
                raise RemoteProtocolError(_LINE_TOO_LONG_ERROR)
            line = _parse_line(raw_line.rstrip(b"\r"))
            if not self._lines:
                if not line.more_follows:
                    yield line.reply
                    continue
                self._status = line.status
            # A status code that differs from the first line's is kept as text.
            self._lines.append(line.rest if line.status == self._status else line.text)
            if not line.more_follows:
                reply = Reply(line.code, self._status, tuple(self._lines))
                self._lines = []
                yield reply
            elif len(self._lines) >= MAX_LINES:
                raise RemoteProtocolError(f"a reply has more than {MAX_LINES} lines")
        if len(self._buffer) > MAX_LINE_BYTES + 1:  # + 1 for a pending CR
            raise RemoteProtocolError(_LINE_TOO_LONG_ERROR)


@dataclass(frozen=True, slots=True)
class _ReplyLine:
    """One line of a reply.

    Attributes:
        text: The sanitized text after the reply code.
        status: The leading enhanced status code, if its class matches the reply code (RFC 2034 §3).
        rest: *text* without the status code.
        reply: The reply that consists of this line alone.
    """

    code: int
    more_follows: bool
    text: str
    status: str | None
    rest: str
    reply: Reply


@lru_cache(maxsize=256)  # most reply lines repeat
def _parse_line(raw_line: bytes) -> _ReplyLine:
    match = _match_line(raw_line)
    if match is None:
        raise RemoteProtocolError(f"not an SMTP reply: {sanitize_text(raw_line[:80])!r}")
    digits, separator, rest = match.groups()
    code, text = int(digits), sanitize_text(rest or b"")
    status_match = _match_status(text)
    status: str | None = None
    remainder = text
    if status_match is not None and int(status_match[1]) == code // 100:
        status, remainder = status_match[0], text[status_match.end() :].lstrip()
    return _ReplyLine(code, separator == b"-", text, status, remainder, Reply(code, status, (remainder,)))


def sanitize_text(text: bytes) -> str:
    """Decode *text* for logs and JSON, replacing invalid UTF-8 and control characters."""
    return _CONTROL_CHARS.sub(" ", text.decode("utf-8", "replace")).strip()
