"""Copies a host's local journal to the shared one, after an upgrade or a database outage.

The local entries stay in place. A file next to them holds the time up to which they have been copied, and copying an
entry twice is harmless.
"""

from __future__ import annotations

import contextlib
import hashlib
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from mtaq.storage import catalogue
from mtaq.storage.journal.claims import Claims
from mtaq.storage.journal.file import Journal, ListedEntry
from mtaq.storage.journal.table import (
    NO_OWNER,
    SETTLED,
    UNPUBLISHED,
    JournalTable,
    RowChange,
    encode_outcome,
    to_row_key,
)
from mtaq.telemetry.event_types import DELIVERY_UNCERTAIN
from mtaq.telemetry.events import EventLog

PAGE_ENTRIES = 500

#: The extra property of entries written during an outage: their owner, and the log fields of their message.
_UNSHARED_FIELD = "unshared"
#: Claimed while copying, so that the processes of a host do not all copy the same entries.
_LOCK_KEY = hashlib.sha256(b"copy the journal").digest()


class JournalCopier:
    """Writes to the local journal in place of the shared one, and copies the entries later.

    Attributes:
        is_behind: Whether there may be entries to copy.
    """

    def __init__(
        self, directory: Path, journal: Journal, claims: Claims, table: JournalTable, events: EventLog
    ) -> None:
        self.is_behind = False
        self._progress_path = directory / catalogue.JOURNAL_COPY_PROGRESS
        self._journal = journal
        self._claims = claims
        self._table = table
        self._events = events

    async def start(self) -> None:
        """Check the local journal for entries that earlier processes did not copy to the shared journal.

        Raises:
            BrokerUnavailable: The local journal cannot be read.
        """
        self.is_behind = bool(await self._journal.list_entries(since=self._read_progress(), after=None, limit=1))

    async def record(
        self, key: bytes, outcome: Mapping[str, object], *, settled: bool, owner: int, log_fields: Mapping[str, Any]
    ) -> None:
        """Record an outcome locally; see ``Journal.record``.

        Args:
            log_fields: For ``delivery.uncertain``, in case another process turns out to have handled the message too.
        """
        if time.time() < self._read_progress():  # the clock was set back
            self._write_progress(time.time())
        await self._journal.record(key, {**outcome, _UNSHARED_FIELD: [owner, log_fields]}, settled=settled)
        self.is_behind = True

    async def copy(self) -> None:
        """Copy new local entries to the shared journal, unless another process is already doing so.

        The newest entries are copied first, because they matter most.

        Raises:
            BrokerUnavailable: The local journal cannot be read.
            DatabaseUnavailable: The shared journal cannot be written.
        """
        if not self._claims.try_claim(_LOCK_KEY):
            return
        self.is_behind = False
        try:
            started_at, since, last_entry = time.time(), self._read_progress(), None
            while page := await self._journal.list_entries(since=since, after=last_entry, limit=PAGE_ENTRIES):
                await self._copy_page(page)
                last_entry = page[-1]
            self._write_progress(started_at)
        except BaseException:
            self.is_behind = True
            raise
        finally:
            self._claims.release(_LOCK_KEY)

    async def _copy_page(self, page: list[ListedEntry]) -> None:
        changes: dict[RowChange, int] = {}
        copy_counts: dict[str, int] = {}
        log_fields: dict[str, Mapping[str, Any]] = {}
        for entry in page:
            key, outcome = to_row_key(entry.key), entry.data
            owner, fields = outcome.pop(_UNSHARED_FIELD, (NO_OWNER, None))
            number = outcome.get("number", 1)
            if entry.settled:
                changes[RowChange(key, SETTLED, number, outcome["outcome"])] = owner
            else:
                changes[RowChange(key, UNPUBLISHED, number, encode_outcome(outcome))] = owner
            if "number" in outcome:
                copy_counts[key] = max(number, self._claims.get_count(entry.key))
            elif fields is not None:
                log_fields[key] = fields
        for key in await self._table.copy(changes, copy_counts) & log_fields.keys():
            self._events.write(DELIVERY_UNCERTAIN, **log_fields[key], reason="elsewhere")

    def _read_progress(self) -> int:
        try:
            return int(self._progress_path.read_bytes())
        except (OSError, ValueError):
            return 0

    def _write_progress(self, until: float) -> None:
        with contextlib.suppress(OSError):  # the entries are then copied again
            self._progress_path.write_text(str(int(until)))
