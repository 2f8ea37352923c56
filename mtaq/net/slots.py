"""Exact, crash-safe connection limits shared by an instance's processes.

Each allowed connection, inbound or outbound, has a slot. A process holds a slot by locking its byte, so the kernel
frees it when the process dies and no counter can drift. A direction with its own lower limit also needs a slot from its
own pool.

The locks are authoritative, but hints in the same file avoid a system call per slot. Each slot is marked with an owner
ID, whose lock the process holds for life, so dead processes' slots can be found. Each slot is also tagged with its
client or site, for per-client and per-site limits.

Open the file only once per process; see ``mtaq.net.shared_file``.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import Literal

from mtaq.config import Settings
from mtaq.limits.clients import client_key
from mtaq.net.shared_file import SharedFile

Side = Literal["in", "out"]

#: The file in the run directory.
SLOTS = "slots"

#: The capacity of each pool. The layout is fixed, so processes with different limits can share the file.
MOST = 1 << 20

_TOTAL = 0
_SIDES: dict[Side, int] = {"in": MOST, "out": 2 * MOST}
_MARKS_END = 3 * MOST
_CLIENTS = 4 * MOST
_CLIENT_BYTES = 8
_SIZE = _CLIENTS + _CLIENT_BYTES * MOST
_NOBODY = bytes(_CLIENT_BYTES)
#: Keeps the low six bits of every tag byte nonzero. The bloom filter in ``bytes.count`` then scans a mostly empty table
#: ten times faster.
_NEVER_ZERO = int.from_bytes(b"\x01" * _CLIENT_BYTES, "big")

#: Lock offsets beyond the end of the file, for owner IDs and for serializing a client's claims.
_SEATS = 1 << 40
_CLAIMS = 1 << 41
_CLAIM_LOCKS = 1021

_FREE = 0
_FREE_MARK = bytes((_FREE,))
#: Shared by processes that find all IDs taken. Their slots have to be probed individually.
_CROWD = 255


class Slots:
    """The connection slots, as used by one direction.

    Args:
        path: A dedicated file in the run directory, created if missing.
        total: The limit for both directions, 1 to 1,000,000; the same in every process.
        direction: Inbound or outbound.
        limit: The limit for this direction; ``None`` to allow the total.

    Raises:
        OSError: The file is not writable, or the disk is full.
    """

    def __init__(self, path: Path, total: int, *, side: Side = "in", cap: int | None = None) -> None:
        used = [(base, max(total, 1)) for base in (_TOTAL, *_SIDES.values())]
        self._file = SharedFile(path, _SIZE, used=[*used, (_CLIENTS, _CLIENT_BYTES * max(total, 1))])
        self._seats = _Seats(self._file)
        self._all = _Row(self._file, self._seats, _TOTAL, total)
        self._side = None
        if cap is not None and cap < total:
            self._side = _Row(self._file, self._seats, _SIDES[side], cap)
        self._of_side: dict[int, int] = {}
        self._clients_end = _CLIENTS + _CLIENT_BYTES * total

    @property
    def taken(self) -> int:
        """The number of slots that this process holds."""
        return len(self._all.held)

    def take(self) -> int | None:
        """Acquire a slot; return ``None`` if a limit has been reached."""
        if self._side is None:
            return self._all.take()
        of_side = self._side.take()
        if of_side is None:
            return None
        slot = self._all.take()
        if slot is None:
            self._side.release(of_side)
        else:
            self._of_side[slot] = of_side
        return slot

    def release(self, slot: int) -> None:
        """Release *slot*, if this process holds it."""
        if slot not in self._all.held:
            return
        self._note(slot, _NOBODY)
        self._all.release(slot)
        if self._side is not None:
            self._side.release(self._of_side.pop(slot))

    def claim(self, slot: int, client_ip: str, cap: int) -> bool:
        """Assign a held *slot* to a client, unless that exceeds the client's limit.

        Args:
            client_ip: An IPv6 /64 is one client; IPv4-mapped IPv6 counts as IPv4.
            limit: The client's limit across all processes.

        Returns:
            False if the client is at its limit. The slot is then still held, but unassigned.
        """
        return self._claim(slot, _note_of(client_key(client_ip)), cap)

    def claim_for(self, slot: int, counter: bytes, cap: int) -> bool:
        """Like ``claim``, for an arbitrary *counter* key. It must not be 8 bytes long, which denotes a client."""
        return self._claim(slot, _note_of(counter), cap)

    def _claim(self, slot: int, key: bytes, cap: int) -> bool:
        assert slot in self._all.held
        # Tag first, then count: the last concurrent writer sees all tags, so the limit is never exceeded. Hundreds of
        # stores separate the two steps, so the tag has left the CPU's store buffer.
        self._note(slot, key)
        marks = self._all.marks()
        if len(marks) - marks.count(_FREE) <= cap:  # fast path: even the total is within the limit
            return True
        return self._clients().count(key) <= cap or self._claim_in_turn(slot, key, cap)

    def _claim_in_turn(self, slot: int, key: bytes, cap: int) -> bool:
        """Recheck an apparently excess claim under a lock, so that concurrent claims are not all rejected."""
        lock = _CLAIMS + int.from_bytes(key, "big") % _CLAIM_LOCKS
        # Fails only if the holder is stalled. Concurrent claims may then both be rejected, but never both admitted.
        locked = self._file.lock(lock)
        try:
            within = self._clients().count(key) <= cap or self._count(key) <= cap
            if not within:
                self._note(slot, _NOBODY)
            return within
        finally:
            if locked:
                self._file.unlock(lock)

    def claimed(self, counter: bytes) -> int:
        """Return the number of slots assigned to *counter* across all processes."""
        return self._count(_note_of(counter))

    def in_use(self, side: Side | None = None) -> int:
        """Count the slots in use across all processes. A *direction* is tracked only if it has its own limit."""
        base = _TOTAL if side is None else _SIDES[side]
        row = _Row(self._file, self._seats, base, (self._clients_end - _CLIENTS) // _CLIENT_BYTES)
        marks = row.marks()
        uncertain = _find_all(marks, _CROWD, 0, len(marks))
        return sum(map(marks.count, self._seats.living(marks))) + sum(map(row.is_taken, uncertain))

    def close(self) -> None:
        """Release all slots and close the file."""
        for slot in list(self._all.held):
            self.release(slot)
        self._file.close()

    def _clients(self) -> bytes:
        return self._file.memory[_CLIENTS : self._clients_end]

    def _note(self, slot: int, key: bytes) -> None:
        at = _CLIENTS + _CLIENT_BYTES * slot
        self._file.memory[at : at + _CLIENT_BYTES] = key

    def _count(self, key: bytes) -> int:
        """Count a client's slots exactly, ignoring dead processes and matches that span two tags."""
        clients, marks = self._clients(), self._all.marks()
        living = self._seats.living(marks)
        found, at = 0, clients.find(key)
        while at >= 0:
            slot, beside = divmod(at, _CLIENT_BYTES)
            found += not beside and (marks[slot] in living or self._all.is_taken(slot))
            at = clients.find(key, at + 1)
        return found


