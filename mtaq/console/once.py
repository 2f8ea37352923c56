"""Requests with an ``Idempotency-Key`` are carried out once, however often they are sent.

The key is written down before anything is done, and the answer after; the same request then gets the same answer. If
this process died in between, nobody knows whether it was done, and the answer says so. What was refused may be sent
again.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import sqlite3
import threading
import time
from collections import OrderedDict
from pathlib import Path
from typing import NamedTuple

from mtaq.console.problems import FieldError

#: Requests that are remembered; the oldest go first.
MOST_KEPT = 100_000
#: Answers with a new token, which is written nowhere: known as long as this process runs.
MOST_SECRET = 100
FIELD = "Idempotency-Key"

_SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS requests (
  number INTEGER PRIMARY KEY, name BLOB UNIQUE NOT NULL, content BLOB NOT NULL, ends_at INTEGER NOT NULL,
  status INTEGER, answer BLOB
);
"""


class GivenAnswer(NamedTuple):
    """What a request was answered."""

    status: int
    body: bytes


class OnceOnly:
    """The requests that were carried out. Blocks shortly; may be asked by several threads."""

    def __init__(self, path: Path, *, lasts_s: int) -> None:
        """Prepare; the file at *path* is made for the first key, which is remembered for *lasts_s*."""
        self._path = path
        self._lasts_s = lasts_s
        self._db: sqlite3.Connection | None = None
        self._running: set[bytes] = set()
        self._secret: OrderedDict[bytes, bytes] = OrderedDict()
        self._lock = threading.Lock()

    def begin(self, name: bytes, content: bytes, legacy_name: bytes | None = None) -> GivenAnswer | None:
        """
        Begin a request, or return the answer that it got before.

        Args:
            name: Who asks for what with which key.
            content: What else they say.
            legacy_name: The name under which an older version would have stored this exact request.

        Raises:
            FieldError: The key was used for something else, or nobody knows what became of it, or it cannot be written.
        """
        digest = hashlib.sha256(content).digest()
        try:
            with self._lock:
                if legacy_name is not None:
                    rename = "UPDATE OR IGNORE requests SET name = ?, content = ? WHERE name = ?"
                    self._opened().execute(rename, (name, digest, legacy_name))
                return self._begin(name, digest, int(time.time()))
        except sqlite3.Error as error:
            text = f"Nothing was done: the key cannot be written down now ({error}). Try again later."
            raise FieldError(FIELD, text, 503) from error

    def _begin(self, name: bytes, digest: bytes, now: int) -> GivenAnswer | None:
        db = self._opened()
        db.execute("DELETE FROM requests WHERE name = ? AND ends_at <= ?", (name, now))
        made = db.execute(
            "INSERT OR IGNORE INTO requests (name, content, ends_at) VALUES (?, ?, ?)",
            (name, digest, now + self._lasts_s),
        )
        if made.rowcount:
            db.execute("DELETE FROM requests WHERE number <= ?", ((made.lastrowid or 0) - MOST_KEPT,))
            self._running.add(name)
            return None
        said, status, answer = db.execute(
            "SELECT content, status, answer FROM requests WHERE name = ?", (name,)
        ).fetchone()
        if said != digest:
            raise FieldError(FIELD, "This key was used for another request. Take a new one for each.")
        if status is not None:
            return GivenAnswer(status, self._secret.get(name, answer))
        if name in self._running:
            raise FieldError(FIELD, "The same request is being carried out. Ask again for its answer.", 409)
        raise FieldError(
            FIELD, "This was begun before the console was restarted, and may be done. Look, then take a new key.", 409
        )

    def end(self, name: bytes, answer: GivenAnswer) -> None:
        """Note the answer of a request."""
        kept = answer.body
        with self._lock, contextlib.suppress(sqlite3.Error):  # it is done, and its client gets the answer
            self._running.discard(name)
            said = json.loads(kept)
            if isinstance(said, dict) and said.get("token"):
                self._secret[name] = answer.body
                while len(self._secret) > MOST_SECRET:
                    self._secret.popitem(last=False)
                kept = json.dumps(said | {"token": None}).encode()
            statement = "UPDATE requests SET status = ?, answer = ? WHERE name = ?"
            self._opened().execute(statement, (answer.status, kept, name))

    def forget(self, name: bytes) -> None:
        """Nothing was done: the same request may come again."""
        with self._lock, contextlib.suppress(sqlite3.Error):
            self._running.discard(name)
            self._opened().execute("DELETE FROM requests WHERE name = ?", (name,))

    def _opened(self) -> sqlite3.Connection:
        if self._db is None:
            self._db = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)
            self._db.executescript(_SCHEMA)
        return self._db
