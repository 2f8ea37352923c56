"""Incrementally decode and validate content that is too large to hold in memory.

This is the streaming equivalent of ``DataContent.take`` and ``validate_content``. Invalid content sets ``rejection``
instead of raising, and the rest is discarded.
"""

from __future__ import annotations

from collections.abc import Collection

from mtaq.model.reply import Reply
from mtaq.protocols.smtp.data import find_leading_dot, validate_content

#: An unterminated line longer than this is processed in pieces.
_MAX_PENDING_BYTES = 65_536
#: Prepended to later blocks so that they are not mistaken for headers.
_BODY_PREFIX = b"\r\n\r\n"


class ContentDecoder:
    """A streaming decoder for one message.

    Attributes:
        rejection: The reply to reject the message with, or ``None``.
        repaired: The repairs that were made to the content (see ``smtp-repair``).
    """

    def __init__(self, repairs: Collection[str], *, dot_stuffed: bool, binary: bool) -> None:
        """Create a decoder.

        Args:
            repairs: The allowed repairs.
            dot_stuffed: Whether the content arrives through DATA.
            binary: Whether the content is BINARYMIME, which has no line structure (RFC 3030 §3).
        """
        self.rejection: Reply | None = None
        self.repaired: tuple[str, ...] = ()
        self._repairs = repairs
        self._dot_stuffed = dot_stuffed
        self._is_binary = binary
        self._pending_bytes = b""
        self._is_first_block = self._at_line_start = True

    def feed(self, octets: bytes) -> bytes:
        """Consume *octets* and return the content decoded so far."""
        if self._is_binary or self.rejection is not None:
            return octets if self.rejection is None else b""
        if end := octets.rfind(b"\n") + 1:
            block, self._pending_bytes = b"".join((self._pending_bytes, memoryview(octets)[:end])), octets[end:]
        else:
            data = self._pending_bytes + octets
            end = len(data) - data.endswith(b"\r") if len(data) > _MAX_PENDING_BYTES else 0
            block, self._pending_bytes = data[:end], data[end:]
        return self._decode_block(block)

    def finish(self, octets: bytes) -> bytes:
        """Consume the last octets, excluding the final dot, and return the remaining content."""
        if self._is_binary:
            return octets
        final_bytes, self._pending_bytes = self._pending_bytes + octets, b""
        return self._decode_block(final_bytes)

    def _decode_block(self, block: bytes) -> bytes:
        if not block or self.rejection is not None:
            return b""
        if self._dot_stuffed:
            if self._at_line_start and block.startswith(b"."):
                block = block[1:]
            if find_leading_dot(block) >= 0:
                block = block.replace(b"\r\n.", b"\r\n")
        self._at_line_start = block.endswith(b"\n")
        prefix = b"" if self._is_first_block else _BODY_PREFIX
        self._is_first_block = False
        if validate_content(block, (), dot_stuffed=self._dot_stuffed)[2] is None:  # clean, so skip two copies
            return block
        block, repaired, self.rejection = validate_content(prefix + block, self._repairs, dot_stuffed=self._dot_stuffed)
        self.repaired = tuple(dict.fromkeys((*self.repaired, *repaired)))
        return block[len(prefix) :] if self.rejection is None else b""
