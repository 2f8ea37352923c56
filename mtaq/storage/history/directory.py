"""The local side of history sharing: what to send from a history directory, and the copies of other hosts' files.

The progress is kept in the directory itself, so it is shared by all containers that mount it, and is backed up,
restored and lost together with the files. Two rules keep a crash from repeating a line:

- A batch's serial number and byte ranges are saved before it is sent, so a retry sends the same batch.
- Each copy is written at the offset saved with the cursor, so fetching a batch again rewrites the same bytes.

All calls block.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import orjson

from mtaq.storage import catalogue
from mtaq.storage.history.files import COPY_MARK, read_timestamp
from mtaq.storage.history.table import Part
from mtaq.storage.history.writer import (
    FILE_MODE,
    FILES_PER_SHARE,
    SHARES,
    HistoryLimits,
    Share,
    file_start_time,
    retention,
)
from mtaq.storage.sqlite.file import sync_directory
from mtaq.storage.sqlite.file_locks import try_flock

BATCH_BYTES = 2 << 20

_STATE_FILE, _LOCK_FILE, _SYNCED_FILE = (
    catalogue.HISTORY_SHARING.name + suffix for suffix in catalogue.HISTORY_SHARING.suffixes
)
#: Matches a file that a local process wrote, and not a copy. Names from the database must match too.
_ORIGINAL_NAME = re.compile(rf"({'|'.join(SHARES)})\.([0-9]{{8}}T[0-9]{{6}})\.([\w-]{{1,64}})\.jsonl", re.ASCII)


class PendingBatch(NamedTuple):
    """A batch that may not have reached the database.

    Attributes:
        ranges: The name, offset and length for each file, oldest first.
    """

    sender: str
    serial: int
    share: Share
    ranges: list[tuple[str, int, int]]


@dataclass
class SharingState:
    """The sync progress of one history directory.

    Attributes:
        directory_id: Distinguishes its files from other hosts' files of the same name.
        offsets: How much of each local file has been put into batches.
        own_serials: The last serial number of each sender whose batches came from this directory, until the cursor has
            passed them. Every process is a new sender, so a restored backup does not mistake later batches for its own.
        cursor: The sequence number of the last batch that was copied.
        copies: The name and size of the copy of each source file.
        pruned_at: When the limits were last enforced, as a Unix time.
        unpruned_bytes: The bytes uploaded and downloaded since then.
    """

    directory_id: str = field(default_factory=lambda: secrets.token_hex(4))
    offsets: dict[str, int] = field(default_factory=dict)
    pending: list[PendingBatch] = field(default_factory=list)
    own_serials: dict[str, int] = field(default_factory=dict)
    cursor: int = 0
    copies: dict[str, tuple[str, int]] = field(default_factory=dict)
    pruned_at: float = 0.0
    unpruned_bytes: int = 0


class HistoryDirectory:
    """A history directory. Its methods must be called under ``try_lock``, and may raise ``OSError``."""

    def __init__(self, path: Path, limits: HistoryLimits) -> None:
        self.path = path
        self._limits = limits
        self._saved_state = b""
        self._sender_id = ""

    @contextlib.contextmanager
    def try_lock(self) -> Iterator[bool]:
        """Lock the directory for the block, and yield false if another process has it."""
        self.path.mkdir(mode=0o750, exist_ok=True)
        with _open_for_writing(self.path / _LOCK_FILE) as descriptor:
            yield try_flock(descriptor)

    def mark_synced(self) -> None:
        """Record that the directory is fully in sync with the cluster's database."""
        (self.path / _SYNCED_FILE).touch(FILE_MODE)

    def load_state(self) -> SharingState:
        """Return the saved progress, creating it on first use."""
        try:
            self._saved_state = (self.path / _STATE_FILE).read_bytes()
            state = SharingState(**orjson.loads(self._saved_state))
            state.pending = [PendingBatch(*batch) for batch in state.pending]
            return state
        except FileNotFoundError:
            is_state_lost = any(self.path.glob(f"*{COPY_MARK}*.jsonl"))
        except (ValueError, TypeError):
            is_state_lost = True
        state = SharingState()
        if is_state_lost:  # continue from now: a gap is better than repeating the whole history
            state.offsets, state.cursor = self._list_originals(), time.time_ns() // 1000
        self._saved_state = b""
        self.save_state(state)
        return state

    def save_state(self, state: SharingState) -> None:
        """Replace the saved progress if it has changed. Pending batches are durable when this returns."""
        data = orjson.dumps(state, default=list)
        if data == self._saved_state:
            return
        temp_path = self.path / f"{_STATE_FILE}.new"
        with _open_for_writing(temp_path, os.O_TRUNC) as descriptor:
            _write_at(descriptor, data, 0)
            os.fdatasync(descriptor)
        temp_path.replace(self.path / _STATE_FILE)
        self._saved_state = data
        if state.pending:
            sync_directory(self.path)

    def plan_batches(self, state: SharingState) -> bool:
        """Plan one upload batch per file category (``SHARES``), oldest lines first; return whether lines remain."""
        sizes = self._list_originals()
        # A file is shorter than its offset if its end was lost in a power failure.
        state.offsets = {name: min(offset, sizes[name]) for name, offset in state.offsets.items() if name in sizes}
        unsent_names = sorted(name for name, size in sizes.items() if size > state.offsets.get(name, 0))
        has_more = False
        for share in SHARES:
            ranges: list[tuple[str, int, int]] = []
            remaining_bytes = BATCH_BYTES
            max_age = retention(self._limits, share)
            for name in (name for name in unsent_names if max_age and name.startswith(f"{share}.")):
                # A batch expires with its oldest file, so it must not contain much newer ones.
                is_too_recent_for_batch = (
                    ranges and start_time(name) - start_time(ranges[0][0]) > max_age / FILES_PER_SHARE
                )
                if is_too_recent_for_batch or remaining_bytes <= 0:
                    has_more = True
                    break
                offset = state.offsets.get(name, 0)
                has_more |= sizes[name] - offset > BATCH_BYTES
                data = self._read(name, offset, min(sizes[name] - offset, BATCH_BYTES))
                # Wait for the rest of an incomplete line, unless it is too long to be one of ours.
                if length := data.rfind(b"\n") + 1 or (len(data) if len(data) == BATCH_BYTES else 0):
                    ranges.append((name, offset, length))
                    state.offsets[name] = offset + length
                    state.unpruned_bytes += length
                    remaining_bytes -= length
            if ranges:
                if self._sender_id not in state.own_serials:
                    self._sender_id = secrets.token_hex(8)
                serial = state.own_serials[self._sender_id] = state.own_serials.get(self._sender_id, 0) + 1
                state.pending.append(PendingBatch(self._sender_id, serial, share, ranges))
        return has_more

    def read_batch(self, state: SharingState, batch: PendingBatch) -> list[Part]:
        """Read a pending batch's lines from the history files, skipping files that have been deleted."""
        parts = ((name, self._read(name, offset, length)) for name, offset, length in batch.ranges)
        return [Part(f"{state.directory_id}/{name}", data[: data.rfind(b"\n") + 1]) for name, data in parts if data]

    def append_to_copy(self, state: SharingState, sequence: int, part: Part) -> None:
        """Append downloaded history lines to the local copy of the file that they came from."""
        match = _ORIGINAL_NAME.fullmatch(part.source.partition("/")[2])
        if match is None or (match[1] == "dialogues" and not self._limits.transcript_age):
            return
        name, size_bytes = state.copies.get(part.source, ("", 0))
        if not name or self._size_of(name) < size_bytes:
            # A deleted copy continues under a new name, because readers remember their position in each file.
            share, started_at, process = match.groups()
            started_at = read_timestamp(part.lines).translate(None, b"-:").decode() or started_at
            name, size_bytes = f"{share}.{started_at}.{process}{COPY_MARK}{sequence}.jsonl", 0
        with _open_for_writing(self.path / name) as descriptor:
            _write_at(descriptor, part.lines, size_bytes)
        state.copies[part.source] = name, size_bytes + len(part.lines)
        state.unpruned_bytes += len(part.lines)

    def forget_deleted_copies(self, state: SharingState) -> None:
        """Stop tracking local copies of other hosts' files once those copies have been deleted."""
        names = {path.name for path in self.path.iterdir()}
        state.copies = {source: copy for source, copy in state.copies.items() if copy[0] in names}

    def _list_originals(self) -> dict[str, int]:
        """Return the sizes of the files that local processes wrote."""
        names = (name for name in os.listdir(self.path) if _ORIGINAL_NAME.fullmatch(name))
        return {name: self._size_of(name) for name in names}

    def _size_of(self, name: str) -> int:
        try:
            return os.stat(f"{self.path}/{name}").st_size
        except FileNotFoundError:
            return 0

    def _read(self, name: str, offset: int, length: int) -> bytes:
        try:
            with (self.path / name).open("rb") as file:
                return os.pread(file.fileno(), length, offset)
        except (FileNotFoundError, PermissionError):  # one unreadable file must not hold up the others
            return b""


def is_synced(directory: Path, max_age_s: float) -> bool:
    """Return whether any process has fully synced a history directory in the last *max_age_s* seconds."""
    try:
        return abs(time.time() - (directory / _SYNCED_FILE).stat().st_mtime) < max_age_s
    except OSError:
        return False


def start_time(name: str) -> datetime:
    """Return the start time in a history file's name, in naive UTC."""
    return file_start_time(Path(name)) or datetime.min


@contextlib.contextmanager
def _open_for_writing(path: Path, flags: int = 0) -> Iterator[int]:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | flags, FILE_MODE)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _write_at(descriptor: int, data: bytes, offset: int) -> None:
    written_bytes = 0
    while written_bytes < len(data):  # on a full disk, a short write precedes the error
        written_bytes += os.pwrite(descriptor, data[written_bytes:], offset + written_bytes)
