"""Exact, crash-safe connection limits shared by an instance's processes.

Each allowed connection, inbound or outbound, has a slot. A process holds a slot by locking its byte, so the kernel
frees it when the process dies and no counter can drift. A direction with its own lower limit also needs a slot from its
own pool.

The locks are authoritative, but hints in the same file avoid a system call per slot. Each process keeps an owner ID
locked until it exits and marks its slots with that ID, so the slots of dead processes can be identified. Each slot is
also tagged with its client or site, for per-client and per-site limits.

Open the file only once per process; see ``mtaq.storage.shared_file``.
"""

from __future__ import annotations

import hashlib
import os
from collections import Counter
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import Literal

from mtaq.config import Settings
from mtaq.limits.clients import client_key
from mtaq.storage import catalogue
from mtaq.storage.shared_file import SharedFile

SlotDirection = Literal["in", "out"]

#: The file in the run directory.
SLOTS_FILE = catalogue.SLOTS.name

#: The capacity of each pool. The layout is fixed, so processes with different limits can share the file.
MAX_SLOTS = 1 << 20

_TOTAL_OFFSET = 0
_DIRECTION_OFFSETS: dict[SlotDirection, int] = {"in": MAX_SLOTS, "out": 2 * MAX_SLOTS}
_MARKS_END = 3 * MAX_SLOTS
_TAGS_OFFSET = 4 * MAX_SLOTS
_TAG_BYTES = 8
_FILE_BYTES = _TAGS_OFFSET + _TAG_BYTES * MAX_SLOTS
_NO_TAG = bytes(_TAG_BYTES)
#: Keeps the low six bits of every tag byte nonzero. The bloom filter in ``bytes.count`` then scans a mostly empty table
#: ten times faster.
_NONZERO_MASK = int.from_bytes(b"\x01" * _TAG_BYTES, "big")

#: Lock offsets beyond the end of the file, for owner IDs and for serializing a client's claims.
_OWNER_LOCKS_OFFSET = 1 << 40
_CLAIM_LOCKS_OFFSET = 1 << 41
_CLAIM_LOCK_COUNT = 1021

_FREE = 0
_FREE_MARK = bytes((_FREE,))
#: Shared by processes that find all IDs taken. Their slots have to be probed individually.
_OVERFLOW_OWNER = 255


