"""The storage backend interface, implemented by ``mtaq.storage.content.directory`` and ``mtaq.storage.content.bucket``.

All methods block, and raise ``StoreError`` on failure.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import NamedTuple, Protocol

from mtaq.storage import catalogue

#: Matches mtaq's content and marker objects. Other names belong to scripts and are never garbage-collected.
is_managed_name = re.compile(r"[0-9a-f]{32}(?:~[0-9a-z~]+)?").fullmatch
#: Holds the store's identity. In a directory it also distinguishes a store from an empty mount point.
MARKER_NAME = catalogue.STORE_MARKER.name


class StoredObject(NamedTuple):
    """An entry in an object listing; ``modified_at`` is timezone-aware."""

    name: str
    size_bytes: int
    modified_at: datetime


class Upload(Protocol):
    """An upload in progress."""

    def write(self, data: bytes) -> None:
        """Append *data*."""

    def commit(self) -> None:
        """Make the object visible and durable."""

    def abort(self) -> None:
        """Discard the upload. Never raises."""


class StorageBackend(Protocol):
    """A store of named binary objects.

    Attributes:
        block_bytes: The preferred read size.
        max_note_batch: How many empty objects one thread should write in a row.
    """

    block_bytes: int
    max_note_batch: int

    def identity(self) -> bytes:
        """Return a value that is unique to this store, whichever path or URL it is reached by."""

    def begin_upload(self, name: str, *, is_new: bool = False) -> Upload:
        """Start writing an object, replacing any with the same name.

        Args:
            is_new: Whether nobody else knows the name, so that the object may be visible before it is complete.
        """

    def read(self, name: str, start: int, size_bytes: int) -> bytes:
        """Read up to *size_bytes* from offset *start*.

        Raises:
            ContentLost: The object does not exist.
        """

    def size(self, name: str) -> int:
        """Return the size of an object.

        Raises:
            ContentLost: The object does not exist.
        """

    def modified_at(self, name: str) -> datetime:
        """Return when one of mtaq's objects was last written.

        Raises:
            ContentLost: The object does not exist.
        """

    def touch(self, name: str) -> None:
        """Write an empty object, which need not survive a crash."""

    def rename_empty(self, old_name: str, new_name: str) -> None:
        """Like ``touch`` for *new_name* and ``delete`` for *old_name*, but the modification time may carry over."""

    def delete(self, names: Iterable[str]) -> None:
        """Delete objects, ignoring missing ones."""

    def measure_bytes(self) -> int:
        """Return the total size of mtaq's objects."""

    def list_objects(self) -> Iterator[StoredObject]:
        """Yield mtaq's objects, ordered so that names with a common prefix are adjacent."""
