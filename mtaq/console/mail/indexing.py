"""Turn history events into the rows of the message index.

Events may arrive in any order: newer values win and missing ones are filled in. A row's *state* is its API ``outcome``,
and the state and *cause* together determine the status shown. If the events come from several hosts, their times are
first corrected for clock skew; see ``mtaq.telemetry.event_order``.
"""

# ruff: noqa: S608 - statements are built from constants, and all values are bound

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Mapping
from datetime import datetime
from operator import itemgetter
from typing import Any

from mtaq.console.stats import report_counts, site_hours
from mtaq.storage.history.pending import SYNTHETIC_ID_PREFIX, is_injected_for_script, is_recovered_result
from mtaq.telemetry.copy_events import is_dead_letter_bounce
from mtaq.telemetry.event_order import EVENT_STAGES, MAX_CLOCK_SKEW, MessageProgress, Stage
from mtaq.telemetry.message_trace import get_transaction_id
from mtaq.telemetry.query import fold_case, split_recipients
from mtaq.telemetry.status_text import REJECTED_BY_SCRIPT, failure_cause

WAITING, DELIVERED, FAILED, REFUSED, CONSUMED, UNKNOWN = range(6)
STATES = ("waiting", "delivered", "failed", "refused", "consumed", "unknown")

#: A row's number is the second of its arrival times this, plus a counter. Rows are therefore in time order even if a
#: host's history arrives late, and the time needs no index.
ROWS_PER_SECOND = 1 << 20


Record = Mapping[str, Any]
Row = dict[str, Any]

#: The columns that describe the message itself, and those that each delivery event replaces.
_DETAIL_COLUMNS = (
    "size", "subject", "folded_subject", "client", "header_id", "queue", "owner", "keeps_content", "parent_id", "user",
)  # fmt: skip
_ATTEMPT_COLUMNS = ("last", "state", "cause", "next_at", "site", "host", "source", "code", "enhanced", "answer", "node")
_COLUMNS = ("id", "recipient", "copy_id", "at", "sender", "tags", "attempts", *_DETAIL_COLUMNS, *_ATTEMPT_COLUMNS)
_EMPTY_ROW = dict.fromkeys(_COLUMNS)

