"""Host-wide claims, which ensure that only one process delivers a message at a time.

A claim locks one byte of a file, at the offset given by the key's first 62 bits, and the kernel releases it if the
process dies. A collision (about 1 in 10^12 at a million claims) only makes the second message wait.

Four lossy shared-memory tables accompany the locks, in files with these suffixes. They survive a crash but not a power
loss:

- *sending* marks content in transmission. A redelivery with this mark and no journal entry may be sent twice.
- *twins* (possible duplicates) marks keys that may have a duplicate, so that an unflagged copy also checks the
  journal. It is cleared when one eighth full.
- *equal* counts identical messages without an ID.
- *here* records the keys consumed on this host. In this table and the previous one, the newest key wins a collision.
"""

from __future__ import annotations

import mmap
import os
import struct
from pathlib import Path

from mtaq.broker.file_locks import RangeLocks, open_private

#: Size of the duplicate bitmap, and the number of marks after which it is cleared.
_TWINS = 1 << 23
_MOST_TWINS = _TWINS // 8
_COUNT_BYTES = 8
#: Slots in the sending table; only a few thousand are in use at once.
_SENDING = 1 << 20
#: Slots in the table of consumed keys, each a four-byte fingerprint.
_HERE = 1 << 20
#: A slot in the table of identical messages (fingerprint and count), and the number of slots.
_EQUAL = struct.Struct("<4sI")
_EQUALS = 1 << 20


class Claims:
    """The claims held by this process. Not thread-safe; create it after forking."""

    def __init__(self, path: Path) -> None:
        self._locks = RangeLocks(path)
        self._held: set[int] = set()
        self._twins = _shared_bytes(path.with_name(f"{path.name}.twins"), _COUNT_BYTES + _TWINS // 8)
        self._sending = _shared_bytes(path.with_name(f"{path.name}.sending"), _SENDING)
        self._here = _shared_bytes(path.with_name(f"{path.name}.here"), _HERE * 4)
        self._equal = _shared_bytes(path.with_name(f"{path.name}.equal"), _EQUALS * _EQUAL.size)

    def take(self, key: bytes) -> bool:
        """Claim *key*, a 32-byte digest; return false if any process, including this one, holds it."""
        offset = int.from_bytes(key[:8], "big") >> 2
        if offset in self._held or not self._locks.try_lock(offset):
            return False
        self._held.add(offset)
        return True

    def release(self, key: bytes) -> None:
        """Release a claim held by this object."""
        offset = int.from_bytes(key[:8], "big") >> 2
        self._held.remove(offset)
        self._locks.unlock(offset)

    def expect_twin(self, key: bytes) -> None:
        """Record for all processes that another copy of *key* may exist."""
        number = int.from_bytes(key[8:16], "big") % _TWINS
        place, bit = _COUNT_BYTES + (number >> 3), 1 << (number & 7)
        if self._twins[place] & bit:
            return
        count = int.from_bytes(self._twins[:_COUNT_BYTES], "little") + 1
        if count > _MOST_TWINS:
            self._twins[:] = bytes(len(self._twins))
            count = 1
        self._twins[:_COUNT_BYTES] = count.to_bytes(_COUNT_BYTES, "little")
        self._twins[place] |= bit

    def expects_twin(self, key: bytes) -> bool:
        """Return whether another copy may exist. False positives are possible."""
        number = int.from_bytes(key[8:16], "big") % _TWINS
        place, bit = _COUNT_BYTES + (number >> 3), 1 << (number & 7)
        return bool(self._twins[place] & bit)

    def note_sending(self, key: bytes) -> None:
        """Record that the message's content is being transmitted."""
        self._sending[int.from_bytes(key[16:24], "big") % _SENDING] = 1

    def note_sent(self, key: bytes) -> None:
        """Clear the sending mark once the outcome is journaled."""
        self._sending[int.from_bytes(key[16:24], "big") % _SENDING] = 0

    def was_sending(self, key: bytes) -> bool:
        """Return whether transmission began without an outcome being journaled (error rate about one in a million)."""
        return bool(self._sending[int.from_bytes(key[16:24], "big") % _SENDING])

    def note_here(self, key: bytes) -> bool:
        """Record that this host consumed *key*; return whether it had done so before."""
        place = int.from_bytes(key[28:32], "big") % _HERE * 4
        known = self._here[place : place + 4] == key[24:28]
        self._here[place : place + 4] = key[24:28]
        return known

    def count(self, key: bytes) -> None:
        """Count one more message under *key*."""
        _EQUAL.pack_into(self._equal, _equal(key), key[24:28], (self.counted(key) + 1) & 0xFFFFFFFF)

    def counted(self, key: bytes) -> int:
        """Return the number of messages counted under *key*, or 0 if its slot was reused."""
        owner, count = _EQUAL.unpack_from(self._equal, _equal(key))
        return int(count) if owner == key[24:28] else 0

    def close(self) -> None:
        """Release all claims and close the tables."""
        self._here.close()
        self._equal.close()
        self._twins.close()
        self._sending.close()
        self._held.clear()
        self._locks.close()


def _equal(key: bytes) -> int:
    return int.from_bytes(key[28:32], "big") % _EQUALS * _EQUAL.size


def _shared_bytes(path: Path, size: int) -> mmap.mmap:
    """Map a fully preallocated file; writing to a sparse mapping on a full disk would raise SIGBUS."""
    fd = open_private(path)
    try:
        os.posix_fallocate(fd, 0, size)
        return mmap.mmap(fd, size)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from error
    finally:
        os.close(fd)
