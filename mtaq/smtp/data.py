# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Content on the wire: where it ends, its dots, its lines (RFC 5321 §4.5.2, §2.3.8; RFC 3030).

Content comes by DATA up to its final dot, or in BDAT chunks. Both are fed what comes and say when they are finished:
only CRLF.CRLF ends DATA, whoever sends, and only its size a chunk. Content beyond the limit is forgotten while it comes
in. All works on whole contents or whole blocks, never line by line. Nothing raises.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from io import BytesIO
from typing import ClassVar, Final

from mtaq.model.reply import Reply
from mtaq.smtp import codes

#: RFC 5321 §4.5.3.1.6: 1000 octets with CRLF, a dot added for transparency not counted.
LINE_MAX: Final = 998
#: Where longer lines are taken, what one of the header section may have; Postfix keeps as much of a field.
HEADER_LINE_MAX: Final = 102_400

#: As numbers: ``in`` with bytes on its left raises and catches an exception first.
_CR: Final = 13
_LF: Final = 10
_NUL: Final = 0
_END: Final = b"\r\n.\r\n"
_FINAL_DOT_BYTES: Final = 3
#: So much, and the rest of its last line, is copied at once where a copy is searched.
_BLOCK_BYTES: Final = 64 * 1024

_BARE_LF_AND_DOT: Final = re.compile(rb"(?<!\r)\n\.")
_CRS_AND_LF: Final = re.compile(rb"\r+\n")


def has_bare_cr_or_lf(content: bytes) -> bool:
    """Is there a CR or LF that is not part of a CRLF (RFC 5321 §2.3.8)?"""
    # Overwriting every CRLF and looking at the rest takes half as long as taking them away, a quarter of counting them.
    start = 0
    while start < len(content):
        end = content.find(b"\n", start + _BLOCK_BYTES) + 1 or len(content)
        rest = content[start:end].replace(b"\r\n", b"  ")
        if _CR in rest or _LF in rest:
            return True
        start = end
    return False


def has_long_line(content: bytes) -> bool:
    """Is a line longer than 998 octets, its CRLF not counted (RFC 5321 §4.5.3.1.6)?"""
    start = 0
    while len(content) - start > LINE_MAX:
        # All lines that end inside this window are short enough, so the last of them is a safe place to go on from.
        line_end = content.rfind(b"\r\n", start, start + LINE_MAX + 2)
        if line_end < 0:
            return True
        start = line_end + 2
    return False


def normalise_line_ends(content: bytes) -> bytes:
    """Return *content* with every lone CR or LF made CRLF; the same object when there is none."""
    if not has_bare_cr_or_lf(content):
        return content
    return content.replace(b"\r\n", b"\n").replace(b"\r", b"\n").replace(b"\n", b"\r\n")


def mend_line_ends(content: bytes, *, dotted: bool) -> bytes:
    """
    Return *content* of a client that ends lines otherwise than with CRLF, as it was meant.

    LF ends a line, however many CRs are in front of it. A lone CR ends one in the body, as in the output of programs
    that show their progress; in the header section it is a blank, so that no value becomes a field.

    Args:
        dotted: It came by DATA, so a dot at the start of a line was added (RFC 5321 §4.5.2).
    """
    if dotted:
        content = _BARE_LF_AND_DOT.sub(b"\n", content)
    header, gap, body = _CRS_AND_LF.sub(b"\n", content).partition(b"\n\n")
    return b"".join((header.replace(b"\r", b" "), gap, body.replace(b"\r", b"\n"))).replace(b"\n", b"\r\n")


def has_long_header_line(content: bytes) -> bool:
    """Is a line of the header section longer than ``HEADER_LINE_MAX``?"""
    header = content.partition(b"\r\n\r\n")[0]
    return len(header) > HEADER_LINE_MAX and max(map(len, header.split(b"\r\n"))) > HEADER_LINE_MAX


def stuff_dots(content: bytes) -> bytes:
    """
    Return what DATA sends for *content*: dots doubled, a final CRLF ensured, CRLF.CRLF at the end.

    Args:
        content: With CRLF line ends only; see ``normalise_line_ends``.
    """
    stuffed = content.replace(b"\r\n.", b"\r\n..")
    first_dot = b"." if content.startswith(b".") else b""
    # An empty content is just the final dot: it stands at a line's start already (RFC 5321 §4.1.1.4).
    end = b".\r\n" if not content or content.endswith(b"\r\n") else b"\r\n.\r\n"
    return b"".join((first_dot, stuffed, end))


class DotStuffer:
    """Does what ``stuff_dots`` does for content that comes in blocks."""

    def __init__(self) -> None:
        self._tail = b"\r\n"  # the last octets before the next block: content begins a line

    def feed(self, block: bytes) -> bytes:
        """Return what DATA sends for the next *block*."""
        known = len(self._tail)
        joined = self._tail + block
        self._tail = joined[-2:]
        return joined.replace(b"\r\n.", b"\r\n..")[known:]

    def finish(self) -> bytes:
        """Return what ends the content."""
        return b".\r\n" if self._tail == b"\r\n" else b"\r\n.\r\n"


