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

from mtaq.console.answers import Chip, ImportEffect, LineMistake
from mtaq.console.problems import FieldError
from mtaq.console.suppressed import Suppressed
from mtaq.console.words import begin
from mtaq.model.table import TableError
from mtaq.model.times import utc_now
from mtaq.state.suppression_file import NAMES, SuppressionFile, file_row
from mtaq.state.suppression_store import SuppressionStore
from mtaq.state.suppressions import Suppression

FILE_S = 1800.0
MOST_BYTES = 1 << 30
_MOST_MISTAKES = 50
_MOST_NAMED = 5
_MOST_KEPT = 4
_PIECE = 5000


@dataclass
class Import:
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
    about: Mapping[str, Any]
    encoding: str | None = None
    flags: Mapping[str, str] = field(default_factory=dict)
    effect: ImportEffect | None = None
    before: IO[bytes] | None = None

    async def look(self, suppressed: Suppressed) -> ImportEffect:
        """Return the effect of the import without applying it.

        Raises:
            FieldError: The file's format is not recognized.
        """
        return await suppressed.do(lambda store: self._run(store, _count), timeout_s=FILE_S)

    async def take(self, suppressed: Suppressed) -> ImportEffect:
        """Import the file.

        Raises:
            FieldError: The format is not recognized or changes partway; earlier rows may have been imported.
        """

        def add(store: SuppressionStore, entries: Iterable[Suppression]) -> None:
            store.put(entries, now=utc_now())

        self.before = tempfile.TemporaryFile()  # noqa: SIM115 - stays open for undo
        return await suppressed.do(lambda store: self._run(store, add, self.before), timeout_s=FILE_S)

    async def undo(self, suppressed: Suppressed) -> None:
        """Remove the imported entries and restore those that they replaced."""
        if self.file.closed or self.before is None:  # the upload has been discarded
            return
        before = self.before

        def work(store: SuppressionStore) -> None:
            now = utc_now()
            added = self._lines(_ignore).entries()
            while some := [*islice(added, _PIECE)]:
                store.remove(some, now=now)
            before.seek(0)
            store.put(SuppressionFile(before, {"created_at": now}, on_mistake=_ignore).entries(), now=now)

        await suppressed.do(work, timeout_s=FILE_S)

    def close(self) -> None:
        """Close the temporary files."""
        self.file.close()
        if self.before is not None:
            self.before.close()

    def _lines(self, on_mistake: Callable[[int, str], None]) -> SuppressionFile:
        self.file.seek(0)
        about = {**self.about, "created_at": utc_now()}
        return SuppressionFile(self.file, about, on_mistake=on_mistake, encoding=self.encoding)

    def _run(self, store: SuppressionStore, work: _Work, before: IO[bytes] | None = None) -> ImportEffect:
        mistakes: list[LineMistake] = []
        seen = _Seen(store, before)

        def note(line: int, text: str) -> None:
            if len(mistakes) < _MOST_MISTAKES:
                mistakes.append(LineMistake(line=line, text=text))

        try:
            lines = self._lines(note)
            work(store, seen.all_of(lines.entries()))
        except TableError as error:
            raise FieldError("file", f"Line {error.line}: {error}.") from error
        flags = "".join(f" {flag} {shlex.quote(text)}" for flag, text in self.flags.items())
        return ImportEffect(
            sentences=seen.said(lines.wrong, is_done=before is not None), command=f"mtaq suppress import FILE{flags}",
            done=before is not None, ids=[], entries=seen.number, wrong=lines.wrong, mistakes=mistakes,
            notes=lines.notes,
        )  # fmt: skip


_Work = Callable[[SuppressionStore, Iterable[Suppression]], None]


def _ignore(line: int, text: str) -> None:
    """Ignore an error that was already reported."""


def _count(store: SuppressionStore, entries: Iterable[Suppression]) -> None:
    for _ in entries:
        pass


class _Seen:
    """Counts imported entries: in total, replacements, and those that cover a domain or wildcard."""

    def __init__(self, store: SuppressionStore, before: IO[bytes] | None) -> None:
        self.number = self.replaced = self.wide = 0
        self._store = store
        self._version = store.version()
        self._named: list[str] = []
        self._text = None if before is None else io.TextIOWrapper(before, encoding="utf-8", newline="")
        self._writer = None if self._text is None else csv.writer(self._text, lineterminator="\n")
        if self._writer is not None:
            self._writer.writerow(NAMES)

    def all_of(self, entries: Iterator[Suppression]) -> Iterator[Suppression]:
        """Yield *entries* while counting them and backing up those that they replace."""
        try:
            while some := [*islice(entries, _PIECE)]:
                self._note(some)
                yield from some
        finally:
            if self._text is not None:
                self._text.detach()  # flushes, and leaves the file open

    def _note(self, some: Sequence[Suppression]) -> None:
        there = self._store.there(some, utc_now(), self._version)  # excludes rows added by this import
        if self._writer is not None:
            self._writer.writerows(file_row(entry).values() for entry in there)
        self.number += len(some)
        self.replaced += len(there)
        wide = [entry.pattern for entry in some if "@" not in entry.pattern or "*" in entry.pattern]
        self.wide += len(wide)
        self._named += wide[: _MOST_NAMED - len(self._named)]

    def said(self, wrong: int, *, is_done: bool) -> list[Chip]:
        """Summarize the counts as sentences."""
        if not self.number:
            said = [Chip(text="The file contains no valid entries.", tone="later")]
        else:
            verb = ("was" if self.number == 1 else "were") if is_done else "would be"
            said = [Chip(text=f"{begin(self.number, 'entry', 'entries')} {verb} added to the suppression list.")]
        if self.replaced:
            verb = "takes" if self.replaced == 1 else "take"
            said.append(
                Chip(text=f"{begin(self.replaced, 'of them', 'of them')} {verb} the place of an existing entry.")
            )
        if self.wide:
            names = ", ".join(self._named) + (" …" if self.wide > len(self._named) else "")
            verb = "stands" if self.wide == 1 else "stand"
            said.append(
                Chip(text=f"{begin(self.wide, 'of them', 'of them')} {verb} for many addresses: {names}.", tone="later")
            )
        if wrong:
            verb = "is" if wrong == 1 else "are"
            said.append(Chip(text=f"{begin(wrong, 'line')} cannot be read and {verb} skipped.", tone="lost"))
        return said


class Uploads:
    """The most recent uploads, retained for confirmation and undo."""

    def __init__(self) -> None:
        self._there: dict[str, Import] = {}

    def keep(self, upload: Import) -> str:
        """Store an upload, evicting the oldest if necessary, and return its ID."""
        while len(self._there) >= _MOST_KEPT:
            self._there.pop(next(iter(self._there))).close()
        name = secrets.token_urlsafe(12)
        self._there[name] = upload
        return name

    def find(self, name: str) -> Import | None:
        """Return an upload, or ``None`` if it has been evicted."""
        return self._there.get(name)