class _Seats:
    """Tracks live processes. Each one locks an owner ID and marks its slots with it.

    Attributes:
        own_id: This process's owner ID.
    """

    def __init__(self, file: SharedFile) -> None:
        self._file = file
        self.mine = next((seat for seat in range(_FREE + 1, _CROWD) if file.try_lock(_SEATS + seat)), _CROWD)
        self._known: set[int] = set()
        if self.mine != _CROWD:
            self._tidy_up()

    def living(self, marks: bytes) -> set[int]:
        """Return the owner IDs in *marks* that are definitely alive, at one system call each."""
        self._known = {seat for seat in self._known if self._lives(seat)}
        for seat in self._others(marks):
            if self._lives(seat):
                self._known.add(seat)
        return self._known

    def uncertain(self, marks: bytes) -> list[int]:
        """Return the owner IDs in *marks* that are not known to be alive."""
        self.living(marks)
        return list(self._others(marks))

    def _others(self, marks: bytes) -> Iterator[int]:
        rest = marks.translate(None, bytes((_FREE, *self._known)))
        while rest:
            yield rest[0]
            rest = rest.translate(None, rest[:1])

    def _lives(self, seat: int) -> bool:
        return seat != _CROWD and (seat == self.mine or self._file.is_locked(_SEATS + seat))

    def _tidy_up(self) -> None:
        """Clear the marks left by the previous holder of this owner ID."""
        memory, marks = self._file.memory, os.pread(self._file.fd, _MARKS_END, 0)
        at = marks.find(self.mine)
        while at >= 0:
            if self._file.try_lock(at):  # otherwise another process is acquiring it
                memory[at] = _FREE
                self._file.unlock(at)
            at = marks.find(self.mine, at + 1)


