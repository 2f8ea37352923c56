"""Preview, apply and undo suppression list imports.

A file may have millions of lines, so it stays on disk and is streamed for each step.
"""

from __future__ import annotations

import csv
import io
import secrets
import shlex
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import IO, Any

from mtaq.console.formatting import spell_count
from mtaq.console.problems import FieldError
from mtaq.console.rules.suppressions import SuppressionService
from mtaq.console.schemas.common import Chip
from mtaq.console.schemas.suppressions import ImportEffect, InvalidLine
from mtaq.model.times import utc_now
from mtaq.protocols.tables.columns import TableError
from mtaq.rules.suppression_file import COLUMN_NAMES, SuppressionFile, export_row
from mtaq.rules.suppression_store import SuppressionStore
from mtaq.rules.suppressions import Suppression

IMPORT_TIMEOUT_S = 1800.0
MAX_UPLOAD_BYTES = 1 << 30
_MAX_REPORTED_ERRORS = 50
_MAX_LISTED_PATTERNS = 5
_MAX_UPLOADS = 4
_BATCH_SIZE = 5000


@dataclass
class SuppressionImport:
    """An uploaded suppression file and its import options.

    Attributes:
        file: The uploaded content.
        defaults: The ``reason`` and ``expires_at`` for rows without them.
        encoding: The file's encoding, if it cannot be detected.
        flags: The options as command-line flags.
        effect: The preview, once computed.
        backup: A file with the replaced entries, for undo.
    """

    file: IO[bytes]
    defaults: Mapping[str, Any]
    encoding: str | None = None
    flags: Mapping[str, str] = field(default_factory=dict)
    effect: ImportEffect | None = None
    backup: IO[bytes] | None = None

    async def preview(self, suppressions: SuppressionService) -> ImportEffect:
        """Return the effect of the import without applying it.

        Raises:
            FieldError: The file's format is not recognized.
        """
        return await suppressions.with_store(
            lambda store: self._run(store, _discard_entries), timeout_s=IMPORT_TIMEOUT_S
        )

    async def apply(self, suppressions: SuppressionService) -> ImportEffect:
        """Import the file.

        Raises:
            FieldError: The format is not recognized or changes partway; earlier rows may have been imported.
        """

        def add(store: SuppressionStore, entries: Iterable[Suppression]) -> None:
            store.put(entries, now=utc_now())

        self.backup = tempfile.TemporaryFile()  # noqa: SIM115 - stays open for undo
        return await suppressions.with_store(
            lambda store: self._run(store, add, self.backup), timeout_s=IMPORT_TIMEOUT_S
        )

    async def undo(self, suppressions: SuppressionService) -> None:
        """Remove the imported entries and restore those that they replaced.

        Raises:
            FieldError: The upload has been discarded.
        """
        if self.file.closed or self.backup is None:
            raise FieldError("file", "This import can no longer be undone: only the most recent uploads are kept.", 410)
        backup = self.backup

        def operation(store: SuppressionStore) -> None:
            now = utc_now()
            added_entries = self._open_reader(_ignore_error).entries()
            while batch := [*islice(added_entries, _BATCH_SIZE)]:
                store.remove(batch, now=now)
            backup.seek(0)
            store.put(SuppressionFile(backup, {"created_at": now}, on_error=_ignore_error).entries(), now=now)

        await suppressions.with_store(operation, timeout_s=IMPORT_TIMEOUT_S)

    def close(self) -> None:
        """Close the temporary files."""
        self.file.close()
        if self.backup is not None:
            self.backup.close()

    def _open_reader(self, on_error: Callable[[int, str], None]) -> SuppressionFile:
        self.file.seek(0)
        defaults = {**self.defaults, "created_at": utc_now()}
        return SuppressionFile(self.file, defaults, on_error=on_error, encoding=self.encoding)

    def _run(self, store: SuppressionStore, operation: _EntryHandler, backup: IO[bytes] | None = None) -> ImportEffect:
        errors: list[InvalidLine] = []
        stats = _ImportStats(store, backup)

        def record_error(line: int, text: str) -> None:
            if len(errors) < _MAX_REPORTED_ERRORS:
                errors.append(InvalidLine(line=line, text=text))

        try:
            reader = self._open_reader(record_error)
            operation(store, stats.track(reader.entries()))
        except TableError as error:
            raise FieldError("file", f"Line {error.line}: {error}.") from error
        flags = "".join(f" {flag} {shlex.quote(text)}" for flag, text in self.flags.items())
        return ImportEffect(
            sentences=stats.summarize(reader.invalid_count, is_done=backup is not None),
            command=f"mtaq suppress import FILE{flags}",
            done=backup is not None,
            ids=[],
            entries=stats.total,
            wrong=reader.invalid_count,
            mistakes=errors,
            notes=reader.notes,
        )


