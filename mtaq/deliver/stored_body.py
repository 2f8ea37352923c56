"""Load a stored body just before it is sent, so that it is folded, converted and signed by the code for inline mail.

This happens once per transaction, when the server's extensions are known, so recipients that wait for a connection
hold no copy of their own. A small body is always loaded. A larger one is streamed, unless a scan shows that it
has to be changed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from mtaq.limits.memory import MemoryBudget, MemoryLease
from mtaq.model.errors import MtaqError
from mtaq.model.message import StoredBody
from mtaq.model.records import replace
from mtaq.model.stored_key import StoredKey
from mtaq.protocols.smtp.client_commands import PeerExtensions, Transaction
from mtaq.protocols.smtp.data import has_long_line

#: Loading a body of this size takes about as much memory as streaming it.
SMALL_BODY_BYTES = 2_500_000
#: Larger bodies are sent unchanged. Conversion takes up to eight times a body's size in memory.
MAX_LOADED_BYTES = 25_000_000
#: Well within the five minutes that a server waits for a command (RFC 5321 §4.5.3.2.7).
MEMORY_WAIT_S = 60.0
MAX_CACHED_SCANS = 1000


class NoMemoryForBody(MtaqError):
    """Other large messages have used the memory budget for ``MEMORY_WAIT_S``."""


class _BodyScan(NamedTuple):
    """The properties of a body that decide whether it can be sent unchanged."""

    has_long_line: bool
    is_ascii: bool
    ends_with_crlf: bool

    def can_send_unchanged(self, peer: PeerExtensions) -> bool:
        """Return whether the body needs no folding, no 7-bit encoding, and no BDAT to keep its unfinished last line."""
        needs_bdat = peer.chunking and not self.ends_with_crlf
        return not self.has_long_line and (self.is_ascii or peer.eightbitmime) and not needs_bdat


class BodyLoader:
    """Loads stored bodies for one process. Large bodies share a budget of ``MAX_LOADED_BYTES``."""

    def __init__(self) -> None:
        self.budget = MemoryBudget(MAX_LOADED_BYTES)
        self._scans: dict[StoredKey, _BodyScan] = {}

    async def load_if_needed(self, transaction: Transaction, peer: PeerExtensions, lease: MemoryLease) -> Transaction:
        """Return the transaction with its whole content in memory, or with its body still to be streamed.

        Args:
            lease: Grows by the size of a large body that is loaded.

        Raises:
            NoMemoryForBody: The message must wait.
            StoreError: The body cannot be read.
        """
        body = transaction.stored
        assert body is not None
        if body.size_bytes > MAX_LOADED_BYTES:
            return transaction
        if body.size_bytes > SMALL_BODY_BYTES:
            if transaction.body != "binarymime":
                scan = await self._scan(body)
                if scan.can_send_unchanged(peer):
                    return replace(transaction, stored=body._replace(is_ascii=scan.is_ascii))
            elif peer.chunking and peer.binarymime:
                return transaction
            if not await lease.reserve(body.size_bytes, timeout_s=MEMORY_WAIT_S):
                raise NoMemoryForBody
        return replace(transaction, content=await body.read(transaction.content), stored=None, stored_bytes=0)

    async def _scan(self, body: StoredBody) -> _BodyScan:
        if body.key in self._scans:
            return self._scans[body.key]
        is_long, is_ascii, last_line = False, True, b""
        async for block in (body.stream_unverified or body.stream)():
            data = last_line + block
            is_long, is_ascii = has_long_line(data), is_ascii and block.isascii()
            if is_long:
                break
            last_line = data[end + 2 :] if (end := data.rfind(b"\r\n")) >= 0 else data
        scan = _BodyScan(is_long, is_ascii, ends_with_crlf=not last_line)
        if body.key is not None and body.key.checksum:  # a script may replace its own files
            if len(self._scans) >= MAX_CACHED_SCANS:
                self._scans.clear()
            self._scans[body.key] = scan
        return scan


@dataclass(frozen=True, slots=True)
class StoredPreparation:
    """The ``Transaction.prepare_for_peer`` of stored mail: load the body, and then treat it as inline mail."""

    loader: BodyLoader
    fold_long_lines: Callable[[Transaction], Awaitable[Transaction]] = field(compare=False)
    convert_and_sign: Callable[[Transaction, PeerExtensions], Awaitable[Transaction]] | None

    async def __call__(self, transaction: Transaction, peer: PeerExtensions) -> Transaction:
        """Return the transaction ready to send. Its ``on_finished`` gives back any memory that it has reserved."""
        lease = MemoryLease(self.loader.budget)
        try:
            transaction = await self.loader.load_if_needed(transaction, peer, lease)
            if transaction.body != "binarymime" and has_long_line(transaction.content):
                transaction = await self.fold_long_lines(transaction)
            if self.convert_and_sign is not None:
                transaction = await self.convert_and_sign(transaction, peer)
        except BaseException:
            lease.release()
            raise
        return replace(transaction, prepare_for_peer=None, on_finished=lease.release)
