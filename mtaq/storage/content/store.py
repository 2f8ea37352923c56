"""Streaming access to the message store for the SMTP server, delivery workers and scripts.

I/O runs in a dedicated thread pool, so a hung store cannot block other work. ``StoreUnavailable`` is transient;
``ContentLost`` is not.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import ParamSpec, TypeVar

from mtaq.config.storage import ChecksumAlgorithm, StorageAddress, StorageOptions
from mtaq.model.errors import ContentLost, StoreError, StoreUnavailable
from mtaq.model.message import StoredBody
from mtaq.model.stored_key import StoredKey, get_origin_store_id, new_object_name
from mtaq.protocols.mime.headers import MAX_HEADER_BYTES, body_start
from mtaq.storage.content.checksum import Checksum
from mtaq.storage.content.directory import DirectoryBackend
from mtaq.storage.content.objects import StorageBackend, Upload
from mtaq.storage.content.space import SpaceGuard

P = ParamSpec("P")
T = TypeVar("T")

#: Up to this size, reading an object costs little more than checking that it exists.
MAX_PRELOAD_BYTES = 256 << 10


class MessageStore:
    """A message store.

    Attributes:
        backend: The blocking storage backend.
        guard: Limits what ``put`` and ``open_writer`` accept. Scripts have none: their mail is already accepted.
        algorithm: The checksum in the keys that ``put`` and ``open_writer`` issue. Reading accepts either.
    """

    def __init__(self, address: StorageAddress, *, timeout_s: float, threads: int) -> None:
        """Use the store at *address*; no I/O happens until it is needed.

        Args:
            timeout_s: Timeout for each block.
            threads: Maximum concurrent reads and writes.

        Raises:
            ConfigError: A required library is not installed.
        """
        self.backend: StorageBackend
        if address.kind == "dir":
            self.backend = DirectoryBackend(address.location, address.depth)
        else:
            from mtaq.storage.content.bucket import BucketBackend

            self.backend = BucketBackend(address, timeout_s=timeout_s)
        self.guard: SpaceGuard | None = None
        self.algorithm: ChecksumAlgorithm = "sha256"
        self._address = address
        self._timeout_s = timeout_s
        self._executor = ThreadPoolExecutor(threads, thread_name_prefix="store")

    async def close(self) -> None:
        """Shut down the thread pool without waiting for running operations."""
        self._executor.shutdown(wait=False, cancel_futures=True)

    async def run(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run *function* in the store's thread pool and return its result.

        Raises:
            StoreUnavailable: The operation timed out.
            StoreError: Propagated from *function*.
        """
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(self._timeout_s):
                return await loop.run_in_executor(self._executor, partial(function, *args, **kwargs))
        except TimeoutError:
            raise StoreUnavailable(f"the message store did not respond within {self._timeout_s:g} s") from None

    def read_id(self) -> str:
        """Return the store ID: 8 hex digits, equal for all processes that share the store. Blocks.

        Raises:
            StoreUnavailable: The store is unreachable or not mounted.
        """
        return hashlib.sha256(self.backend.identity()).hexdigest()[:8]

    async def store_id(self) -> str:
        """Like ``read_id``, without blocking the event loop."""
        return await self.run(self.read_id)

    def belongs_to_other_user(self) -> bool:
        """Return whether the store is a directory that the user of this process does not own. Blocks."""
        try:
            return self._address.kind == "dir" and os.stat(self._address.location).st_uid != os.geteuid()
        except OSError as error:
            return isinstance(error, PermissionError)

    # Writing.

    def open_writer(self) -> ContentWriter:
        """Return a writer that streams a new object into the store."""
        return ContentWriter(self)

    async def put(
        self, content: bytes, *, header_bytes: int = 0, copies: int = 0, name: str | None = None, checksum: str = ""
    ) -> StoredKey:
        """Store *content* and return its key; see ``StoredKey`` for the arguments.

        By default, the name is random and the checksum is computed.

        Raises:
            StoreUnavailable: The write failed.
        """

        def put() -> StoredKey:
            object_name = name or new_object_name(self.read_id())
            if self.guard is not None:
                self.guard.check(len(content))
            self.write(object_name, content, is_new=not name)
            if self.guard is not None:
                self.guard.record(len(content))
            content_checksum = checksum or str(Checksum(self.algorithm, content))
            return StoredKey(object_name, copies, header_bytes, len(content), content_checksum)

        return await self.run(put)

    def write(self, name: str, content: bytes, *, is_new: bool = False) -> None:
        """Write a whole object durably; see ``StorageBackend.begin_upload``. Blocks."""
        upload = self.backend.begin_upload(name, is_new=is_new)
        try:
            upload.write(content)
            upload.commit()
        except BaseException:
            upload.abort()
            raise

    # Reading.

    def _read(self, name: str, start: int, size_bytes: int) -> bytes:
        """Read part of an object. One that was written to a different store is reported as unavailable, not lost."""
        try:
            return self.backend.read(name, start, size_bytes)
        except ContentLost:
            origin_store_id = get_origin_store_id(name)
            if origin_store_id is None or origin_store_id == (own_store_id := self.read_id()):
                raise
            raise StoreUnavailable(
                f"the content is in message store {origin_store_id}, "
                f"but storage-address points to store {own_store_id}; "
                "all processes must share one store"
            ) from None

    def body(self, key: StoredKey) -> StoredBody:
        """Return a handle for streaming a stored message body. The key must include the object's size."""
        assert key.size_bytes is not None
        unverified = partial(self.stream, key._replace(checksum=""))
        return StoredBody(key.body_bytes, partial(self.iter_blocks, key), partial(self.stream, key), key, unverified)

    def iter_blocks(self, key: StoredKey) -> Iterator[bytes]:
        """Yield the stored content in chunks, skipping its first ``key.header_bytes`` bytes. Uses blocking I/O.

        Raises:
            ContentLost: The object is missing or corrupt. This is raised before the last block is yielded.
        """
        checksum, position, pending_block = Checksum.for_key(key), 0, b""
        size_bytes = self.backend.size(key.name) if key.size_bytes is None else key.size_bytes
        while position < size_bytes:
            data = self._read(key.name, position, min(self.backend.block_bytes, size_bytes - position))
            if not data:
                break
            if key.checksum:
                checksum.update(data)
            if pending_block:
                yield pending_block
            pending_block = data[max(key.header_bytes - position, 0) :]
            position += len(data)
        if position != size_bytes or key.checksum not in ("", str(checksum)):
            raise ContentLost(f"{key.name} in the message store is corrupt (size or checksum mismatch)")
        if pending_block:
            yield pending_block

    async def stream(self, key: StoredKey) -> AsyncIterator[bytes]:
        """Like ``iter_blocks``, without blocking the event loop."""
        blocks, size_bytes = self.iter_blocks(key), 0
        while (block := await self.run(next, blocks, None)) is not None:
            yield block
            size_bytes += len(block)
            if size_bytes == key.body_bytes:  # the last block is verified, so spare the thread another call
                return

    async def open_body(self, key: StoredKey) -> StoredBody:
        """Like ``body``, but first make sure that the object exists. A small one is read and verified at once.

        Raises:
            ContentLost: It is missing, or small and corrupt.
            StoreUnavailable: The store is unreachable.
        """
        assert key.size_bytes is not None
        if key.size_bytes > MAX_PRELOAD_BYTES:
            await self.check(key)
            return self.body(key)
        blocks = await self.run(list, self.iter_blocks(key))

        async def stream() -> AsyncIterator[bytes]:
            for block in blocks:
                yield block

        return StoredBody(key.body_bytes, blocks.__iter__, stream, key)

    async def check(self, key: StoredKey) -> None:
        """Check that the object exists.

        Raises:
            ContentLost: It is missing or empty.
            StoreUnavailable: The store is unreachable.
        """
        if key.size_bytes != 0 and not await self.run(self._read, key.name, 0, 1):
            raise ContentLost(f"{key.name} in the message store is empty")

    async def read_header(self, key: StoredKey) -> tuple[bytes, StoredKey]:
        """Return an object's headers, and a copy of its key with the header length and object size filled in.

        Raises:
            ContentLost: The object is missing.
        """
        head = await self.run(self._read, key.name, 0, MAX_HEADER_BYTES)
        size_bytes = await self.run(self.backend.size, key.name)
        end = body_start(head)
        return head[:end], key._replace(header_bytes=end, size_bytes=size_bytes)

    # Deleting.

    async def discard(self, key: StoredKey) -> None:
        """Delete unreferenced content. On failure, garbage collection removes it later."""
        with contextlib.suppress(StoreError):
            await self.run(self.backend.delete, [key.name])