_EntryHandler = Callable[[SuppressionStore, Iterable[Suppression]], None]


def _ignore_error(line: int, text: str) -> None:
    """Ignore an error that was already reported."""


def _discard_entries(store: SuppressionStore, entries: Iterable[Suppression]) -> None:
    for _ in entries:
        pass


class _ImportStats:
    """Counts imported entries, including how many replace an existing entry or cover a domain or wildcard."""

    def __init__(self, store: SuppressionStore, backup: IO[bytes] | None) -> None:
        self.total = self.replaced = self.wildcards = 0
        self._store = store
        self._version = store.version()
        self._listed_patterns: list[str] = []
        self._backup_stream = None if backup is None else io.TextIOWrapper(backup, encoding="utf-8", newline="")
        self._writer = None if self._backup_stream is None else csv.writer(self._backup_stream, lineterminator="\n")
        if self._writer is not None:
            self._writer.writerow(COLUMN_NAMES)

    def track(self, entries: Iterator[Suppression]) -> Iterator[Suppression]:
        """Yield the imported entries, counting them and backing up any existing entries that they replace."""
        try:
            while batch := [*islice(entries, _BATCH_SIZE)]:
                self._count_batch(batch)
                yield from batch
        finally:
            if self._backup_stream is not None:
                self._backup_stream.detach()  # flushes, and leaves the file open

    def _count_batch(self, batch: Sequence[Suppression]) -> None:
        # This excludes the rows that this import added.
        existing_entries = self._store.find_unchanged(batch, utc_now(), self._version)
        if self._writer is not None:
            self._writer.writerows(export_row(entry).values() for entry in existing_entries)
        self.total += len(batch)
        self.replaced += len(existing_entries)
        wildcard_patterns = [entry.pattern for entry in batch if "@" not in entry.pattern or "*" in entry.pattern]
        self.wildcards += len(wildcard_patterns)
        self._listed_patterns += wildcard_patterns[: _MAX_LISTED_PATTERNS - len(self._listed_patterns)]

    def summarize(self, invalid_count: int, *, is_done: bool) -> list[Chip]:
        """Summarize the counts as sentences."""
        if not self.total:
            sentences = [Chip(text="The file contains no valid entries.", tone="later")]
        else:
            verb = ("was" if self.total == 1 else "were") if is_done else "would be"
            sentences = [
                Chip(text=f"{spell_count(self.total, 'entry', 'entries')} {verb} added to the suppression list.")
            ]
        if self.replaced:
            verb = "replaces" if self.replaced == 1 else "replace"
            sentences.append(Chip(text=f"{spell_count(self.replaced, 'of them', 'of them')} {verb} an existing entry."))
        if self.wildcards:
            patterns_text = ", ".join(self._listed_patterns) + (
                " …" if self.wildcards > len(self._listed_patterns) else ""
            )
            verb = "matches" if self.wildcards == 1 else "match"
            sentences.append(
                Chip(
                    text=f"{spell_count(self.wildcards, 'of them', 'of them')} {verb} multiple addresses: "
                    f"{patterns_text}.",
                    tone="later",
                )
            )
        if invalid_count:
            verb = "is" if invalid_count == 1 else "are"
            sentences.append(
                Chip(text=f"{spell_count(invalid_count, 'line')} {verb} invalid and skipped.", tone="lost")
            )
        return sentences


class Uploads:
    """The most recent uploads, retained for confirmation and undo."""

    def __init__(self) -> None:
        self._uploads: dict[str, SuppressionImport] = {}

    def add(self, upload: SuppressionImport) -> str:
        """Store an upload, evicting the oldest if necessary, and return its ID."""
        while len(self._uploads) >= _MAX_UPLOADS:
            self._uploads.pop(next(iter(self._uploads))).close()
        upload_id = secrets.token_urlsafe(12)
        self._uploads[upload_id] = upload
        return upload_id

    def find(self, upload_id: str) -> SuppressionImport | None:
        """Return an upload, or ``None`` if it has been evicted."""
        return self._uploads.get(upload_id)
