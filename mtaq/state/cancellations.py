"""Pending cancellations of queued messages.

Finding a message in a long queue takes time, so a cancellation is saved in the rule database instead. Every delivery
worker loads it within two seconds and fails the message when it next sees it. The cancellation is then deleted, so a
corrected message may reuse the ID.

If a message finishes before its cancellation arrives, the unused cancellation must not affect later mail with the same
key. Queued messages carry no publish time that would tell the two apart. A worker therefore waits until the delivery
workers have seen all mail that was queued when the cancellation was requested. After that point, the cancellation
applies only to messages that had already been seen by then.

The table is created on first use, so it needs no schema migration.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import NamedTuple

from sqlalchemy import Connection, func, inspect, select, text

from mtaq.model.times import format_time
from mtaq.state.database import Database
from mtaq.state.rule_set import LiveRules
from mtaq.state.tables import changes

#: The name of the version counter, and the key in ``LiveRules.tables``.
CANCELLATIONS = "cancellations"
#: How long a cancellation waits for its message.
LIFETIME = timedelta(days=30)
#: In place of a recipient: every message with this ID, since a script may change the recipient or send copies.
ANY_RECIPIENT = ""
#: How long an ``ANY_RECIPIENT`` cancellation waits for further copies after the first.
_COPIES_LIFETIME = timedelta(hours=1)

_TABLE = "mtaq_cancellations"
_ADVISORY_LOCK = 0x6D746171  # the same advisory lock that migrations take
_CREATE_TABLES = (
    "CREATE TABLE IF NOT EXISTS mtaq_cancellations (message TEXT NOT NULL, recipient TEXT NOT NULL,"
    " bounce BOOLEAN NOT NULL, copies INTEGER NOT NULL, request BIGINT NOT NULL, expires_at VARCHAR(19) NOT NULL,"
    " seen_before VARCHAR(19), PRIMARY KEY (message, recipient))"
)
_INSERT = (
    "INSERT INTO mtaq_cancellations VALUES (?, ?, ?, ?, ?, ?, NULL)"
    " ON CONFLICT (message, recipient) DO UPDATE SET bounce = excluded.bounce, copies = excluded.copies,"
    " request = excluded.request, expires_at = excluded.expires_at, seen_before = NULL"
)
_DECREMENT_COPIES = (
    "UPDATE mtaq_cancellations SET copies = copies - :copies, expires_at = coalesce(:expires_at, expires_at)"
    " WHERE message = :message AND recipient = :recipient"
)
_DELETE_FINISHED = "DELETE FROM mtaq_cancellations WHERE copies <= 0 OR expires_at <= :now"
#: ``ANY_RECIPIENT`` is used only with unique IDs, and its messages may reach the outbox at any time.
_SET_SEEN_BEFORE = (
    "UPDATE mtaq_cancellations SET seen_before = :at"
    " WHERE request <= :request AND recipient <> '' AND seen_before IS NULL"
)
_SELECT = "SELECT message, recipient, bounce, request, seen_before FROM mtaq_cancellations WHERE expires_at > :now"

CancellationKey = tuple[str, str]
"""A message's identity and its lowercase recipient; see ``cancellation_key``."""


def cancellation_key(message_id: str, recipient: str, sender: str, tags: Iterable[str]) -> CancellationKey:
    """Return a message's cancellation key. A message without an ID is identified by its envelope and tags."""
    identity = message_id or f"<{sender.lower()}> {','.join(tags)}"
    return identity.replace("\0", ""), recipient.lower().replace("\0", "")  # PostgreSQL cannot store NUL


@dataclass
class Progress:
    """The cancellation work that this process has done since it last synced with the database.

    Attributes:
        completed: The cancellations whose messages have a final outcome.
        drained: For each cancel request, the time by which delivery had seen all mail queued before the request.
    """

    completed: Counter[CancellationKey] = field(default_factory=Counter)
    drained: dict[int, datetime] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.completed or self.drained)


class CancellationTable(NamedTuple):
    """The cancellations loaded in one process.

    Attributes:
        bounces: Whether to send a bounce, for each cancelled message.
        seen_before: The formatted cutoff time of each cancellation that no longer applies to new mail.
        latest_request: Increases whenever cancellations are added.
        progress: The work done on these cancellations, to be saved at the next sync.
    """

    bounces: Mapping[CancellationKey, bool]
    seen_before: Mapping[CancellationKey, str]
    latest_request: int
    progress: Progress

    def find(self, key: CancellationKey, seen_at: datetime) -> CancellationKey | None:
        """Return the key of the cancellation that applies to a message, or ``None``.

        *seen_at* is the time at which a delivery worker first saw the message.
        """
        if key in self.bounces and (key not in self.seen_before or format_time(seen_at) < self.seen_before[key]):
            return key
        return (key[0], ANY_RECIPIENT) if (key[0], ANY_RECIPIENT) in self.bounces else None


