"""Incrementally decode and validate content that is too large to hold in memory.

This is the streaming equivalent of ``DataContent.take`` and ``validate_content``. Invalid content sets ``rejection``
instead of raising, and the rest is discarded.
"""

from __future__ import annotations

from collections.abc import Collection

from mtaq.model.reply import Reply
from mtaq.smtp.data import examined

#: An unterminated line longer than this is processed in pieces.
_LONGEST = 65_536
#: Prepended to later blocks so that they are not mistaken for headers.
_NO_HEADER = b"\r\n\r\n"


class ContentLines:
    """A streaming decoder for one message.

    Attributes:
        rejection: The reply to reject the message with, or ``None``.
        repaired: The ``smtp-repair`` repairs applied.
    """

    def __init__(self, repairs: Collection[str], *, dotted: bool, binary: bool) -> None:
        """Create a decoder.

        Args:
            repairs: The allowed repairs.
            dot_stuffed: Whether the content arrives through DATA.
            binary: Whether the content is BINARYMIME, which has no line structure (RFC 3030 §3).
        """
        self.fault: Reply | None = None
        self.repaired: tuple[str, ...] = ()
        self._repairs = repairs
        self._dotted = dotted
        self._binary = binary
        self._rest = b""
        self._is_first = self._begins_line = True

    def feed(self, octets: bytes) -> bytes:
        """Consume *octets* and return the content decoded so far."""
        if self._binary or self.fault is not None:
            return octets if self.fault is None else b""
        joined = self._rest + octets
        end = joined.rfind(b"\n") + 1
        if not end and len(joined) > _LONGEST:
            end = len(joined) - joined.endswith(b"\r")
        self._rest = joined[end:]
        return self._examined(joined[:end])

    def finish(self, octets: bytes) -> bytes:
        """Consume the last octets, excluding the final dot, and return the remaining content."""
        if self._binary:
            return octets
        last, self._rest = self._rest + octets, b""
        return self._examined(last)

    def _examined(self, block: bytes) -> bytes:
        if not block or self.fault is not None:
            return b""
        if self._dotted:
            if self._begins_line and block.startswith(b"."):
                block = block[1:]
            block = block.replace(b"\r\n.", b"\r\n")
        self._begins_line = block.endswith(b"\n")
        before = b"" if self._is_first else _NO_HEADER
        self._is_first = False
        block, repaired, self.fault = examined(before + block, self._repairs, dotted=self._dotted)
        self.repaired = tuple(dict.fromkeys((*self.repaired, *repaired)))
        return block[len(before) :] if self.fault is None else b""