_KEY_CONDITION = "id = :id AND recipient = :recipient AND +copy_id = :copy_id"
_NEXT_NUMBER = (
    f"(SELECT coalesce(max(number) + 1, CAST({{at}} AS INTEGER) * {ROWS_PER_SECOND}) FROM messages"
    f" WHERE number >= CAST({{at}} AS INTEGER) * {ROWS_PER_SECOND}"
    f" AND number < CAST({{at}} + 1 AS INTEGER) * {ROWS_PER_SECOND})"
)
_INSERT_INTO = f"INSERT OR IGNORE INTO messages ({', '.join(_COLUMNS)}, number)"
_INSERT = f"{_INSERT_INTO} VALUES (:{', :'.join(_COLUMNS)}, {_NEXT_NUMBER.format(at=':at')})"
#: Skips a message, by making its ID NULL, if an attempt was read first; a script may have changed its recipient.
#: Positional parameters are much faster than named ones.
_INSERT_RECEIVED = (
    f"{_INSERT_INTO} VALUES (iif(?{_COLUMNS.index('state') + 1} <> {REFUSED}"
    " AND EXISTS (SELECT 1 FROM messages WHERE id = ?1), NULL, ?1),"
    f" {', '.join(f'?{position}' for position in range(2, len(_COLUMNS) + 1))},"
    f" {_NEXT_NUMBER.format(at='?' + str(_COLUMNS.index('at') + 1))})"
)
#: Moves a row whose first event turns out to be much earlier. Searches tolerate a smaller difference.
_RENUMBER = (
    f"UPDATE OR IGNORE messages SET number = {_NEXT_NUMBER.format(at=':at')}"
    f" WHERE {{key}} AND number > (:at + 60) * {ROWS_PER_SECOND}"
)
_FILL_DETAILS_SQL = "UPDATE messages SET at = min(at, :at), tags = coalesce(tags, :tags), " + ", ".join(
    f"{name} = coalesce({name}, :{name})" for name in _DETAIL_COLUMNS
)
_LACKS_DETAILS_SQL = " OR ".join(
    f"({name} IS NULL AND :{name} IS NOT NULL)" for name in ("subject", "header_id", "size", "parent_id")
)
_UPDATE_ATTEMPT_SQL = (
    f"UPDATE messages SET {', '.join(f'{name} = :{name}' for name in _ATTEMPT_COLUMNS)}, tags = coalesce(:tags, tags),"
    " attempts = coalesce(:attempts, attempts), keeps_content = coalesce(:keeps_content, keeps_content)"
    f" WHERE {_KEY_CONDITION} AND last <= :last"
)
_IS_OPEN = f"state IN ({WAITING}, {CONSUMED}, {UNKNOWN})"
#: A hold or deferral from before a purge, or before a result recovered from the journal, must not revive the message.
_IS_NOT_CLOSED_SINCE = (
    f"(coalesce(cause, '') NOT IN ('purged', 'recovered') OR noted < :last OR :state <> {WAITING})"
    " AND cause IS NOT 'bounced'"
)
#: A first event after the final outcome belongs to a new message that reuses the ID. The old row gets a suffix.
_ARCHIVE_SQL = (
    f"UPDATE OR IGNORE messages SET id = id || '.0' || number WHERE {_KEY_CONDITION} AND state IN ({DELIVERED}, "
    f"{FAILED})"
    " AND max(last, coalesce(noted, 0)) < :last AND cause IS NOT 'dead' AND cause IS NOT 'recovered'"
    " AND feedback IS NULL"
)
#: A consumer script may change the recipient.
_CHANGE_RECIPIENT = (
    "UPDATE OR IGNORE messages SET recipient = :recipient WHERE id = :id AND recipient <> :recipient"
    " AND cause = 'script'"
)
_FIND_COPY = "SELECT number, id, recipient, copy_id FROM messages WHERE copy_id = :copy_id ORDER BY number DESC LIMIT 1"
#: The first copy takes over the row of the received message, or of mail that mtaq 0.2 started on.
_FIND_WITHOUT_COPY_ID = (
    "SELECT number, id, recipient, copy_id FROM messages WHERE id = :id AND (cause = 'script' OR (+copy_id = ''"
    f" AND recipient = :recipient AND ({_IS_OPEN} OR cause = 'dead' OR last > :last)))"
    " ORDER BY recipient <> :recipient LIMIT 1"
)
#: Guesses the copy for an event that names none. A message's first event cannot belong to a finished copy.
_FIND_BY_ENVELOPE = (
    "SELECT number, copy_id, state FROM messages WHERE id = :id AND recipient = :recipient"
    f" AND ({_IS_OPEN} OR :keeps_content IS NULL OR last > :last)"
    f" ORDER BY state <> {WAITING}, copy_id <> '', number DESC LIMIT 1"
)
#: What a script's further copies have in common with the received message.
_FIND_ORIGIN = "SELECT at, client, queue, user FROM messages WHERE id = :id AND client IS NOT NULL LIMIT 1"
_FIND_WITHOUT_ID = (
    f"SELECT id FROM messages WHERE recipient = :recipient AND +sender = :sender AND +state = {WAITING}"
    f" AND id LIKE '{SYNTHETIC_ID_PREFIX}%' AND (:attempts IS NULL OR coalesce(attempts, 0) < :attempts)"
    " AND (:copy_id = '' OR +copy_id = '') ORDER BY last LIMIT 1"
)
_MAX_SKEW_S, _SKEW_CORRECTION_S = MAX_CLOCK_SKEW.total_seconds(), 0.001
#: Finds a message without an ID of which a later attempt was read first. Only a first event has ``keeps_content``.
_FIND_RETRIED_WITHOUT_ID = (
    f"SELECT id FROM messages WHERE recipient = :recipient AND +sender = :sender AND id LIKE '{SYNTHETIC_ID_PREFIX}%'"
    f" AND last > :last - {_MAX_SKEW_S} AND coalesce(attempts, 1) > coalesce(:attempts, 0)"
    " AND (:keeps_content IS NULL OR keeps_content IS NULL) AND (:copy_id = '' OR +copy_id = '')"
    " ORDER BY last LIMIT 1"
)
_FIND_PROGRESS = (
    "SELECT iif(cause = 'purged', noted, last), node, state, cause, attempts, coalesce(owner, client) FROM messages"
    f" WHERE id = :id AND ({_KEY_CONDITION} OR cause = 'script') ORDER BY recipient <> :recipient LIMIT 1"
)
_IS_LATER_MESSAGE = (
    f"SELECT 1 FROM messages WHERE {_KEY_CONDITION} AND state IN ({DELIVERED}, {FAILED}) AND attempts = 1"
    " AND coalesce(cause, '') NOT IN ('dead', 'purged', 'recovered')"
)
_INCREASE_ATTEMPTS_SQL = (
    f"UPDATE messages SET attempts = :attempts WHERE {_KEY_CONDITION} AND coalesce(attempts, 0) < :attempts"
    " AND cause IS NOT 'queued'"
)
_ADD_FEEDBACK_SQL = f"UPDATE messages SET feedback = coalesce(feedback, '') || :type || ' ' WHERE {_KEY_CONDITION}"
_MARK_BOUNCED_SQL = (
    f"UPDATE messages SET state = {FAILED}, cause = 'bounced', noted = :last, next_at = NULL, code = :code,"
    f" enhanced = :enhanced, answer = :answer WHERE {_KEY_CONDITION}"
)
#: Extends the time in which a trace looks for events.
_MARK_REPORTED_SQL = (
    "UPDATE messages SET reported = max(coalesce(reported, 0), :last) WHERE copy_id = nullif(:copy_id, '')"
    " OR header_id = :header_id OR (id > :original_id || '.' AND id < :original_id || '/')"
)
#: What each note changes, and which messages it applies to.
_NOTE_UPDATES = {
    "message.cancelled": ("is_cancelled = 1", f"state = {WAITING}"),
    "message.purged": (
        f"state = {FAILED}, cause = 'purged', node = :node",
        f"({_IS_OPEN} OR cause = 'dead') AND last <= :last",
    ),
    "message.consumed": (f"state = {CONSUMED}", f"state = {WAITING} AND cause = 'script'"),
    "message.missing": (f"state = {UNKNOWN}", f"state = {WAITING} AND last <= :last"),
    "delivery.duplicate": (
        "state = :state, cause = 'recovered', next_at = NULL, code = NULL, enhanced = NULL, answer = NULL",
        _IS_OPEN,
    ),
}
#: The status of a message of which only a note is known.
_NOTE_STATES = {"message.cancelled": (WAITING, "queued"), "message.purged": (FAILED, "purged")}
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
    "message.discarded": (FAILED, "discarded"),
    "message.held": (WAITING, "release"),
    "message.released": (WAITING, "queued"),
}
_FEEDBACK_EVENTS = ("feedback.bounce", "feedback.complaint", "feedback.unsubscribe")
_RETRY_EVENTS = ("delivery.deferred", "delivery.parked")
_QUEUED_CAUSES = ("script", "queued")
_MAX_TEXT_CHARS = 300
_MAX_CACHED_SITES = 10_000


