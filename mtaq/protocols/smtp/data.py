# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Message content framing, dot-stuffing and line validation (RFC 5321 §4.5.2, §2.3.8; RFC 3030).

Only CRLF.CRLF ends DATA, even for trusted clients, and only its declared size ends a BDAT chunk. Oversized content is
discarded as it arrives. The functions work on whole blocks rather than lines, and never raise.
They search with Python's built-in methods: StringZilla would save 25 µs per 100 KB, but add 15 MB.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from io import BytesIO
from typing import ClassVar, Final

from mtaq.model.reply import Reply
from mtaq.protocols.smtp import codes

#: RFC 5321 §4.5.3.1.6: 1000 octets including CRLF, but excluding a stuffed dot.
MAX_LINE_BYTES: Final = 998
#: The header line limit when long lines are allowed; the same as Postfix's header size limit.
MAX_HEADER_LINE_BYTES: Final = 102_400

#: Integers, because ``bytes in bytes`` raises and catches an exception internally.
_CR: Final = 13
_LF: Final = 10
_NUL: Final = 0
_DOT: Final = 46
_END_OF_DATA: Final = b"\r\n.\r\n"
_FINAL_DOT_BYTES: Final = 3
#: Lines of equal length, as in base64, are checked in runs of up to this size.
_MAX_RUN_LINES: Final = 1024
_MAX_RUN_BYTES: Final = 128 * 1024
#: Other lines are checked in blocks of this size, each extended to the end of its line.
_BLOCK_BYTES: Final = 4096
#: Text near a dot probably has more dots, so a window of it is searched in one call. Each window is twice the last.
_MIN_DOT_WINDOW_BYTES: Final = 512
_MAX_DOT_WINDOW_BYTES: Final = 4096

_BARE_LF_AND_DOT: Final = re.compile(rb"(?<!\r)\n\.")
_CRS_AND_LF: Final = re.compile(rb"\r+\n")


def has_bare_cr_or_lf(content: bytes) -> bool:
    """Return whether *content* has a CR or LF outside a CRLF (RFC 5321 §2.3.8)."""
    # Searching for CR and LF separately is twice as fast as searching for CRLF. Evenly spaced CRLFs can be blanked out
    # without any search, which is several times faster again.
    start = 0
    while start < len(content):
        end = content.find(b"\n", start + _BLOCK_BYTES) + 1 or len(content)
        line_bytes = content.find(b"\n", start) + 1 - start
        if end < len(content) and line_bytes > 2 and (end - start) % line_bytes == 0:
            line_count = _count_spaced_crlfs(content, start, line_bytes)
            run_end = start + line_count * line_bytes
            if run_end >= end:
                end, run = run_end, bytearray(memoryview(content)[start:run_end])
                run[line_bytes - 2 :: line_bytes] = run[line_bytes - 1 :: line_bytes] = bytearray(line_count)
                if _CR not in run and _LF not in run:  # otherwise there may just be shorter lines in between
                    start = end
                    continue
        block = content[start:end]
        if block.replace(b"\r", b"").replace(b"\n", b"\r\n") != block:
            return True
        start = end
    return False


def _count_spaced_crlfs(content: bytes, start: int, spacing_bytes: int) -> int:
    """Return how many consecutive pieces of *spacing_bytes* from *start* end with CRLF, up to the limits of a run."""
    end = start + min(_MAX_RUN_LINES * spacing_bytes, _MAX_RUN_BYTES)
    crs = content[start + spacing_bytes - 2 : end : spacing_bytes]
    lfs = content[start + spacing_bytes - 1 : end : spacing_bytes]
    if crs == b"\r" * len(crs) and lfs == b"\n" * len(lfs):  # the usual case, and much faster than stripping
        return len(lfs)
    return min(len(crs) - len(crs.lstrip(b"\r")), len(lfs) - len(lfs.lstrip(b"\n")))


def has_long_line(content: bytes) -> bool:
    """Return whether any line exceeds 998 octets, excluding CRLF (RFC 5321 §4.5.3.1.6)."""
    start = previous_step_bytes = 0
    while len(content) - start > MAX_LINE_BYTES:
        # Every line that ends in this window is short enough, so skip to the last one.
        line_end = content.rfind(b"\r\n", start, start + MAX_LINE_BYTES + 2)
        if line_end < 0:
            return True
        step_bytes, start = line_end + 2 - start, line_end + 2
        if step_bytes == previous_step_bytes:  # the lines probably have equal lengths, so try all further steps at once
            start += step_bytes * _count_spaced_crlfs(content, start, step_bytes)
        previous_step_bytes = step_bytes
    return False


def normalize_line_endings(content: bytes) -> bytes:
    """Convert bare CR and LF to CRLF. Returns the same object if there are none."""
    if not has_bare_cr_or_lf(content):
        return content
    return content.replace(b"\r\n", b"\n").replace(b"\r", b"\n").replace(b"\n", b"\r\n")


