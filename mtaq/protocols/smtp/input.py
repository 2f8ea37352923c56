# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The SMTP server's input buffer.

Only the start of an overlong line is kept, so an endless line cannot exhaust memory.
"""

from __future__ import annotations


class InputBuffer:
    """Buffers a session's input and splits it into command lines.

    Attributes:
        data: The buffered bytes; empty once all are consumed.
        position: The offset of the first unconsumed octet.
        max_line_bytes: The maximum line length including CRLF. May be changed between lines.
    """

    def __init__(self, max_line_bytes: int) -> None:
        self.max_line_bytes = max_line_bytes
        self._long_line_start: bytes | None = None  # start of an overlong line; the rest is discarded
        self.data = b""
        self.position = 0

    def append(self, data: bytes | memoryview) -> None:
        """Append data received from the peer."""
        rest = self.data[self.position :]
        self.data = rest + data if rest else bytes(data)
        self.position = 0

    def clear(self) -> None:
        """Discard all buffered input."""
        self.data = b""
        self.position = 0
        self._long_line_start = None

    def skip_to(self, position: int) -> None:
        """Advance to *position*. A fully consumed buffer is freed, so that idle sessions use little memory."""
        if position == len(self.data):
            self.data, position = b"", 0
        self.position = position

    def take_line(self) -> bytes | None:
        """Remove and return the next line without its CRLF, the only valid terminator (RFC 5321 §2.3.8).

        Returns:
            ``None`` if no line is complete. An overlong line may be truncated, but still exceeds the limit.
        """
        end = self.data.find(b"\r\n", self.position)
        if end < 0:
            self._truncate_long_line()
            return None
        line = self.data[self.position : end]
        self.position = end + 2
        if self.position == len(self.data):
            self.data, self.position = b"", 0
        if self._long_line_start is not None:
            line, self._long_line_start = self._long_line_start, None
        return line

    def _truncate_long_line(self) -> None:
        """Truncate an overlong line in the buffer. A trailing CR is kept, because an LF may follow."""
        if self._long_line_start is None:
            if len(self.data) - self.position < self.max_line_bytes:
                self.data = self.data[self.position :]
                self.position = 0
                return
            self._long_line_start = self.data[self.position : self.position + self.max_line_bytes]
        self.data = b"\r" if self.data.endswith(b"\r") else b""
        self.position = 0
