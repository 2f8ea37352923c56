"""Validate a large message and stream it to the message store as it arrives (``storage-policy``).

Only the headers and the latest chunk stay in memory. The content is durable before its JSON is published.
"""

from __future__ import annotations

from typing import NamedTuple

from mtaq.mime.headers import body_start
from mtaq.model.errors import StoreError, StoreFull
from mtaq.model.reply import Reply
from mtaq.model.stored_key import StoredKey
from mtaq.smtp import codes
from mtaq.smtp.content_lines import ContentLines
from mtaq.smtp.server_events import MailTransaction
from mtaq.store.content import Incoming


class StoredContent(NamedTuple):
    """The headers and key of durably stored content."""

    header: bytes
    key: StoredKey


class IncomingMail:
    """The content of one transaction while it is streamed to the store."""

    def __init__(
        self, transaction: MailTransaction, incoming: Incoming, lines: ContentLines, *, max_size_bytes: int
    ) -> None:
        self.transaction = transaction
        self._incoming = incoming
        self._lines = lines
        self._max_size_bytes = max_size_bytes
        self._header: bytes | None = None

    async def add(self, octets: bytes) -> Reply | None:
        """Write a chunk of raw content; return a rejection if the content is invalid.

        Raises:
            StoreError: The write failed.
        """
        await self._write(self._lines.feed(octets))
        return self._lines.fault

    async def _write(self, octets: bytes) -> None:
        if self._header is None:
            self._header = octets[: body_start(octets)]
        if octets:
            await self._incoming.write(octets)

    async def finish(self, octets: bytes) -> StoredContent | Reply:
        """Write the last chunk; return the stored content or a rejection.

        Raises:
            StoreError: The content could not be made durable.
        """
        await self._write(self._lines.finish(octets))
        fault = codes.TOO_BIG if self._incoming.size_bytes > self._max_size_bytes else self._lines.fault
        if fault is not None:
            return fault
        self.transaction.repaired += self._lines.repaired
        header = self._header or b""
        key = await self._incoming.finish()
        return StoredContent(header, key._replace(header_bytes=len(header)))

    async def abort(self) -> None:
        """Discard the partially written content."""
        await self._incoming.abort()


def not_kept(error: StoreError) -> Reply:
    """Return the transient reply for a message store failure."""
    return codes.NO_STORAGE if isinstance(error, StoreFull) else codes.TRY_LATER
