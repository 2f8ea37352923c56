"""Validate a large message and stream it to the message store as it arrives (``storage-policy``).

Only the headers and the latest chunk stay in memory. The content is durable before its JSON is published.
"""

from __future__ import annotations

from typing import NamedTuple

from mtaq.model.errors import StoreError, StoreFull
from mtaq.model.reply import Reply
from mtaq.model.stored_key import StoredKey
from mtaq.protocols.mime.headers import MAX_HEADER_BYTES, body_start, header_end
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.content_lines import ContentDecoder
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.storage.content.store import ContentWriter


class StoredContent(NamedTuple):
    """The headers and key of durably stored content."""

    header: bytes
    key: StoredKey


class StreamedMessage:
    """The content of one transaction while it is streamed to the store."""

    def __init__(
        self, transaction: MailTransaction, writer: ContentWriter, decoder: ContentDecoder, *, max_size_bytes: int
    ) -> None:
        self.transaction = transaction
        self._writer = writer
        self._decoder = decoder
        self._max_size_bytes = max_size_bytes
        self._header = b""

    async def write_chunk(self, data: bytes) -> Reply | None:
        """Write a chunk of raw content; return a rejection if the content is invalid.

        Raises:
            StoreError: The write failed.
        """
        await self._write(self._decoder.feed(data))
        return self._decoder.rejection

    async def _write(self, data: bytes) -> None:
        if len(self._header) < MAX_HEADER_BYTES and header_end(self._header) == len(self._header):
            start = self._header + data  # with a low threshold, the headers span several chunks
            self._header = start[: body_start(start)]
        if data:
            await self._writer.write(data)

    async def finish(self, data: bytes) -> StoredContent | Reply:
        """Write the last chunk; return the stored content or a rejection.

        Raises:
            StoreError: The content could not be made durable.
        """
        await self._write(self._decoder.finish(data))
        rejection = codes.TOO_BIG if self._writer.size_bytes > self._max_size_bytes else self._decoder.rejection
        if rejection is not None:
            return rejection
        self.transaction.repaired += self._decoder.repaired
        key = await self._writer.finish()
        return StoredContent(self._header, key._replace(header_bytes=len(self._header)))

    async def abort(self) -> None:
        """Discard the partially written content."""
        await self._writer.abort()


def store_error_reply(error: StoreError) -> Reply:
    """Return the transient reply for a message store failure."""
    return codes.NO_STORAGE if isinstance(error, StoreFull) else codes.TRY_LATER
