"""Cancellations in the rule database: a condition and a cutoff, which workers check before each attempt.

Every delivery worker loads a new cancellation within two seconds. It saves a receipt for each message that it stops, so
that ``mtaq.admin.cancel`` can report mail that no queue scan can see.

The tables are created on first use, so they need no schema migration.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import NamedTuple

from sqlalchemy import Connection, func, inspect, select, text

from mtaq.model.times import format_time
from mtaq.rules.database import Database
from mtaq.rules.rule_set import LiveRules
from mtaq.storage import catalogue
from mtaq.telemetry.query import Query, Term

#: The name of the version counter, and the key in ``LiveRules.tables``.
CANCELLATIONS = "cancellations"
#: How long a cancellation waits for mail that a script is holding.
LIFETIME = timedelta(days=30)
#: In place of a recipient: the message and all its copies, since a script may change the recipient.
ANY_RECIPIENT = ""

_RECEIPT_LIFETIME = timedelta(days=1)
_ADVISORY_LOCK = 0x6D746171  # the same advisory lock that migrations take
_SAVE_REQUEST = (
    "INSERT INTO mtaq_cancel_requests VALUES (:id, 1, :definition, :expires_at)"
    " ON CONFLICT (id) DO UPDATE SET revision = mtaq_cancel_requests.revision + 1, definition = excluded.definition"
)
_SELECT_REVISIONS = "SELECT id, revision FROM mtaq_cancel_requests WHERE expires_at > :now"
_SAVE_RECEIPT = "INSERT INTO mtaq_cancel_receipts VALUES (:request, :copy_id, :receipt, :until) ON CONFLICT DO NOTHING"
_SELECT_LEGACY = "SELECT * FROM mtaq_cancellations WHERE copies > 0 AND expires_at > :now"
_COUNT_LEGACY = "UPDATE mtaq_cancellations SET copies = copies - 1 WHERE message = :message AND recipient = :recipient"

Target = tuple[str, str]
"""A message ID or copy ID, and a lowercase recipient or ``ANY_RECIPIENT``."""


class Cancellation(NamedTuple):
    """Cancels the mail that arrived by the cutoff and matches the IDs, the query or a target.

    Attributes:
        cutoff_ms: In Unix milliseconds.
        ids: Message, copy or transaction IDs.
        query: Has only terms that can be checked against a queued message.
        domains: Restricts *ids* and *query* to mail from or to these domains.
        targets: The messages that were selected in the history or the inbox.
    """

    id: str
    cutoff_ms: int
    bounce: bool = False
    ids: frozenset[str] = frozenset()
    query: Query | None = None
    domains: Sequence[str] | None = None
    targets: frozenset[Target] = frozenset()


class Receipt(NamedTuple):
    """A message that a cancellation stopped. *id* is its ``message-id``, and may be empty."""

    copy_id: str
    id: str
    parent_id: str
    sender: str
    recipient: str


@dataclass
class CancellationTable:
    """The cancellations loaded in one process, and its progress that has yet to be saved.

    Attributes:
        cancellations: By ID and revision, latest cutoff first.
        legacy: The cancellations that mtaq 0.2 saved for single messages: whether to bounce, and the formatted time
            before which a worker must have seen the message, if any.
        receipts: Each with the ID of its cancellation.
        used_legacy_keys: The keys in *legacy* whose messages have a final outcome.
    """

    cancellations: dict[tuple[str, int], Cancellation] = field(default_factory=dict)
    legacy: dict[Target, tuple[bool, str | None]] = field(default_factory=dict)
    receipts: list[tuple[str, Receipt]] = field(default_factory=list)
    used_legacy_keys: list[Target] = field(default_factory=list)


def save_cancellation(database: Database, cancellation: Cancellation, *, now: datetime) -> None:
    """Add a cancellation, or replace the one with its ID.

    Raises:
        StateUnavailable: Nothing was written.
    """
    row = {"id": cancellation.id, "definition": _encode(cancellation), "expires_at": format_time(now + LIFETIME)}
    with database.versioned_transaction(CANCELLATIONS) as connection:
        if not inspect(connection).has_table("mtaq_cancel_receipts"):
            if connection.dialect.name == "postgresql":  # two instances could create the tables concurrently
                connection.execute(select(func.pg_advisory_xact_lock(_ADVISORY_LOCK)))
            for statement in catalogue.CANCELLATIONS.statements:
                connection.execute(text(statement))
        connection.execute(text("DELETE FROM mtaq_cancel_requests WHERE expires_at <= :now"), {"now": format_time(now)})
        connection.execute(text("DELETE FROM mtaq_cancel_receipts WHERE expires_at <= :now"), {"now": format_time(now)})
        connection.execute(text(_SAVE_REQUEST), row)


def read_receipts(database: Database, id: str) -> list[Receipt]:
    """Return the messages that workers have stopped because of a cancellation."""
    with database.transaction() as connection:
        rows = connection.execute(text("SELECT receipt FROM mtaq_cancel_receipts WHERE request = :id"), {"id": id})
        return [Receipt(*json.loads(receipt)) for receipt in rows.scalars()]


def _encode(cancellation: Cancellation) -> str:
    fields = cancellation._asdict() | {"ids": list(cancellation.ids), "targets": list(cancellation.targets)}
    if (query := cancellation.query) is not None:
        fields["query"] = {"terms": query.terms, "times": [at and at.isoformat() for at in (query.since, query.until)]}
    return json.dumps(fields)


def _load_cancellation(connection: Connection, id: str) -> Cancellation:
    statement = text("SELECT definition FROM mtaq_cancel_requests WHERE id = :id")
    fields = json.loads(connection.execute(statement, {"id": id}).scalar_one())
    if (query := fields["query"]) is not None:
        since, until = (at and datetime.fromisoformat(at) for at in query["times"])
        fields["query"] = Query(tuple(Term(*term) for term in query["terms"]), since, until)
    fields |= {"ids": frozenset(fields["ids"]), "targets": frozenset(map(tuple, fields["targets"]))}
    return Cancellation(**fields)


class CancellationSync:
    """Keeps one process's ``CancellationTable`` in sync with the database."""

    def __init__(self, rules: LiveRules) -> None:
        self._rules = rules
        self._table = CancellationTable()

    @property
    def has_progress(self) -> bool:
        """Whether there is anything to save."""
        return bool(self._table.receipts or self._table.used_legacy_keys)

    def exchange(self, database: Database, now: datetime) -> CancellationTable:
        """Save the progress; return the current cancellations and the progress that was saved. This call blocks.

        Raises:
            StateUnavailable: The database is unreachable.
        """
        table = CancellationTable(receipts=self._table.receipts[:], used_legacy_keys=self._table.used_legacy_keys[:])
        parameters = {"now": format_time(now)}
        if table.used_legacy_keys:
            with database.versioned_transaction(CANCELLATIONS) as connection:
                rows = [{"message": message, "recipient": recipient} for message, recipient in table.used_legacy_keys]
                connection.execute(text(_COUNT_LEGACY), rows)
        with database.transaction(writes=bool(table.receipts)) as connection:
            if inspect(connection).has_table(catalogue.LEGACY_CANCELLATIONS.name):
                for row in connection.execute(text(_SELECT_LEGACY), parameters):
                    table.legacy[row.message, row.recipient] = bool(row.bounce), row.seen_before
            if not inspect(connection).has_table("mtaq_cancel_receipts"):
                return table
            until = format_time(now + _RECEIPT_LIFETIME)
            if rows := [
                {"request": id, "copy_id": receipt.copy_id, "receipt": json.dumps(receipt), "until": until}
                for id, receipt in table.receipts
            ]:
                connection.execute(text(_SAVE_RECEIPT), rows)
            cancellations = {
                (id, revision): self._table.cancellations.get((id, revision)) or _load_cancellation(connection, id)
                for id, revision in connection.execute(text(_SELECT_REVISIONS), parameters).all()
            }
        table.cancellations = dict(sorted(cancellations.items(), key=lambda item: -item[1].cutoff_ms))
        return table

    def install(self, loaded: CancellationTable) -> None:
        """Start using the cancellations that ``exchange`` returned, and announce any new ones."""
        table = self._table
        is_new = loaded.cancellations.keys() - table.cancellations.keys() or loaded.legacy.keys() - table.legacy.keys()
        table.cancellations, table.legacy = loaded.cancellations, loaded.legacy
        del table.receipts[: len(loaded.receipts)], table.used_legacy_keys[: len(loaded.used_legacy_keys)]
        if table.cancellations or table.legacy:
            self._rules.tables[CANCELLATIONS] = table
        else:
            self._rules.tables.pop(CANCELLATIONS, None)
        if is_new:
            self._rules.notify_changed([CANCELLATIONS])