def add_cancellations(database: Database, keys: Iterable[CancellationKey], *, bounce: bool, now: datetime) -> None:
    """Cancel messages. Repeat a key to cancel several identical messages.

    Raises:
        StateUnavailable: Nothing was written.
    """
    with database.versioned_transaction(CANCELLATIONS) as connection:
        version = connection.execute(select(changes.c.version).where(changes.c.name == CANCELLATIONS)).scalar_one()
        expires_at = format_time(now + LIFETIME)
        rows = [(*key, bounce, copies, version, expires_at) for key, copies in sorted(Counter(keys).items())]
        _create_table(connection)
        connection.execute(text(_DELETE_FINISHED), {"now": format_time(now)})
        # Bypass SQLAlchemy's parameter processing, which takes seconds for a large campaign.
        connection.exec_driver_sql(_INSERT if connection.dialect.name == "sqlite" else _INSERT.replace("?", "%s"), rows)


def _create_table(connection: Connection) -> None:
    if not inspect(connection).has_table(_TABLE):
        if connection.dialect.name == "postgresql":  # two instances could create the table concurrently
            connection.execute(select(func.pg_advisory_xact_lock(_ADVISORY_LOCK)))
        connection.execute(text(_CREATE_TABLES))


class CancellationSync:
    """Keeps one process's ``CancellationTable`` in sync with the database."""

    def __init__(self, rules: LiveRules) -> None:
        self._rules = rules
        self._progress = Progress()
        self._latest_request = 0

    def unsaved(self) -> Progress:
        """Return a copy of the cancellation progress that has not been saved to the database yet."""
        return Progress(self._progress.completed.copy(), self._progress.drained.copy())

    def exchange(self, database: Database, progress: Progress, now: datetime) -> CancellationTable:
        """Save *progress* and load the remaining cancellations. This call blocks.

        Raises:
            StateUnavailable: The database is unreachable.
        """
        if progress:
            with database.versioned_transaction(CANCELLATIONS) as connection:
                _create_table(connection)
                if decrement_rows := [
                    _build_decrement_parameters(key, copies, now) for key, copies in progress.completed.items()
                ]:
                    connection.execute(text(_DECREMENT_COPIES), decrement_rows)
                connection.execute(text(_DELETE_FINISHED), {"now": format_time(now)})
                for request, drained_at in progress.drained.items():
                    connection.execute(text(_SET_SEEN_BEFORE), {"request": request, "at": format_time(drained_at)})
        with database.transaction() as connection:
            table_exists = inspect(connection).has_table(_TABLE)
            rows = connection.execute(text(_SELECT), {"now": format_time(now)}).all() if table_exists else []
        bounces, seen_before, latest_request = {}, {}, 0
        for message, recipient, bounce, request, cutoff in rows:
            bounces[message, recipient], latest_request = bool(bounce), max(latest_request, request)
            if cutoff is not None:
                seen_before[message, recipient] = cutoff
        return CancellationTable(bounces, seen_before, latest_request, self._progress)

    def install(self, table: CancellationTable, progress: Progress) -> None:
        """Start using the cancellations that ``exchange`` loaded, and announce any new ones.

        *progress* must be the value that was passed to ``exchange``.
        """
        self._progress.completed -= progress.completed
        for request in progress.drained:
            del self._progress.drained[request]
        if table.bounces:
            self._rules.tables[CANCELLATIONS] = table
        else:
            self._rules.tables.pop(CANCELLATIONS, None)
        if table.latest_request > self._latest_request:
            self._latest_request = table.latest_request
            self._rules.notify_changed([CANCELLATIONS])


def _build_decrement_parameters(key: CancellationKey, copies: int, now: datetime) -> dict[str, object]:
    is_open_ended = key[1] == ANY_RECIPIENT
    return {
        "message": key[0],
        "recipient": key[1],
        "copies": 0 if is_open_ended else copies,
        "expires_at": format_time(now + _COPIES_LIFETIME) if is_open_ended else None,
    }