class Indexer:
    """Writes events to the index. The caller provides the transaction."""

    def __init__(self, db: sqlite3.Connection, outbox: str) -> None:
        self._db = db
        self._outbox = outbox
        self._site_ids: dict[str, int] = {}
        self._node_ids: dict[str, int] = {}
        self._has_several_nodes = False

    def apply(self, records: Iterable[Record]) -> None:
        """Index *records*, which are in chronological order."""
        received_rows: dict[tuple[str, str], Row] = {}
        merged_events: list[tuple[Record, Row]] = []  # events that were applied to a received row before its insertion
        changes: list[tuple[Record, Row]] = []
        attempts: list[site_hours.CountedAttempt] = []
        report_rows: list[tuple[object, ...]] = []
        for record in records:
            event = record.get("event", "")
            if event in _INBOUND_EVENTS:
                received_rows |= {(row["id"], row["recipient"]): row for row in self._parse_inbound(record)}
            elif is_injected_for_script(record, self._outbox):
                user = record.get("user")
                row = self._parse_event(record, WAITING, "script") | {"owner": user or "", "user": user}
                received_rows[row["id"], row["recipient"]] = row
            elif event in _DELIVERY_EVENTS:
                row = self._parse_event(record, *_DELIVERY_EVENTS[event])
                if event.startswith("message."):
                    row["answer"] = _truncate(record.get("reason"))
                elif event != "delivery.parked" and row["cause"] != REJECTED_BY_SCRIPT:
                    failure_key = (row["site"], row["code"], row["enhanced"], row["answer"])
                    attempts.append(site_hours.CountedAttempt(row["last"], event[9:], *failure_key))
                new_row = received_rows.get((row["id"], row["recipient"]))
                # With several clocks, the order of two delivery events has to be checked first.
                if new_row is not None and (
                    new_row["cause"] in _QUEUED_CAUSES
                    or (not self._has_several_nodes and new_row["copy_id"] == row["copy_id"])
                ):
                    _merge_event(new_row, row)
                    merged_events.append((record, row))
                else:
                    changes.append((record, row))
            elif event in report_counts.EVENTS:
                report_rows += report_counts.rows_from_event(record)
            elif event in _FEEDBACK_EVENTS or event == "report.linked":
                changes.append((record, self._parse_event(record, DELIVERED, "")))
            elif is_dead_letter_bounce(record):  # it comes days after the message's other events
                link = {**record, "original_id": get_transaction_id(str(record.get("message_id")))}
                changes.append((link, self._parse_event(record, FAILED, "dead")))
            elif event == "outbox.dead":
                changes.append(
                    (record, self._parse_event({**record, "reply_text": record.get("reason")}, FAILED, "dead"))
                )
            elif event == "delivery.duplicate":
                if is_recovered_result(record):
                    state = DELIVERED if record["outcome"] == "delivered" else FAILED
                    changes.append((record, self._parse_event(record, state, "recovered") | {"attempts": None}))
            elif event in _NOTE_UPDATES or event == "message.injected":
                changes.append((record, self._parse_event(record, *_NOTE_STATES.get(event, (WAITING, "queued")))))
        if self._db.executemany(_INSERT_RECEIVED, map(itemgetter(*_COLUMNS), received_rows.values())).rowcount < len(
            received_rows
        ):
            self._db.executemany(f"{_FILL_DETAILS_SQL} WHERE id = :id AND state <> {REFUSED}", received_rows.values())
            self._db.executemany(_RENUMBER.format(key=f"id = :id AND state <> {REFUSED}"), received_rows.values())
            changes = sorted([*merged_events, *changes], key=lambda change: change[1]["last"])
        for record, row in changes:
            self._apply_change(record, row)
        site_hours.count_attempts(self._db, attempts)
        report_counts.insert_rows(self._db, report_rows)

    def _apply_change(self, record: Record, row: Row) -> None:
        event = record["event"]
        if event in _FEEDBACK_EVENTS or event in ("report.linked", "message.returned"):
            self._apply_feedback(record, row)
            return
        if row["copy_id"]:
            self._link_copy(record, row)
        else:
            self._guess_copy(record, row)
        if self._has_several_nodes and event != "message.cancelled" and event in EVENT_STAGES:
            self._correct_clock_skew(EVENT_STAGES[event], row)
        if event == "message.injected":
            self._db.execute(_ARCHIVE_SQL, row)
            self._insert_or_fill(row | {"owner": record.get("user", ""), "user": record.get("user")})
        elif event in _NOTE_UPDATES:
            self._apply_note(event, row)
        elif event == "outbox.dead":  # for a finished message, the dead letter is only its result
            if not self._update(f"{_UPDATE_ATTEMPT_SQL} AND {_IS_OPEN}", row):
                self._insert_or_fill(row)
        elif self._update(f"{_UPDATE_ATTEMPT_SQL} AND {_IS_OPEN}", row):
            if "shape" in record:  # an injected template has its subject only now
                self._db.execute(f"{_FILL_DETAILS_SQL} WHERE {_KEY_CONDITION} AND ({_LACKS_DETAILS_SQL})", row)
        else:
            if row["attempts"] in (None, 1):
                self._db.execute(_ARCHIVE_SQL, row)
            if not self._db.execute(f"{_UPDATE_ATTEMPT_SQL} AND {_IS_NOT_CLOSED_SINCE}", row).rowcount:
                self._add_new_or_late_attempt(row)

    def _apply_feedback(self, record: Record, row: Row) -> None:
        if record["event"] in _FEEDBACK_EVENTS:
            self._link_copy(record, row)
            self._db.execute(_INSERT, row | {"answer": None})  # its delivery has expired, or is yet to be read
            self._db.execute(_ADD_FEEDBACK_SQL, row | {"type": record["event"].partition(".")[2]})
            if record["event"] == "feedback.bounce":
                self._db.execute(_MARK_BOUNCED_SQL, row)
        self._db.execute(_MARK_REPORTED_SQL, row | {"original_id": record.get("original_id")})

    def _link_copy(self, record: Record, row: Row) -> None:
        """Make the key of an event that has a copy ID agree with the copy's row, if it has one or can take one over."""
        db = self._db
        stored_row = db.execute(_FIND_COPY, row).fetchone()
        if stored_row is None:
            row["id"] = row["id"] or self._find_synthetic_id(record, row)
            if record["event"] == "message.injected":
                return
            stored_row = db.execute(_FIND_WITHOUT_COPY_ID, row).fetchone()
        if stored_row is not None:
            number, row["id"], *key = stored_row
            if key != (new_key := [row["recipient"], row["copy_id"]]):
                db.execute(
                    "UPDATE OR IGNORE messages SET recipient = ?, copy_id = ? WHERE number = ?", (*new_key, number)
                )
        elif (origin := db.execute(_FIND_ORIGIN, row).fetchone()) is not None:
            row["at"], row["client"], row["queue"], row["user"] = origin

    def _guess_copy(self, record: Record, row: Row) -> None:
        """Complete the key of an event that has no copy ID."""
        row["id"] = row["id"] or self._find_synthetic_id(record, row)
        stored_row = self._db.execute(_FIND_BY_ENVELOPE, row).fetchone()
        if stored_row is None or not stored_row[1] or record["event"] == "message.injected":
            return
        number, copy_id, state = stored_row
        if record["event"] == "delivery.deferred" and state == WAITING:  # a retry by mtaq 0.2 gets a new copy ID
            self._db.execute("UPDATE OR IGNORE messages SET copy_id = '' WHERE number = ?", (number,))
        else:
            row["copy_id"] = copy_id

    def _correct_clock_skew(self, stage: Stage, row: Row) -> None:
        """Correct an event's time if clock skew between hosts puts it out of order with the message's latest event."""
        stored_row = self._db.execute(_FIND_PROGRESS, row).fetchone()
        if stored_row is None:
            return
        stored_at, node, state, cause, attempts, submitter = stored_row
        is_reused_id = stage == Stage.QUEUED and submitter is not None
        if node == row["node"] or abs(stored_at - row["last"]) > _MAX_SKEW_S or is_reused_id:
            return
        if state in (DELIVERED, FAILED) and cause != "dead":
            stored_progress = MessageProgress(Stage.FINISHED, None if cause == "purged" else attempts)
        else:
            stored_progress = MessageProgress(Stage.QUEUED if cause in _QUEUED_CAUSES else Stage.UNFINISHED, attempts)
        progress = MessageProgress(stage, row["attempts"])
        if row["last"] < stored_at and stored_progress.precedes(progress):
            row |= {"last": stored_at + _SKEW_CORRECTION_S, "node": None}
        elif row["last"] >= stored_at and progress.precedes(stored_progress):
            row |= {"last": stored_at - _SKEW_CORRECTION_S, "node": None}

    def _add_new_or_late_attempt(self, row: Row) -> None:
        """Index a delivery event whose message is not in the index yet, or already has a newer event."""
        if not self._has_several_nodes:
            self._insert_or_fill(row)
        elif row["state"] != WAITING and self._db.execute(_IS_LATER_MESSAGE, row).fetchone():
            # The ID was used again, and that result was read first. Do what _ARCHIVE_SQL would have done.
            self._db.execute(_INSERT, row | {"id": f"{row['id']}.0{int(row['last'] * 1e6)}"})
        elif not self._insert_or_fill(row) and row["state"] == WAITING:
            self._db.execute(_INCREASE_ATTEMPTS_SQL, row)

    def _apply_note(self, event: str, row: Row) -> None:
        assignments, condition = _NOTE_UPDATES[event]
        statement = f"UPDATE messages SET {assignments}, noted = :last WHERE {_KEY_CONDITION} AND {condition}"
        if self._update(statement, row) or event in ("message.consumed", "message.missing"):
            return
        if event == "delivery.duplicate":
            self._db.execute(_INSERT, row)
        elif self._db.execute(_INSERT, row | {"last": 0}).rowcount:  # its earlier events are yet to be read
            self._db.execute(f"UPDATE messages SET {assignments}, noted = :last WHERE {_KEY_CONDITION}", row)

    def _update(self, statement: str, row: Row) -> bool:
        """Run *statement* on a message's row, and return whether a row was updated.

        If no row matches, the consumer script may have changed the recipient, so update the recipient and try again.
        """
        db = self._db
        if db.execute(statement, row).rowcount:
            return True
        return bool(db.execute(_CHANGE_RECIPIENT, row).rowcount and db.execute(statement, row).rowcount)

    def _insert_or_fill(self, row: Row) -> bool:
        """Insert *row*, or fill in the details that the stored row lacks; return whether it was inserted."""
        if self._db.execute(_INSERT, row).rowcount:
            return True
        self._db.execute(f"{_FILL_DETAILS_SQL} WHERE {_KEY_CONDITION}", row)
        self._db.execute(_RENUMBER.format(key=_KEY_CONDITION), row)
        return False

    def _find_synthetic_id(self, record: Record, row: Row) -> str:
        """Return an ID for a message that has none.

        Unless the message is new, reuse the ID of a waiting message with the same envelope.
        """
        existing_row = None if "shape" in record else self._db.execute(_FIND_WITHOUT_ID, row).fetchone()
        if existing_row is None and self._has_several_nodes and record["event"] in _RETRY_EVENTS:
            existing_row = self._db.execute(_FIND_RETRIED_WITHOUT_ID, row).fetchone()
        return str(existing_row[0]) if existing_row is not None else f"{SYNTHETIC_ID_PREFIX}{int(row['last'] * 1e6)}"

    def _parse_inbound(self, record: Record) -> list[Row]:
        """Return one row per recipient of an inbound transaction.

        Row IDs are the transaction ID plus a recipient number. Rejected messages use the session ID.
        """
        state, cause = _INBOUND_EVENTS[record["event"]]
        if cause == "script" and str(record.get("queue")).split()[:1] == [self._outbox]:
            cause = "queued"
        row = self._parse_event(record, state, cause) | {"user": record.get("user")}
        recipients = [address.lower() for address in split_recipients(record)] or [""]
        if state == REFUSED:
            row |= {"id": record.get("session_id"), "answer": _truncate(record.get("reason")) or row["answer"]}
            return [row | {"recipient": recipient} for recipient in recipients]
        return [
            row | {"id": f"{row['id']}.{position}", "recipient": recipient}
            for position, recipient in enumerate(recipients, 1)
        ]

    def _parse_event(self, record: Record, state: int, cause: str) -> Row:
        get, at = record.get, to_unix_time(record["at"])
        subject, next_at, site, shape = _truncate(get("subject")), get("next_attempt_at"), get("site"), get("shape")
        return _EMPTY_ROW | {
            "id": str(get("message_id") or ""),
            "copy_id": str(get("copy_id") or ""),
            "parent_id": get("parent_copy_id"),
            "recipient": str(get("forward_path") or "").lower(),
            "sender": str(get("reverse_path") or "").lower(),
            "at": at,
            "last": at,
            "state": state,
            "cause": cause or (failure_cause(record) if state == FAILED else get("reason")),
            "size": get("size_bytes"),
            "subject": subject,
            "folded_subject": None if subject is None or subject.isascii() else fold_case(subject),
            "tags": get("tags"),
            "client": get("peer_ip"),
            "header_id": str(get("header_id") or "").lower() or None,
            "queue": get("queue"),
            "keeps_content": None if shape is None else bool(shape["properties"].get("keepmime")),
            "next_at": None if next_at is None else to_unix_time(next_at),
            "site": None if site is None else self._get_site_id(site),
            "host": get("mx_host"),
            "source": get("egress_source"),
            "attempts": get("attempt"),
            "code": get("reply_code"),
            "enhanced": get("enhanced_code"),
            "answer": _truncate(get("reply_text")),
            "node": self._node_ids.get(node := str(get("node"))) or self._add_node(node),
        }

    def _add_node(self, name: str) -> int:
        self._db.execute("INSERT OR IGNORE INTO nodes (name) VALUES (?)", (name,))
        self._node_ids = dict(self._db.execute("SELECT name, id FROM nodes"))
        self._has_several_nodes = len(self._node_ids) > 1
        return self._node_ids[name]

    def _get_site_id(self, name: str) -> int:
        site_id = self._site_ids.get(name)
        if site_id is None:
            self._db.execute("INSERT OR IGNORE INTO sites (name) VALUES (?)", (name,))
            site_id = int(self._db.execute("SELECT id FROM sites WHERE name = ?", (name,)).fetchone()[0])
            if len(self._site_ids) > _MAX_CACHED_SITES:
                self._site_ids.clear()
            self._site_ids[name] = site_id
        return site_id


def _merge_event(row: Row, event: Row) -> None:
    """Merge *event* into a row that has not been inserted yet, as ``_UPDATE_ATTEMPT_SQL`` does for stored rows."""
    for name in _ATTEMPT_COLUMNS:
        row[name] = event[name]
    for name in ("attempts", "tags", "keeps_content", "copy_id", "parent_id"):
        if event[name] is not None:
            row[name] = event[name]


def to_unix_time(at: str | datetime) -> float:
    """Convert a history timestamp to Unix time."""
    return (datetime.fromisoformat(at) if isinstance(at, str) else at).timestamp()


def _truncate(text: Any) -> str | None:
    return None if text is None else str(text)[:_MAX_TEXT_CHARS]
