"""What a place for objects has to be able to do. ``store.folder`` and ``store.bucket`` are such places.

All of it waits for disks and networks, so it is for threads. Failures are ``StoreError``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import NamedTuple, Protocol

#: Names that mtaq gives to contents and notes. All others are those of scripts, and nobody sweeps them away.
is_ours = re.compile(r"[0-9a-f]{32}(?:~[0-9a-z~]+)?").fullmatch
#: Holds the store's identity. In a directory it also distinguishes a store from an empty mount point.
MARKER = ".mtaq-store"


class StoredObject(NamedTuple):
    """An object as a listing shows it.

    Attributes:
        modified_at: When it was written, timezone-aware.
    """

    name: str
    size_bytes: int
    modified_at: datetime


class Upload(Protocol):
    """An object on its way into the store; nobody sees it before ``commit``."""

    def write(self, octets: bytes) -> None:
        """Add *octets*."""

    def commit(self) -> None:
        """Make it an object; when this returns it survives a power cut."""

    def abort(self) -> None:
        """Forget it. Never fails."""


class Objects(Protocol):
    """A place for objects.

    Attributes:
        block_bytes: How much is best read at a time.
    """

    block_bytes: int

    def identity(self) -> bytes:
        """Return a value that is unique to this store, whichever path or URL it is reached by."""

    def begin(self, name: str) -> Upload:
        """Begin to write an object; one that has the name already is replaced."""

    def read(self, name: str, start: int, size_bytes: int) -> bytes:
        """Return some octets, fewer at the end of the object.

        Raises:
            ContentLost: There is no such object.
        """

    def size(self, name: str) -> int:
        """Return the size of an object.

        Raises:
            ContentLost: There is none.
        """

    def delete(self, names: Iterable[str]) -> None:
        """Delete objects; those that are gone already are no error."""

    def listed(self) -> Iterator[StoredObject]:
        """Yield the objects that mtaq has put there, those whose names begin alike one after the other."""