class ConnectionSlots:
    """Access to the instance's shared connection slots, for either inbound or outbound connections.

    Args:
        path: A dedicated file in the run directory, created if missing.
        total: The limit for both directions, 1 to 1,000,000; the same in every process.
        direction: Inbound or outbound.
        limit: The limit for this direction; ``None`` to allow the total.

    Raises:
        OSError: The file is not writable, or the disk is full.
    """

    def __init__(self, path: Path, total: int, *, direction: SlotDirection = "in", limit: int | None = None) -> None:
        used_ranges = [(base, max(total, 1)) for base in (_TOTAL_OFFSET, *_DIRECTION_OFFSETS.values())]
        self._file = SharedFile(
            path, _FILE_BYTES, used_ranges=[*used_ranges, (_TAGS_OFFSET, _TAG_BYTES * max(total, 1))]
        )
        self._owners = _SlotOwners(self._file)
        self._total_pool = _SlotPool(self._file, self._owners, _TOTAL_OFFSET, total)
        self._direction_pool = None
        if limit is not None and limit < total:
            self._direction_pool = _SlotPool(self._file, self._owners, _DIRECTION_OFFSETS[direction], limit)
        self._direction_slots: dict[int, int] = {}
        self._tags_end = _TAGS_OFFSET + _TAG_BYTES * total

    @property
    def held_count(self) -> int:
        """The number of slots that this process holds."""
        return len(self._total_pool.held)

    def acquire(self) -> int | None:
        """Acquire a slot; return ``None`` if a limit has been reached."""
        if self._direction_pool is None:
            return self._total_pool.acquire()
        direction_slot = self._direction_pool.acquire()
        if direction_slot is None:
            return None
        slot = self._total_pool.acquire()
        if slot is None:
            self._direction_pool.release(direction_slot)
        else:
            self._direction_slots[slot] = direction_slot
        return slot

    def release(self, slot: int) -> None:
        """Release *slot*, if this process holds it."""
        if slot not in self._total_pool.held:
            return
        self._set_tag(slot, _NO_TAG)
        self._total_pool.release(slot)
        if self._direction_pool is not None:
            self._direction_pool.release(self._direction_slots.pop(slot))

    def claim(self, slot: int, client_ip: str, limit: int) -> bool:
        """Assign an acquired slot to a client, unless that would exceed the client's connection limit.

        Args:
            client_ip: An IPv6 /64 is one client; IPv4-mapped IPv6 counts as IPv4.
            limit: The client's limit across all processes.

        Returns:
            False if the client is at its limit. The slot is then still held, but unassigned.
        """
        return self._claim(slot, make_tag(client_key(client_ip)), limit)

    def claim_for(self, slot: int, counter: bytes, limit: int) -> bool:
        """Like ``claim``, but count the slot against an arbitrary key instead of a client IP.

        The key must not be 8 bytes long, because that length is reserved for client keys.
        """
        return self._claim(slot, make_tag(counter), limit)

    def _claim(self, slot: int, tag: bytes, limit: int) -> bool:
        assert slot in self._total_pool.held
        # Tag first, then count: the last concurrent writer sees all tags, so the limit is never exceeded. Hundreds of
        # stores separate the two steps, so the tag has left the CPU's store buffer.
        self._set_tag(slot, tag)
        owner_marks = self._total_pool.read_owner_marks()
        if len(owner_marks) - owner_marks.count(_FREE) <= limit:  # fast path: even the total is within the limit
            return True
        return self._read_tags().count(tag) <= limit or self._claim_under_lock(slot, tag, limit)

    def _claim_under_lock(self, slot: int, tag: bytes, limit: int) -> bool:
        """Recheck, under a lock, a slot claim that appears to exceed the limit.

        Without the lock, concurrent claims could count each other and all be rejected.
        """
        lock_offset = _CLAIM_LOCKS_OFFSET + int.from_bytes(tag, "big") % _CLAIM_LOCK_COUNT
        # Fails only if the holder is stalled. Concurrent claims may then both be rejected, but never both admitted.
        has_lock = self._file.lock(lock_offset)
        try:
            is_within_limit = self._read_tags().count(tag) <= limit or self.count_tagged(tag) <= limit
            if not is_within_limit:
                self._set_tag(slot, _NO_TAG)
            return is_within_limit
        finally:
            if has_lock:
                self._file.unlock(lock_offset)

    def count_claimed(self, counter: bytes) -> int:
        """Return the number of slots assigned to *counter* across all processes."""
        return self.count_tagged(make_tag(counter))

    def count_by_tag(self) -> Counter[bytes]:
        """Return the number of slots that live processes hold for each tag."""
        tags, owner_marks = self._read_tags(), self._total_pool.read_owner_marks()
        slots = [
            slot
            for owner_id in self._owners.find_live_owners(owner_marks)
            for slot in _find_marked_slots(owner_marks, owner_id, 0, len(owner_marks))
        ]
        slots += filter(
            self._total_pool.is_taken, _find_marked_slots(owner_marks, _OVERFLOW_OWNER, 0, len(owner_marks))
        )
        return Counter(tags[slot * _TAG_BYTES : (slot + 1) * _TAG_BYTES] for slot in slots)

    def in_use(self, direction: SlotDirection | None = None) -> int:
        """Count the slots in use across all processes.

        Separate inbound or outbound counts are available only if that direction has its own limit.
        """
        base = _TOTAL_OFFSET if direction is None else _DIRECTION_OFFSETS[direction]
        pool = _SlotPool(self._file, self._owners, base, (self._tags_end - _TAGS_OFFSET) // _TAG_BYTES)
        owner_marks = pool.read_owner_marks()
        overflow_slots = _find_marked_slots(owner_marks, _OVERFLOW_OWNER, 0, len(owner_marks))
        return sum(map(owner_marks.count, self._owners.find_live_owners(owner_marks))) + sum(
            map(pool.is_taken, overflow_slots)
        )

    def close(self) -> None:
        """Release all slots and close the file."""
        for slot in list(self._total_pool.held):
            self.release(slot)
        self._file.close()

    def _read_tags(self) -> bytes:
        return self._file.memory[_TAGS_OFFSET : self._tags_end]

    def _set_tag(self, slot: int, tag: bytes) -> None:
        offset = _TAGS_OFFSET + _TAG_BYTES * slot
        self._file.memory[offset : offset + _TAG_BYTES] = tag

    def count_tagged(self, tag: bytes) -> int:
        """Return the exact number of slots that live processes hold with this tag.

        Unlike a plain byte search, this ignores matches that straddle two adjacent tags.
        """
        tags, owner_marks = self._read_tags(), self._total_pool.read_owner_marks()
        live_owners = self._owners.find_live_owners(owner_marks)
        count, offset = 0, tags.find(tag)
        while offset >= 0:
            slot, misalignment = divmod(offset, _TAG_BYTES)
            count += not misalignment and (owner_marks[slot] in live_owners or self._total_pool.is_taken(slot))
            offset = tags.find(tag, offset + 1)
        return count


class _SlotOwners:
    """Tracks live processes. Each one locks an owner ID and marks its slots with it.

    Attributes:
        own_id: This process's owner ID.
    """

    def __init__(self, file: SharedFile) -> None:
        self._file = file
        self.own_id = next(
            (
                owner_id
                for owner_id in range(_FREE + 1, _OVERFLOW_OWNER)
                if file.try_lock(_OWNER_LOCKS_OFFSET + owner_id)
            ),
            _OVERFLOW_OWNER,
        )
        self._known_live_owners: set[int] = set()
        if self.own_id != _OVERFLOW_OWNER:
            self._clear_stale_marks()

    def find_live_owners(self, owner_marks: bytes) -> set[int]:
        """Return the owner IDs in *owner_marks* whose processes are definitely alive. Costs one system call per ID."""
        self._known_live_owners = {owner_id for owner_id in self._known_live_owners if self._is_alive(owner_id)}
        for owner_id in self._iter_unknown_owners(owner_marks):
            if self._is_alive(owner_id):
                self._known_live_owners.add(owner_id)
        return self._known_live_owners

    def list_uncertain_owners(self, owner_marks: bytes) -> list[int]:
        """Return the owner IDs in *owner_marks* that are not known to be alive."""
        self.find_live_owners(owner_marks)
        return list(self._iter_unknown_owners(owner_marks))

    def _iter_unknown_owners(self, owner_marks: bytes) -> Iterator[int]:
        unknown_marks = owner_marks.translate(None, bytes((_FREE, *self._known_live_owners)))
        while unknown_marks:
            yield unknown_marks[0]
            unknown_marks = unknown_marks.translate(None, unknown_marks[:1])

    def _is_alive(self, owner_id: int) -> bool:
        return owner_id != _OVERFLOW_OWNER and (
            owner_id == self.own_id or self._file.is_locked(_OWNER_LOCKS_OFFSET + owner_id)
        )

    def _clear_stale_marks(self) -> None:
        """Clear the slots that are still marked with our owner ID by an earlier process that used it."""
        memory, owner_marks = self._file.memory, os.pread(self._file.fd, _MARKS_END, 0)
        offset = owner_marks.find(self.own_id)
        while offset >= 0:
            if self._file.try_lock(offset):  # otherwise another process is acquiring it
                memory[offset] = _FREE
                self._file.unlock(offset)
            offset = owner_marks.find(self.own_id, offset + 1)


class _SlotPool:
    """A pool of slots: total, inbound or outbound.

    Attributes:
        held: The slots held by this process.
    """

    def __init__(self, file: SharedFile, owners: _SlotOwners, base: int, count: int) -> None:
        self.held: set[int] = set()
        self._file = file
        self._owners = owners
        self._base_offset = base
        self._slot_count = count
        # Processes begin far from each other, so that the first try usually succeeds.
        self._next_slot = os.getpid() * 0x9E3779B1 % count if count else 0

    def read_owner_marks(self) -> bytes:
        """Return each slot's owner ID, or 0 if it is free."""
        return self._file.memory[self._base_offset : self._base_offset + self._slot_count]

    def is_taken(self, slot: int) -> bool:
        """Return whether a live process holds *slot*."""
        return slot in self.held or self._file.is_locked(self._base_offset + slot)

    def acquire(self) -> int | None:
        """Acquire a slot that is free or whose owner has died."""
        end = self._base_offset + self._slot_count
        candidate = self._file.memory.find(_FREE_MARK, self._base_offset + self._next_slot, end) - self._base_offset
        if candidate >= 0 and self._try_acquire(candidate):
            return candidate
        return next(
            (slot for slot in self._iter_candidate_slots(self.read_owner_marks()) if self._try_acquire(slot)), None
        )

    def _try_acquire(self, slot: int) -> bool:
        # try_lock also succeeds for this process's own locks.
        if slot in self.held or not self._file.try_lock(self._base_offset + slot):
            return False
        self._mark_slot(slot)
        return True

    def release(self, slot: int) -> None:
        """Release a held slot."""
        self.held.discard(slot)
        self._file.memory[self._base_offset + slot] = _FREE
        self._file.unlock(self._base_offset + slot)
        self._next_slot = slot

    def _mark_slot(self, slot: int) -> None:
        memory = self._file.memory
        if self._base_offset == _TOTAL_OFFSET:  # clear any tag left by a dead process
            memory[_TAGS_OFFSET + _TAG_BYTES * slot : _TAGS_OFFSET + _TAG_BYTES * (slot + 1)] = _NO_TAG
        memory[self._base_offset + slot] = self._owners.own_id
        self.held.add(slot)
        self._next_slot = (slot + 1) % self._slot_count

    def _iter_candidate_slots(self, owner_marks: bytes) -> Iterator[int]:
        yield from _find_marked_slots(owner_marks, _FREE, self._next_slot, self._slot_count)
        yield from _find_marked_slots(owner_marks, _FREE, 0, self._next_slot)
        for owner_id in self._owners.list_uncertain_owners(owner_marks):
            yield from _find_marked_slots(owner_marks, owner_id, 0, self._slot_count)


@lru_cache(maxsize=1024)
def make_tag(name: bytes) -> bytes:
    """Hash a client or counter key into the 8-byte tag that identifies its connection slots."""
    digest = hashlib.blake2b(name, digest_size=_TAG_BYTES).digest()
    return (int.from_bytes(digest, "big") | _NONZERO_MASK).to_bytes(_TAG_BYTES, "big")


def _find_marked_slots(owner_marks: bytes, mark: int, start: int, end: int) -> Iterator[int]:
    offset = owner_marks.find(mark, start, end)
    while offset >= 0:
        yield offset
        offset = owner_marks.find(mark, offset + 1, end)


def open_slots(settings: Settings, direction: SlotDirection) -> ConnectionSlots:
    """Open the instance's connection slots for inbound or outbound use. Call this once per process."""
    listen_options = settings.listen
    limit = listen_options.smtp_connections_in if direction == "in" else listen_options.smtp_connections_out
    return ConnectionSlots(
        Path(settings.process.run_directory) / SLOTS_FILE,
        listen_options.smtp_connections,
        direction=direction,
        limit=limit,
    )
