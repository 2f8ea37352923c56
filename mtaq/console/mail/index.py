"""A searchable SQLite index of the message history, with one row per recipient.

The index is disposable and is rebuilt from the history. It is limited by size and age, evicting the oldest messages
first. Events may arrive in any order: newer values win and missing ones are filled in.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

from mtaq.console.stats import report_counts, site_hours

WAITING, DELIVERED, FAILED, REFUSED = range(4)
STATES = ("waiting", "delivered", "failed", "refused")

#: The schema version. An index with a different version is rebuilt.
SCHEMA_VERSION = 6

_INBOUND_COLUMNS = ("id", "recipient", "at", "last", "state", "cause", "sender", "size", "subject", "tags", "client")
_ATTEMPT_COLUMNS = (
    "last", "state", "cause", "next_at", "site", "host", "source", "attempts", "code", "enhanced", "answer",
)  # fmt: skip
_COLUMNS = tuple(dict.fromkeys(_INBOUND_COLUMNS + _ATTEMPT_COLUMNS))
_COLUMN_INDEX = {name: place for place, name in enumerate(_COLUMNS)}
_COUNTED_INDEXES = [_ATTEMPT_COLUMNS.index(name) for name in ("last", "site", "code", "enhanced", "answer")]

# Rows are in time order to within a few seconds, so the time needs no index.
_SCHEMA = """
CREATE TABLE sites (id INTEGER PRIMARY KEY, name TEXT UNIQUE NOT NULL);
CREATE TABLE files (name TEXT PRIMARY KEY, position INTEGER NOT NULL) WITHOUT ROWID;
CREATE TABLE messages (
  number INTEGER PRIMARY KEY, id TEXT NOT NULL, recipient TEXT NOT NULL, at REAL NOT NULL, last REAL NOT NULL,
  state INTEGER NOT NULL, cause TEXT, sender TEXT, size INTEGER, subject TEXT, tags TEXT, client TEXT, next_at REAL,
  site INTEGER, host TEXT, source TEXT, attempts INTEGER, code INTEGER, enhanced TEXT, answer TEXT
);
CREATE UNIQUE INDEX by_id ON messages (id, recipient);
CREATE INDEX by_recipient ON messages (recipient);
CREATE INDEX by_sender ON messages (sender);
CREATE INDEX by_site ON messages (site) WHERE site IS NOT NULL;
CREATE INDEX waiting ON messages (site, cause, next_at, at) WHERE state = 0;
CREATE INDEX failed ON messages (state) WHERE state >= 2;
"""
# Indexed columns are not updated on conflict, which avoids rewriting their indexes.
_UPSERT = (
    # Constant names.
    f"INSERT INTO messages ({', '.join(_COLUMNS)}) VALUES ({', '.join('?' * len(_COLUMNS))})"  # noqa: S608
    " ON CONFLICT (id, recipient) DO UPDATE SET at = min(at, excluded.at), "
    + ", ".join(f"{name} = coalesce({name}, excluded.{name})" for name in ("size", "subject", "tags", "client"))
)
_UPDATE_ATTEMPT = (
    f"UPDATE messages SET {', '.join(f'{name} = ?' for name in _ATTEMPT_COLUMNS)}"  # noqa: S608 - constant names
    " WHERE id = ? AND recipient = ? AND last <= ?"
)
_UPDATE_WAITING = f"{_UPDATE_ATTEMPT} AND state = {WAITING}"
#: A first attempt after the final outcome belongs to a new message that reuses the ID. The old row gets a suffix.
_ARCHIVE = (
    "UPDATE OR IGNORE messages SET id = id || '.0' || number"
    " WHERE id = ? AND recipient = ? AND last < ? AND cause IS NOT 'dead'"
)
#: A consumer script may change the recipient.
_CHANGE_RECIPIENT = (
    "UPDATE OR IGNORE messages SET recipient = ?2 WHERE id = ?1 AND recipient <> ?2 AND attempts IS NULL"
)

#: Marks the IDs assigned to messages that had none.
SYNTHETIC_ID_PREFIX = "no-id-"

_MAX_TEXT_CHARS = 300
#: Evict at least this much at once, so that eviction is rare.
_MIN_EVICTION_FRACTION = 0.05


class MailIndex:
    """A connection to the index file. Each thread needs its own instance."""

    def __init__(self, path: Path) -> None:
        """Open or create the index, replacing one with a different schema version.

        Raises:
            sqlite3.Error: The file cannot be opened.
        """
        self._path = path
        self._sites: dict[str, int] = {}
        self._db = self._open()
        if self._db.execute("PRAGMA user_version").fetchone()[0] != SCHEMA_VERSION:
            self._db.close()
            for suffix in ("", "-wal", "-shm"):
                path.with_name(path.name + suffix).unlink(missing_ok=True)
            self._db = self._open()
            self._db.executescript(
                f"PRAGMA auto_vacuum = INCREMENTAL; VACUUM; {_SCHEMA} {site_hours.SCHEMA} {report_counts.SCHEMA}"
                f" PRAGMA user_version = {SCHEMA_VERSION}"
            )

    def _open(self) -> sqlite3.Connection:
        db = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False, cached_statements=256)
        db.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; PRAGMA cache_size = -2000")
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
        new_rows: dict[tuple[str, str], list[Any]] = {}
        updates: list[tuple[tuple[str, str], list[Any], Mapping[str, Any]]] = []
        dead: list[tuple[tuple[str, str], list[Any], Mapping[str, Any]]] = []
        attempts: list[site_hours.CountedAttempt] = []
        reported: list[tuple[object, ...]] = []
        for record in sorted(records, key=lambda record: record.get("at", "")):
            event = record.get("event", "")
            if event in _INBOUND_EVENTS:
                for row in _build_inbound_rows(record, *_INBOUND_EVENTS[event]):
                    new_rows[row[0], row[1]] = row
            elif event in _DELIVERY_EVENTS:
                key, values = self._parse_attempt(record, *_DELIVERY_EVENTS[event])
                if event != "delivery.parked":
                    at, site, code, enhanced, reply_text = (values[position] for position in _COUNTED_INDEXES)
                    attempts.append(site_hours.CountedAttempt(at, event[9:], site, code, enhanced, reply_text))
                pending_row = new_rows.get(key)
                if pending_row is None:
                    updates.append((key, values, record))
                else:
                    for name, value in zip(_ATTEMPT_COLUMNS, values, strict=True):
                        pending_row[_COLUMN_INDEX[name]] = value
            elif event in report_counts.EVENTS:
                reported += report_counts.rows_from_event(record)
            elif event == "outbox.dead":
                reason = {"reply_text": record.get("reason")}
                dead.append((*self._parse_attempt({**record, **reason}, FAILED, "dead"), record))
        db = self._db
        db.execute("BEGIN IMMEDIATE")
        try:
            for key, values, record in updates:
                if db.execute(_UPDATE_WAITING, (*values, *key, values[0])).rowcount:
                    continue
                if record.get("attempt") in (None, 1):
                    db.execute(_ARCHIVE, (*key, values[0]))
                if not db.execute(_UPDATE_ATTEMPT, (*values, *key, values[0])).rowcount:
                    self._upsert_attempt(key, values, record)
            db.executemany(_UPSERT, new_rows.values())
            for key, values, record in dead:  # for a finished message, the dead letter is only its result
                if not db.execute(_UPDATE_WAITING, (*values, *key, values[0])).rowcount:
                    self._upsert_attempt(key, values, record)
            site_hours.count_attempts(db, attempts)
            report_counts.insert_rows(db, reported)
            db.executemany("INSERT OR REPLACE INTO files VALUES (?, ?)", (positions or {}).items())
        except BaseException:
            db.execute("ROLLBACK")
            raise
        db.execute("COMMIT")

    def _upsert_attempt(self, key: tuple[str, str], values: list[Any], record: Mapping[str, Any]) -> None:
        """Record an attempt whose row is missing, has another recipient, or already has a newer attempt.

        A message published directly to the outbox has no inbound event, so its row is built from *record*.
        """
        if self._db.execute(_CHANGE_RECIPIENT, key).rowcount:
            self._db.execute(_UPDATE_ATTEMPT, (*values, *key, values[0]))
            return
        row: list[Any] = [None] * len(_COLUMNS)
        row[:2] = key
        row[_COLUMN_INDEX["at"]], row[_COLUMN_INDEX["sender"]] = (
            values[0],
            str(record.get("reverse_path") or "").lower(),
        )
        row[_COLUMN_INDEX["size"]], row[_COLUMN_INDEX["tags"]] = record.get("size_bytes"), record.get("tags")
        row[_COLUMN_INDEX["subject"]] = _truncate(record.get("subject"))
        for name, value in zip(_ATTEMPT_COLUMNS, values, strict=True):
            row[_COLUMN_INDEX[name]] = value
        self._db.execute(_UPSERT, row)

    def _parse_attempt(self, record: Mapping[str, Any], state: int, cause: str) -> tuple[tuple[str, str], list[Any]]:
        """Return the row key and ``_ATTEMPT_COLUMNS`` values of an attempt or hold event."""
        get = record.get
        next_attempt_at, recipient = get("next_attempt_at"), str(get("forward_path") or "").lower()
        return (str(get("message_id") or self._synthetic_id(record, recipient)), recipient), [
            to_unix_time(record["at"]),
            state,
            cause or get("reason"),
            None if next_attempt_at is None else to_unix_time(next_attempt_at),
            None if (site := get("site")) is None else self._site_id(site),
            get("mx_host"),
            get("egress_source"),
            get("attempt"),
            get("reply_code"),
            get("enhanced_code"),
            _truncate(get("reply_text")),
        ]

    def _synthetic_id(self, record: Mapping[str, Any], recipient: str) -> str:
        """Return an ID for a message without one, reusing that of a message waiting for *recipient* on retries."""
        statement = (
            "SELECT id FROM messages WHERE recipient = ? AND state = 0 AND id LIKE ? ORDER BY number DESC LIMIT 1"
        )
        row = (
            None
            if record.get("attempt") == 1
            else self._db.execute(statement, (recipient, f"{SYNTHETIC_ID_PREFIX}%")).fetchone()
        )
        return str(row[0]) if row is not None else f"{SYNTHETIC_ID_PREFIX}{int(to_unix_time(record['at']) * 1000)}"

    def _site_id(self, name: str) -> int:
        site_id = self._sites.get(name)
        if site_id is None:
            self._db.execute("INSERT OR IGNORE INTO sites (name) VALUES (?)", (name,))
            site_id = int(self._db.execute("SELECT id FROM sites WHERE name = ?", (name,)).fetchone()[0])
            if len(self._sites) > 10_000:
                self._sites.clear()
            self._sites[name] = site_id
        return site_id

    def prune(self, *, size_bytes: int, not_before: float) -> None:
        """Delete messages older than *not_before*, then the oldest ones if the index exceeds *size_bytes*."""
        self._db.execute("DELETE FROM messages WHERE number < ?", (self.first_since(not_before),))
        used = self.size_bytes()
        if used > size_bytes:
            fraction = max(_MIN_EVICTION_FRACTION, 1 - size_bytes / used)
            low, high = self._row_range()
            self._db.execute("DELETE FROM messages WHERE number <= ?", (low + int((high - low) * fraction),))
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
        """Return the approximate row number of the first message at or after *at*."""
        low, high = self._row_range()
        while low <= high:
            middle = (low + high) // 2
            row = self._db.execute("SELECT at FROM messages WHERE number >= ? LIMIT 1", (middle,)).fetchone()
            low, high = (middle + 1, high) if row[0] < at else (low, middle - 1)
        return int(low)

    def _row_range(self) -> tuple[int, int]:
        """Return the first and last row numbers, or (1, 0) if the index is empty."""
        # Use two subqueries; SQLite scans the whole table for min() and max() together.
        statement = (
            "SELECT coalesce((SELECT min(number) FROM messages), 1), coalesce((SELECT max(number) FROM messages), 0)"
        )
        low, high = self._db.execute(statement).fetchone()
        return int(low), int(high)

    def size_bytes(self) -> int:
        """Return the number of bytes in use, excluding free pages."""
        pages, free, size = (
            int(self._db.execute(f"PRAGMA {name}").fetchone()[0])
            for name in ("page_count", "freelist_count", "page_size")
        )
        return (pages - free) * size

    def query(self, statement: str, values: Sequence[Any] = ()) -> list[sqlite3.Row]:
        """Run a SELECT statement and return all rows."""
        cursor = self._db.cursor()
        cursor.row_factory = sqlite3.Row
        return cursor.execute(statement, values).fetchall()


def to_unix_time(at: str | datetime) -> float:
    """Convert a history timestamp to Unix time."""
    return (datetime.fromisoformat(at) if isinstance(at, str) else at).timestamp()


def _truncate(text: Any) -> str | None:
    return None if text is None else str(text)[:_MAX_TEXT_CHARS]


def _build_inbound_rows(record: Mapping[str, Any], state: int, cause: str) -> list[list[Any]]:
    """Return one row per recipient of an inbound transaction.

    Row IDs are the transaction ID plus a recipient number. Rejected messages use the session ID.
    """
    get = record.get
    at = to_unix_time(record["at"])
    id = get("message_id")
    rest = [
        at, at, state, cause, str(get("reverse_path") or "").lower(), get("size_bytes"), _truncate(get("subject")),
        get("tags"), get("peer_ip"),
    ]  # fmt: skip
    rest += [None] * (len(_COLUMNS) - 2 - len(rest))
    if state == REFUSED:
        id = get("session_id")
        rest[_COLUMN_INDEX["code"] - 2], rest[_COLUMN_INDEX["enhanced"] - 2] = get("reply_code"), get("enhanced_code")
        rest[_COLUMN_INDEX["answer"] - 2] = _truncate(get("reason") or get("reply_text"))
    recipients = str(get("forward_path") or "").lower().split() or [""]
    return [
        [id if state == REFUSED else f"{id}.{number}", recipient, *rest]
        for number, recipient in enumerate(recipients, start=1)
    ]


_INBOUND_EVENTS = {
    "message.accepted": (WAITING, "script"),
    "message.refused": (REFUSED, ""),
    "message.dropped": (FAILED, "dropped"),
}
_DELIVERY_EVENTS = {
    "delivery.delivered": (DELIVERED, ""),
    "delivery.deferred": (WAITING, "retry"),
    "delivery.failed": (FAILED, ""),
    "delivery.parked": (WAITING, ""),
}
