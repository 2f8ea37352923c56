"""CRLF normalization for content that is streamed from the message store."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

from mtaq.model.message import StoredBody
from mtaq.protocols.smtp.data import normalize_line_endings


class _Normalizer:
    """Converts line endings to CRLF block by block, allowing for a CRLF that is split across two blocks."""

    def __init__(self, preceding_bytes: bytes) -> None:
        self._after_cr = preceding_bytes.endswith(b"\r")

    def feed(self, block: bytes) -> bytes:
        rest = block.removeprefix(b"\n") if self._after_cr else block
        self._after_cr = block.endswith(b"\r")
        return normalize_line_endings(rest)


def normalize_body_line_endings(body: StoredBody, header: bytes) -> StoredBody:
    """Return the stored body with every bare CR or LF converted to CRLF. *header* is the content before it.

    ``size_bytes`` remains the stored size. That is enough for SIZE, an estimate (RFC 1870), but not for BDAT.
    """

    def iter_blocks() -> Iterator[bytes]:
        return filter(None, map(_Normalizer(header).feed, body.blocks()))

    async def stream() -> AsyncIterator[bytes]:
        normalizer = _Normalizer(header)
        async for block in body.stream():
            if normalized_block := normalizer.feed(block):
                yield normalized_block

    return StoredBody(body.size_bytes, iter_blocks, stream, body.key, body.stream_unverified)
