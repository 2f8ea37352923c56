# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Host-wide claims, which ensure that only one process delivers a message at a time.

A claim locks one byte of a file, at the offset given by the key's first 62 bits, and the kernel releases it if the
process dies. A collision (about 1 in 10^12 at a million claims) only makes the second message wait.
The kernel searches a file's locks one by one, so several files would save 3% of delivery CPU time with 1,000 messages
in flight. They would also hide the claims from workers of an older release.

There are also four lossy shared-memory tables, each named below by its file suffix. They survive a crash but not a
power loss:

- *sending* marks messages whose content is being sent. A redelivery with this mark and no journal entry may be sent
  twice.
- *twins* marks keys that may have a duplicate, so that even a copy that is not flagged as redelivered is
  looked up in the journal. It is cleared when one eighth full.
- *equal* counts identical messages without an ID.
- *here* records the keys consumed on this host. In *equal* and *here*, a new key overwrites a colliding one.
"""

from __future__ import annotations

import mmap
import os
import struct
from pathlib import Path
from typing import Final

from mtaq.storage.sqlite.file_locks import RangeLocks, open_private

#: Size of the duplicate bitmap, and the number of marks after which it is cleared.
_DUPLICATE_BITS: Final = 1 << 23
_MAX_DUPLICATE_MARKS = _DUPLICATE_BITS // 8
_BITMAP_HEADER_BYTES: Final = 8
#: Slots in the sending table; only a few thousand are in use at once.
_SENDING_SLOTS: Final = 1 << 20
#: Slots in the table of consumed keys, each a four-byte fingerprint.
_CONSUMED_SLOTS: Final = 1 << 20
#: A slot in the table of identical messages (fingerprint and count), and the number of slots.
_COUNTER_SLOT: Final = struct.Struct("<4sI")
_COUNTER_SLOTS: Final = 1 << 20


class Claims:
    """The claims held by this process. Not thread-safe; create it after forking."""

    def __init__(self, path: Path) -> None:
        self._locks = RangeLocks(path)
        self._held_offsets: set[int] = set()
        self._duplicate_bitmap = _map_shared_file(
            path.with_name(f"{path.name}.twins"), _BITMAP_HEADER_BYTES + _DUPLICATE_BITS // 8
        )
        self._sending_marks = _map_shared_file(path.with_name(f"{path.name}.sending"), _SENDING_SLOTS)
        self._consumed_fingerprints = _map_shared_file(path.with_name(f"{path.name}.here"), _CONSUMED_SLOTS * 4)
        self._counters = _map_shared_file(path.with_name(f"{path.name}.equal"), _COUNTER_SLOTS * _COUNTER_SLOT.size)

    def try_claim(self, key: bytes) -> bool:
        """Claim *key*, a 32-byte digest; return false if any process, including this one, holds it."""
        offset = int.from_bytes(key[:8], "big") >> 2
        if offset in self._held_offsets or not self._locks.try_lock(offset):
            return False
        self._held_offsets.add(offset)
        return True

    def release(self, key: bytes) -> None:
        """Release a claim held by this object."""
        offset = int.from_bytes(key[:8], "big") >> 2
        self._held_offsets.remove(offset)
        self._locks.unlock(offset)

    def mark_possible_duplicate(self, key: bytes) -> None:
        """Tell all processes on this host that the message with this key may have a duplicate."""
        bit_index = int.from_bytes(key[8:16], "big") % _DUPLICATE_BITS
        offset, bit = _BITMAP_HEADER_BYTES + (bit_index >> 3), 1 << (bit_index & 7)
        if self._duplicate_bitmap[offset] & bit:
            return
        count = int.from_bytes(self._duplicate_bitmap[:_BITMAP_HEADER_BYTES], "little") + 1
        if count > _MAX_DUPLICATE_MARKS:
            self._duplicate_bitmap[:] = bytes(len(self._duplicate_bitmap))
            count = 1
        self._duplicate_bitmap[:_BITMAP_HEADER_BYTES] = count.to_bytes(_BITMAP_HEADER_BYTES, "little")
        self._duplicate_bitmap[offset] |= bit

    def may_have_duplicate(self, key: bytes) -> bool:
        """Return whether another copy may exist. False positives are possible."""
        bit_index = int.from_bytes(key[8:16], "big") % _DUPLICATE_BITS
        offset, bit = _BITMAP_HEADER_BYTES + (bit_index >> 3), 1 << (bit_index & 7)
        return bool(self._duplicate_bitmap[offset] & bit)

    def mark_sending(self, key: bytes) -> None:
        """Record that the message's content is being transmitted."""
        self._sending_marks[int.from_bytes(key[16:24], "big") % _SENDING_SLOTS] = 1

    def clear_sending(self, key: bytes) -> None:
        """Clear the sending mark once the outcome is journaled."""
        self._sending_marks[int.from_bytes(key[16:24], "big") % _SENDING_SLOTS] = 0

    def was_sending(self, key: bytes) -> bool:
        """Return whether an earlier attempt started sending the message but never journaled an outcome.

        The answer is wrong about once in a million calls.
        """
        return bool(self._sending_marks[int.from_bytes(key[16:24], "big") % _SENDING_SLOTS])

    def mark_consumed(self, key: bytes) -> bool:
        """Record that this host consumed a message with this key; return whether it had consumed one before."""
        offset = int.from_bytes(key[28:32], "big") % _CONSUMED_SLOTS * 4
        seen_before = self._consumed_fingerprints[offset : offset + 4] == key[24:28]
        self._consumed_fingerprints[offset : offset + 4] = key[24:28]
        return seen_before

    def increment_count(self, key: bytes) -> None:
        """Increment the count of identical messages without an ID that share this key."""
        _COUNTER_SLOT.pack_into(
            self._counters, _get_counter_offset(key), key[24:28], (self.get_count(key) + 1) & 0xFFFFFFFF
        )

    def get_count(self, key: bytes) -> int:
        """Return the count of identical messages with this key, or 0 if a colliding key has overwritten it."""
        fingerprint, count = _COUNTER_SLOT.unpack_from(self._counters, _get_counter_offset(key))
        return int(count) if fingerprint == key[24:28] else 0

    def close(self) -> None:
        """Release all claims and close the tables."""
        self._consumed_fingerprints.close()
        self._counters.close()
        self._duplicate_bitmap.close()
        self._sending_marks.close()
        self._held_offsets.clear()
        self._locks.close()


def _get_counter_offset(key: bytes) -> int:
    return int.from_bytes(key[28:32], "big") % _COUNTER_SLOTS * _COUNTER_SLOT.size


def _map_shared_file(path: Path, size: int) -> mmap.mmap:
    """Map a fully preallocated file; writing to a sparse mapping on a full disk would raise SIGBUS."""
    fd = open_private(path)
    try:
        os.posix_fallocate(fd, 0, size)
        return mmap.mmap(fd, size)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from error
    finally:
        os.close(fd)