class _Row:
    """A pool of slots: total, inbound or outbound.

    Attributes:
        held: The slots held by this process.
    """

    def __init__(self, file: SharedFile, seats: _Seats, base: int, count: int) -> None:
        self.held: set[int] = set()
        self._file = file
        self._seats = seats
        self._base = base
        self._count = count
        # Processes begin far from each other, so that the first try usually succeeds.
        self._next = os.getpid() * 0x9E3779B1 % count if count else 0

    def marks(self) -> bytes:
        """Return each slot's owner ID, or 0 if it is free."""
        return self._file.memory[self._base : self._base + self._count]

    def is_taken(self, slot: int) -> bool:
        """Return whether a live process holds *slot*."""
        return slot in self.held or self._file.is_locked(self._base + slot)

    def take(self) -> int | None:
        """Acquire a slot that is free or whose owner has died."""
        end = self._base + self._count
        likely = self._file.memory.find(_FREE_MARK, self._base + self._next, end) - self._base
        if likely >= 0 and self._take(likely):
            return likely
        return next((slot for slot in self._candidates(self.marks()) if self._take(slot)), None)

    def _take(self, slot: int) -> bool:
        # try_lock also succeeds for this process's own locks.
        if slot in self.held or not self._file.try_lock(self._base + slot):
            return False
        self._mark(slot)
        return True

    def release(self, slot: int) -> None:
        """Release a held slot."""
        self.held.discard(slot)
        self._file.memory[self._base + slot] = _FREE
        self._file.unlock(self._base + slot)
        self._next = slot

    def _mark(self, slot: int) -> None:
        memory = self._file.memory
        if self._base == _TOTAL:  # clear any tag left by a dead process
            memory[_CLIENTS + _CLIENT_BYTES * slot : _CLIENTS + _CLIENT_BYTES * (slot + 1)] = _NOBODY
        memory[self._base + slot] = self._seats.mine
        self.held.add(slot)
        self._next = (slot + 1) % self._count

    def _candidates(self, marks: bytes) -> Iterator[int]:
        yield from _find_all(marks, _FREE, self._next, self._count)
        yield from _find_all(marks, _FREE, 0, self._next)
        for seat in self._seats.uncertain(marks):
            yield from _find_all(marks, seat, 0, self._count)


@lru_cache(maxsize=1024)
def _note_of(name: bytes) -> bytes:
    digest = hashlib.blake2b(name, digest_size=_CLIENT_BYTES).digest()
    return (int.from_bytes(digest, "big") | _NEVER_ZERO).to_bytes(_CLIENT_BYTES, "big")


def _find_all(marks: bytes, mark: int, start: int, end: int) -> Iterator[int]:
    at = marks.find(mark, start, end)
    while at >= 0:
        yield at
        at = marks.find(mark, at + 1, end)


def slots_for(settings: Settings, side: Side) -> Slots:
    """Open the instance's connection slots for one direction. Call once per process."""
    listen = settings.listen
    cap = listen.smtp_connections_in if side == "in" else listen.smtp_connections_out
    return Slots(Path(settings.process.run_directory) / SLOTS, listen.smtp_connections, side=side, cap=cap)
