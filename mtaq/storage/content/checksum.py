"""The checksums in message store keys, which detect damaged objects (``storage-checksum``)."""

from __future__ import annotations

import hashlib

import xxhash

from mtaq.config.storage import ChecksumAlgorithm
from mtaq.model.stored_key import XXH3_PREFIX, StoredKey


class Checksum:
    """A running checksum. ``str`` returns it as it appears in a key."""

    def __init__(self, algorithm: ChecksumAlgorithm, data: bytes = b"") -> None:
        self._prefix = XXH3_PREFIX if algorithm == "xxh3" else ""
        self._hasher = xxhash.xxh3_128(data) if algorithm == "xxh3" else hashlib.sha256(data)

    @classmethod
    def for_key(cls, key: StoredKey, data: bytes = b"") -> Checksum:
        """Start a checksum with the algorithm of *key*."""
        return cls("xxh3" if key.checksum.startswith(XXH3_PREFIX) else "sha256", data)

    def update(self, data: bytes) -> None:
        """Add the next block of the object."""
        self._hasher.update(data)

    def __str__(self) -> str:
        return self._prefix + self._hasher.hexdigest()