def repair_line_endings(content: bytes, *, dot_stuffed: bool) -> bytes:
    """Convert a client's nonstandard line endings to CRLF.

    An LF preceded by any number of CRs ends a line. A bare CR ends a line in the body (as in progress output), but
    becomes a space in the headers to prevent header injection.

    Args:
        dot_stuffed: Whether the content arrived through DATA (RFC 5321 §4.5.2).
    """
    if dot_stuffed:
        content = _BARE_LF_AND_DOT.sub(b"\n", content)
    header, separator, body = _CRS_AND_LF.sub(b"\n", content).partition(b"\n\n")
    return b"".join((header.replace(b"\r", b" "), separator, body.replace(b"\r", b"\n"))).replace(b"\n", b"\r\n")


def has_long_header_line(content: bytes) -> bool:
    """Return whether any header line exceeds ``MAX_HEADER_LINE_BYTES``."""
    header = content.partition(b"\r\n\r\n")[0]
    return len(header) > MAX_HEADER_LINE_BYTES and max(map(len, header.split(b"\r\n"))) > MAX_HEADER_LINE_BYTES


def find_leading_dot(content: bytes, start: int = 0) -> int:
    """Return the offset of the first CRLF from *start* that is followed by a dot, or -1.

    Base64 has no dots, and searching for a single byte skips it many times faster than searching for three.
    """
    window_bytes = _MIN_DOT_WINDOW_BYTES
    while (dot := content.find(_DOT, start)) >= 0:
        position = content.find(b"\r\n.", max(dot - 2, start), dot + window_bytes)
        if position >= 0:
            return position
        start = dot + window_bytes - 2
        window_bytes = min(2 * window_bytes, _MAX_DOT_WINDOW_BYTES)
    return -1


def _double_leading_dots(content: bytes) -> bytes:
    return content if find_leading_dot(content) < 0 else content.replace(b"\r\n.", b"\r\n..")


def stuff_dots(content: bytes) -> bytes:
    """Dot-stuff *content* for DATA and terminate it with CRLF.CRLF.

    Args:
        content: Must have CRLF line endings; see ``normalize_line_endings``.
    """
    stuffed_content = _double_leading_dots(content)
    first_dot = b"." if content.startswith(b".") else b""
    # Empty content is just the final dot, which is already at the start of a line (RFC 5321 §4.1.1.4).
    end_marker = b".\r\n" if not content or content.endswith(b"\r\n") else b"\r\n.\r\n"
    return b"".join((first_dot, stuffed_content, end_marker))


class DotStuffer:
    """The streaming version of ``stuff_dots``."""

    def __init__(self) -> None:
        self._tail = b"\r\n"  # end of the previous block; content starts on a new line

    def feed(self, block: bytes) -> bytes:
        """Dot-stuff the next block of content and return it."""
        tail, self._tail = self._tail, (self._tail + block[-2:])[-2:]
        if find_leading_dot(tail + block[:2]) < 0:
            return _double_leading_dots(block)
        return _double_leading_dots(tail + block)[len(tail) :]

    def finish(self) -> bytes:
        """Return the end-of-data marker."""
        return b".\r\n" if self._tail == b"\r\n" else b"\r\n.\r\n"


class IncomingContent:
    """A size-limited buffer that holds a single copy of incoming content.

    Attributes:
        size_bytes: The number of octets buffered.
        drained_bytes: The number of octets already returned by ``drain``.
        finished: Whether the end of DATA or of the current chunk was reached.
        dropped: Whether the content was discarded as oversized or rejected.
    """

    #: Trailing octets that ``drain`` keeps because they may belong to the terminator.
    _RETAINED_BYTES: ClassVar[int] = 0

    def __init__(self, limit_bytes: int) -> None:
        self.size_bytes = 0
        self.drained_bytes = 0
        self.finished = False
        self.dropped = False
        self._limit_bytes = limit_bytes
        self._buffer = BytesIO()

    def feed(self, data: bytes, start: int = 0) -> int:
        """Consume input from offset *start* until the content ends; return the offset of the first unread byte."""
        raise NotImplementedError

    def drop(self) -> None:
        """Discard the content, but keep scanning for its end."""
        self.dropped = True
        self.size_bytes = 0
        self._buffer = BytesIO()

    def drain(self) -> bytes:
        """Remove and return the raw buffered octets, which still count toward the size limit.

        After a drain, ``take`` also returns raw octets.
        """
        buffer, end = self._buffer, max(self.size_bytes - self._RETAINED_BYTES, 0)
        buffer.seek(end)
        self._buffer = BytesIO()
        self.size_bytes = self._buffer.write(buffer.read())
        buffer.truncate(end)  # unlike a slice, this copies nothing
        self.drained_bytes += end
        self._limit_bytes -= end
        return buffer.getvalue()

    def take(self) -> bytes | None:
        """Return the content without copying it, or ``None`` if it was dropped."""
        return None if self.dropped else self._buffer.getvalue()

    def _append(self, data: memoryview) -> None:
        if self.size_bytes + len(data) > self._limit_bytes:
            self.drop()
        elif not self.dropped:
            self.size_bytes += self._buffer.write(data)