class IncomingContent:
    """Octets of one content as they come in, up to a limit; memory is about once their size.

    Attributes:
        size_bytes: Octets held.
        drained_bytes: Octets handed over before the end.
        finished: The end has come, of DATA or of a chunk; nothing after it was taken.
        dropped: Everything is forgotten: more came than the limit, or nobody wants it.
    """

    #: The last octets may be part of the end.
    _KEPT_BYTES: ClassVar[int] = 0

    def __init__(self, limit_bytes: int) -> None:
        self.size_bytes = 0
        self.drained_bytes = 0
        self.finished = False
        self.dropped = False
        self._limit_bytes = limit_bytes
        self._buffer = BytesIO()

    def feed(self, data: bytes, start: int = 0) -> int:
        """Take *data* from offset *start* on, up to the end of the content; return the offset behind what was taken."""
        raise NotImplementedError

    def drop(self) -> None:
        """Forget the content; its end is still looked for."""
        self.dropped = True
        self.size_bytes = 0
        self._buffer = BytesIO()

    def drain(self) -> bytes:
        """Hand over what has come of it, as it came; ``take`` returns the rest so, too. The limit holds for all."""
        octets = self._buffer.getvalue()
        end = max(len(octets) - self._KEPT_BYTES, 0)
        self._buffer = BytesIO()
        self.size_bytes = self._buffer.write(octets[end:])
        self.drained_bytes += end
        self._limit_bytes -= end
        return octets[:end]

    def take(self) -> bytes | None:
        """Hand over the content, without a copy; ``None`` when it was dropped."""
        return None if self.dropped else self._buffer.getvalue()

    def _append(self, data: memoryview) -> None:
        if self.size_bytes + len(data) > self._limit_bytes:
            self.drop()
        elif not self.dropped:
            self.size_bytes += self._buffer.write(data)


class DataContent(IncomingContent):
    """What follows DATA, without the dots that were added to it."""

    _KEPT_BYTES: ClassVar[int] = len(_END) - 1

    def __init__(self, max_size_bytes: int) -> None:
        # Undotted content is at least 3/4 of what came (a line ``..`` CRLF is the worst): beyond this it is too big
        # however the octets were cut into blocks.
        super().__init__(max_size_bytes * 4 // 3 + len(_END))
        self._max_size_bytes = max_size_bytes
        # The last octets seen. The CRLF of the DATA command counts: a dot right after it ends an empty content.
        self._tail = b"\r\n"
        self._whole = b""  # what came in one block, as most messages do
        self._dotted = False  # a line may begin with an added dot

    def feed(self, data: bytes, start: int = 0) -> int:
        """See ``IncomingContent``."""
        overlap = self._tail + data[start : start + len(_END) - 1]
        end = overlap.find(_END)
        if end >= 0:
            stop = start + end + len(_END) - len(self._tail)
        else:
            self._dotted = self._dotted or overlap.find(b"\r\n.") >= 0
            stop = self._find_stop(data, start)
        if stop < 0:
            self._append(memoryview(data)[start:])
            self._tail = overlap[-4:] if len(data) - start < 4 else data[-4:]
            return len(data)
        self.finished = True
        if self.size_bytes or self.dropped:
            self._append(memoryview(data)[start:stop])
        else:
            self._whole = data[start : max(stop - _FINAL_DOT_BYTES, start)]
        return stop

    def _find_stop(self, data: bytes, start: int) -> int:
        """Return the offset behind the first CRLF.CRLF, or -1; most contents have no other dot at a line's start."""
        dot = data.find(b"\r\n.", start)
        if dot < 0:
            return -1
        end = data.find(_END, dot)
        self._dotted = self._dotted or end != dot
        return end if end < 0 else end + len(_END)

    def take(self) -> bytes | None:
        """See ``IncomingContent``; to be called once it is finished."""
        if self.dropped:
            return None
        content = self._whole
        if self.size_bytes:
            self._buffer.truncate(max(self.size_bytes - _FINAL_DOT_BYTES, 0))
            content = self._buffer.getvalue()
            self._buffer = BytesIO()
        if self._dotted and not self.drained_bytes:
            if content.startswith(b"."):
                content = content[1:]  # apart from the next line, so that no third copy exists
            content = content.replace(b"\r\n.", b"\r\n")
        return content if len(content) <= self._max_size_bytes else None


class ChunkedContent(IncomingContent):
    """What the BDAT chunks of one transaction bring."""

    _left_bytes = 0

    def begin_chunk(self, size_bytes: int) -> None:
        """Take so many octets more."""
        self._left_bytes = size_bytes
        self.finished = not size_bytes

    def feed(self, data: bytes, start: int = 0) -> int:
        """See ``IncomingContent``."""
        stop = min(start + self._left_bytes, len(data))
        self._append(memoryview(data)[start:stop])
        self._left_bytes -= stop - start
        self.finished = not self._left_bytes
        return stop


def examined(content: bytes, repairs: Collection[str], *, dotted: bool) -> tuple[bytes, tuple[str, ...], Reply | None]:
    """
    Look at the lines of *content* (RFC 5321 §2.3.8, §4.5.3.1.6).

    Args:
        repairs: What may be repaired, as ``smtp-repair`` names it.
        dotted: It came by DATA.

    Returns:
        The content, what of it was repaired, and why it is refused all the same, or ``None``.
    """
    repaired: tuple[str, ...] = ()
    if has_bare_cr_or_lf(content):
        if "line-ends" not in repairs:
            return content, repaired, codes.BARE_LINE_END
        content = mend_line_ends(content, dotted=dotted)
        repaired = ("line-ends",)
    if _NUL in content:
        return content, repaired, codes.NUL_IN_CONTENT  # RFC 2045 §2.7, §2.8: neither 7bit nor 8bit data hold it
    if has_long_line(content):
        if "long-lines" not in repairs or has_long_header_line(content):
            return content, repaired, codes.LONG_CONTENT_LINE
        repaired += ("long-lines",)
    return content, repaired, None
