"""A searchable SQLite index of the message history, with one row per copy.

The index is disposable and is rebuilt from the history. It is limited by size and age, evicting the oldest messages
first. ``indexing`` turns events into rows.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import orjson

from mtaq.console.mail.indexing import ROWS_PER_SECOND, Indexer
from mtaq.console.stats import report_counts, site_hours
from mtaq.storage import catalogue
from mtaq.storage.sqlite.temp_files import choose_temp_store
from mtaq.telemetry.query import fold_case

#: Evict at least this much at once, so that eviction is rare.
_MIN_EVICTION_FRACTION = 0.05

#: Without it, a thread could take an index that another is still creating for an outdated one, and delete it.
_OPEN_LOCK = threading.Lock()

#: A row from ``query`` or ``query_bulk``.
IndexRow = sqlite3.Row | dict[str, Any]


class MailIndex:
    """A connection to the index file. Each thread needs its own instance."""

    def __init__(self, path: Path, *, outbox: str = "outbox") -> None:
        """Open or create the index, replacing one with a different schema version.

        Args:
            outbox: The outbox's name. Mail received directly into it does not wait for a script.

        Raises:
            sqlite3.Error: The file cannot be opened.
        """
        self._path = path
        schema, version = catalogue.CONSOLE_INDEX.schema.script, catalogue.CONSOLE_INDEX.format_version
        with _OPEN_LOCK:
            self._db = self._open()
            if self._db.execute("PRAGMA user_version").fetchone()[0] != version:
                self._db.close()
                for suffix in ("", "-wal", "-shm"):
                    path.with_name(path.name + suffix).unlink(missing_ok=True)
                self._db = self._open()
                self._db.executescript(
                    f"PRAGMA auto_vacuum = INCREMENTAL; VACUUM; {schema} PRAGMA user_version = {version}"
                )
        self._indexer = Indexer(self._db, outbox)

    def _open(self) -> sqlite3.Connection:
        db = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False, cached_statements=256)
        db.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; PRAGMA cache_size = -2000")
        db.execute(f"PRAGMA {choose_temp_store()}")
        db.create_function("fold_case", 1, lambda text: text and fold_case(text), deterministic=True)
        return db

    def close(self) -> None:
        """Close the database connection."""
        self._db.close()

    def positions(self) -> dict[str, int]:
        """Return the read offset of each history file."""
        return dict(self._db.execute("SELECT name, position FROM files"))

    def forget_file(self, name: str) -> None:
        """Delete the read offset of a history file that no longer exists."""
        self._db.execute("DELETE FROM files WHERE name = ?", (name,))

    def add(self, records: Iterable[Mapping[str, Any]], positions: Mapping[str, int] | None = None) -> None:
        """Index history events and save the read offsets in the same transaction."""
        db = self._db
        db.execute("BEGIN IMMEDIATE")
        try:
            self._indexer.apply(sorted(records, key=lambda record: record.get("at", "")))
            db.executemany("INSERT OR REPLACE INTO files VALUES (?, ?)", (positions or {}).items())
        except BaseException:
            db.execute("ROLLBACK")
            raise
        db.execute("COMMIT")

    def prune(self, *, size_bytes: int, not_before: float) -> None:
        """Delete messages older than *not_before*, then the oldest ones if the index exceeds *size_bytes*."""
        self._db.execute("DELETE FROM messages WHERE number < ?", (self.first_since(not_before),))
        used_bytes = self.size_bytes()
        if used_bytes > size_bytes:
            fraction = max(_MIN_EVICTION_FRACTION, 1 - size_bytes / used_bytes)
            (count,) = self._db.execute("SELECT count(*) FROM messages").fetchone()
            last_evicted_sql = "SELECT number FROM messages ORDER BY number LIMIT 1 OFFSET ?"
            self._db.execute(
                f"DELETE FROM messages WHERE number <= ({last_evicted_sql})",  # noqa: S608
                (int((count - 1) * fraction),),
            )
        self._db.execute("PRAGMA incremental_vacuum")

    def compact_counts(self, now: float, age_s: float) -> None:
        """Merge hourly counts into days, and delete those older than *age_s* or the reporting period."""
        site_hours.compact(self._db, now, now - min(age_s, site_hours.RETENTION_S))
        report_counts.prune(self._db, now - min(age_s, report_counts.RETENTION_S))

    def report_window(self, now: float) -> site_hours.ReportWindow:
        """Return the time ranges that reports compare."""
        return site_hours.report_window(self._db, now)

    def baseline_failure_rates(self, now: float) -> dict[str, float]:
        """Return each site's failure rate over the last week."""
        return site_hours.baseline_failure_rates(self._db, now)

    def first_since(self, at: float) -> int:
        """Return the lowest possible row number for messages that arrived in or after the given second."""
        return int(at) * ROWS_PER_SECOND

    def size_bytes(self) -> int:
        """Return the number of bytes in use, excluding free pages."""
        pages, free_pages, page_size = (
            int(self._db.execute(f"PRAGMA {name}").fetchone()[0])
            for name in ("page_count", "freelist_count", "page_size")
        )
        return (pages - free_pages) * page_size

    def query(self, statement: str, values: Sequence[Any] = ()) -> list[sqlite3.Row]:
        """Run a SELECT statement and return all rows."""
        cursor = self._db.cursor()
        cursor.row_factory = sqlite3.Row
        return cursor.execute(statement, values).fetchall()

    def query_bulk(self, statement: str, values: Sequence[Any] = ()) -> list[dict[str, Any]]:
        """Run a SELECT statement whose columns have distinct, simple names, and fetch all rows as one JSON value.

        ``query`` reacquires the GIL for each value, which is slow while the history is being indexed.
        """
        columns = self._db.execute(f"SELECT * FROM ({statement}) LIMIT 0", values).description  # noqa: S608 - our own SQL
        # Unlike SQLite's JSON functions, quote() keeps all digits of a real number.
        members = (f"'{name}', iif(typeof({name}) = 'real', json(quote({name})), {name})" for name, *_ in columns)
        sql = f"SELECT json_group_array(json_object({', '.join(members)})) FROM ({statement})"  # noqa: S608 - our own SQL
        rows: list[dict[str, Any]] = orjson.loads(self._db.execute(sql, values).fetchone()[0])
        return rows