def open_message_store(options: StorageOptions) -> MessageStore | None:
    """Create the configured message store, or return ``None`` if there is none."""
    if options.storage_address is None:
        return None
    store = MessageStore(options.storage_address, timeout_s=options.storage_timeout, threads=options.storage_threads)
    store.guard = SpaceGuard(store.backend, options)
    store.algorithm = options.storage_checksum
    return store


class ContentWriter:
    """Streams one object into the store.

    Attributes:
        size_bytes: Bytes written so far.
    """

    def __init__(self, store: MessageStore) -> None:
        self.size_bytes = 0
        self._store = store
        self._name = ""
        self._checksum = Checksum(store.algorithm)
        self._upload: Upload | None = None

    async def write(self, data: bytes) -> None:
        """Append *data*.

        Raises:
            StoreUnavailable: The write failed, and the upload must be aborted.
        """
        self.size_bytes += len(data)
        await self._store.run(self._write, data)

    def _open(self) -> Upload:
        if self._upload is None:
            self._name = new_object_name(self._store.read_id())
            self._upload = self._store.backend.begin_upload(self._name)
        return self._upload

    def _write(self, data: bytes) -> None:
        upload = self._open()
        if self._store.guard is not None:
            self._store.guard.check(len(data), uploaded_bytes=self.size_bytes - len(data))
        self._checksum.update(data)
        upload.write(data)

    async def finish(self) -> StoredKey:
        """Make the content durable and return its key.

        Raises:
            StoreUnavailable: The commit failed.
        """
        await self._store.run(self._commit)
        return StoredKey(self._name, size_bytes=self.size_bytes, checksum=str(self._checksum))

    def _commit(self) -> None:
        self._open().commit()
        if self._store.guard is not None:
            self._store.guard.record(self.size_bytes)

    async def abort(self) -> None:
        """Discard the upload. On failure, garbage collection removes it later."""
        upload, self._upload = self._upload, None
        if upload is not None:
            with contextlib.suppress(StoreError):
                await self._store.run(upload.abort)