class DataContent(IncomingContent):
    """Content received through DATA, with dot-stuffing removed."""

    _RETAINED_BYTES: ClassVar[int] = len(_END_OF_DATA) - 1

    def __init__(self, max_size_bytes: int) -> None:
        # Unstuffed content is at least 3/4 of the wire size (the worst case is a ``..`` line), so anything beyond this
        # is certainly too big.
        super().__init__(max_size_bytes * 4 // 3 + len(_END_OF_DATA))
        self._max_size_bytes = max_size_bytes
        # The last octets seen. Starts with the DATA command's CRLF, so that an immediate dot ends an empty message.
        self._tail = b"\r\n"
        self._single_block = b""  # fast path: most messages arrive in one block
        self._dot_stuffed = False  # whether any line may start with a stuffed dot

    def feed(self, data: bytes, start: int = 0) -> int:
        """See ``IncomingContent``."""
        overlap = self._tail + data[start : start + len(_END_OF_DATA) - 1]
        end = overlap.find(_END_OF_DATA)
        if end >= 0:
            end_offset = start + end + len(_END_OF_DATA) - len(self._tail)
        else:
            self._dot_stuffed = self._dot_stuffed or overlap.find(b"\r\n.") >= 0
            end_offset = self._find_end(data, start)
        if end_offset < 0:
            self._append(memoryview(data)[start:])
            self._tail = overlap[-4:] if len(data) - start < 4 else data[-4:]
            return len(data)
        self.finished = True
        if self.size_bytes or self.dropped:
            self._append(memoryview(data)[start:end_offset])
        else:
            self._single_block = data[start : max(end_offset - _FINAL_DOT_BYTES, start)]
        return end_offset

    def _find_end(self, data: bytes, start: int) -> int:
        """Return the offset after the first CRLF.CRLF, or -1 if there is none.

        The search starts at the first line that begins with a dot, which is usually the terminator itself.
        """
        dot_position = find_leading_dot(data, start)
        if dot_position < 0:
            return -1
        end = data.find(_END_OF_DATA, dot_position)
        self._dot_stuffed = self._dot_stuffed or end != dot_position
        return end if end < 0 else end + len(_END_OF_DATA)

    def take(self) -> bytes | None:
        """Return the content, as in ``IncomingContent.take``. Call this only after all of it has arrived."""
        if self.dropped:
            return None
        content = self._single_block
        if self.size_bytes:
            self._buffer.truncate(max(self.size_bytes - _FINAL_DOT_BYTES, 0))
            content = self._buffer.getvalue()
            self._buffer = BytesIO()
        if self._dot_stuffed and not self.drained_bytes:
            if content.startswith(b"."):
                content = content[1:]  # a separate statement, to avoid holding a third copy
            content = content.replace(b"\r\n.", b"\r\n")
        return content if len(content) <= self._max_size_bytes else None


class ChunkedContent(IncomingContent):
    """Content received as BDAT chunks."""

    _remaining_bytes = 0

    def begin_chunk(self, size_bytes: int) -> None:
        """Expect a chunk of *size_bytes* octets."""
        self._remaining_bytes = size_bytes
        self.finished = not size_bytes

    def feed(self, data: bytes, start: int = 0) -> int:
        """See ``IncomingContent``."""
        end_offset = min(start + self._remaining_bytes, len(data))
        self._append(memoryview(data)[start:end_offset])
        self._remaining_bytes -= end_offset - start
        self.finished = not self._remaining_bytes
        return end_offset


def validate_content(
    content: bytes, repairs: Collection[str], *, dot_stuffed: bool
) -> tuple[bytes, tuple[str, ...], Reply | None]:
    """Validate and repair the lines of *content* (RFC 5321 §2.3.8, §4.5.3.1.6).

    Args:
        repairs: The repairs that ``smtp-repair`` allows.
        dot_stuffed: Whether the content arrived through DATA.

    Returns:
        The content, the repairs applied, and a rejection reply or ``None``.
    """
    repaired: tuple[str, ...] = ()
    if has_bare_cr_or_lf(content):
        if "line-ends" not in repairs:
            return content, repaired, codes.BARE_LINE_END
        content = repair_line_endings(content, dot_stuffed=dot_stuffed)
        repaired = ("line-ends",)
    if _NUL in content:
        return content, repaired, codes.NUL_IN_CONTENT  # RFC 2045 §2.7, §2.8: not allowed in 7bit or 8bit data
    if has_long_line(content):
        if "long-lines" not in repairs or has_long_header_line(content):
            return content, repaired, codes.LONG_CONTENT_LINE
        repaired += ("long-lines",)
    return content, repaired, None
