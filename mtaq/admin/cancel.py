"""Cancel queued mail, for ``mtaq cancel``, the console and the API.

Messages are looked up in the history first, which is fast enough to stop a campaign in progress. The queues are scanned
only for messages that the history does not cover: dead letters, and mail that no delivery worker has seen yet.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple

from mtaq.admin.dead_letters import NON_MAIL_TYPES
from mtaq.admin.history import describe_content, describe_envelope, record_events
from mtaq.broker.port import REMOVE, Broker, Removal
from mtaq.cluster.history import SYNC_INTERVAL_S, shares_history
from mtaq.config import Settings
from mtaq.deliver.delays.auto_requeue import SweepLock
from mtaq.deliver.delays.requeue import REPUBLISH_HEADERS, QueuedMail
from mtaq.model.errors import BrokerError
from mtaq.model.queue_message import ScannedMessage
from mtaq.model.times import utc_now
from mtaq.state.audit_log import Author
from mtaq.state.blocking import run_in_thread
from mtaq.state.cancellations import ANY_RECIPIENT, CancellationKey, add_cancellations, cancellation_key
from mtaq.state.database import Database, StateUnavailable
from mtaq.telemetry.event_types import MESSAGE_CANCELLED, MESSAGE_PURGED
from mtaq.telemetry.events import Record
from mtaq.telemetry.history import WRITE_INTERVAL_S
from mtaq.telemetry.message_trace import get_transaction_id
from mtaq.telemetry.pending import SYNTHETIC_ID_PREFIX, PendingMessage
from mtaq.telemetry.query import Query

DATABASE_TIMEOUT_S = 60.0
_NOTIFY_TIMEOUT_S = 1.0
#: After this time, the history contains everything that happened before the request.
_HISTORY_DELAY_S = 1.2 * WRITE_INTERVAL_S
#: Search terms that can be checked against a queued message alone.
_ENVELOPE_TERMS = frozenset({"to", "from", "address", "tag"})
_CONTENT_TERMS = frozenset({"id", "address", "message-id", "subject", "text"})
_INEXACT_MATCH_WARNING = (
    "Some of these messages have no message-id, so other queued mail with the same sender, recipient and tags"
    " may be cancelled as well or instead."
)

CancelResult = Literal["cancelled", "deleted", "consumed", "not_queued"]
"""``deleted`` is for dead letters. ``consumed``: a script has the message, which is cancelled if it is passed on."""


class CancelRequest(NamedTuple):
    """A request to cancel messages, selected either by message ID or by a search query.

    Attributes:
        bounce: Whether to notify the senders.
        outcome: ``waiting`` leaves out dead letters, and ``failed`` selects only them.
        is_allowed: Given a message's history fields, returns whether the user may cancel it.
    """

    ids: Sequence[str] = ()
    query: Query | None = None
    bounce: bool = False
    outcome: str = "all"
    is_allowed: Callable[[Record], bool] = lambda record: True

    @property
    def command(self) -> str:
        """The equivalent ``mtaq cancel`` command line."""
        selection = [f"--id {shlex.quote(id)}" for id in self.ids] or [shlex.quote(str(self.query))]
        return " ".join(["mtaq cancel", *(["--bounce"] if self.bounce else ()), *selection])


class CancelledMessage(NamedTuple):
    """What a cancel request did, or would do, to one message."""

    id: str
    recipient: str
    result: CancelResult


@dataclass
class CancelReport:
    """The outcome of a cancel request.

    Attributes:
        warnings: The steps that failed after some messages had been cancelled.
        cautions: Possible side effects, to show before the user confirms.
    """

    messages: list[CancelledMessage] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    cautions: list[str] = field(default_factory=list)

    def count(self, result: CancelResult) -> int:
        """Return how many messages in the report have the given result."""
        return sum(message.result == result for message in self.messages)


async def cancel_messages(
    broker: Broker,
    settings: Settings,
    request: CancelRequest,
    find_pending: Callable[[], Awaitable[list[PendingMessage]]],
    *,
    author: Author,
    dry_run: bool = False,
) -> CancelReport:
    """Cancel the selected messages, and record that in the history and the audit log.

    Args:
        find_pending: Returns the selected messages that are unfinished according to the history.

    Raises:
        StateUnavailable: The database is unreachable. The request may have been partly applied, so retry it.
        BrokerError: The queues cannot be read, and nothing was cancelled.
    """
    started_at, canceller = time.monotonic(), _Canceller(broker, settings, request, author, dry_run=dry_run)
    await canceller.cancel(await find_pending())
    try:
        try:
            await canceller.scan_queues()
        except BrokerError as error:
            if not canceller.pending:
                raise
            canceller.report.warnings.append(f"Dead letters and new mail in the outbox were not searched: {error}")
        if not dry_run and (not request.ids or canceller.missing_ids()):
            delay_s = _HISTORY_DELAY_S + (1.2 * SYNC_INTERVAL_S if shares_history(settings) else 0)
            await asyncio.sleep(started_at + delay_s - time.monotonic())
            await canceller.cancel(await find_pending())
    finally:
        await canceller.finish()
    return canceller.report


class _Canceller:
    """Carries out one cancel request and builds its report."""

    def __init__(
        self, broker: Broker, settings: Settings, request: CancelRequest, author: Author, *, dry_run: bool
    ) -> None:
        self._broker, self._settings, self._request, self._author = broker, settings, request, author
        self._dry_run = dry_run
        self._can_match_queued = _can_match_queued(request.query)
        self._copy_counts: Counter[CancellationKey] = Counter()
        self._known_dead_letters: list[PendingMessage] = []
        self._deleted_records: list[Record] = []
        self.pending: list[PendingMessage] = []
        self.report = CancelReport()

    def missing_ids(self) -> set[str]:
        """Return the requested IDs that have not been found."""
        found_ids = {message.id for message in self.pending} | {
            record["message_id"] for record in self._deleted_records
        }
        requested_ids = set(self._request.ids)
        return requested_ids - found_ids - {get_transaction_id(id) for id in found_ids - requested_ids if id}

    async def cancel(self, pending_messages: Iterable[PendingMessage]) -> None:
        """Cancel *pending_messages*, skipping any that this request or an earlier one has already cancelled."""
        copy_counts: Counter[CancellationKey] = Counter()
        new_messages: list[PendingMessage] = []
        for message in sorted(pending_messages, key=lambda message: not message.is_cancelled):
            if message.is_dead:
                self._known_dead_letters.append(message)
                continue
            key = _get_cancellation_key(message)
            copy_counts[key] += 1
            is_known = key not in self._copy_counts and (message.id, ANY_RECIPIENT) in self._copy_counts
            if copy_counts[key] > self._copy_counts[key] and not is_known and not message.is_cancelled:
                new_messages.append(message)
        self._copy_counts |= copy_counts
        if new_messages and not self._dry_run:
            await self._save_cancellations(new_messages, copy_counts)
        self.pending += new_messages

    async def _save_cancellations(
        self, new_messages: Sequence[PendingMessage], copy_counts: Counter[CancellationKey]
    ) -> None:
        keys = [
            key for key in {_get_cancellation_key(message) for message in new_messages} for _ in range(copy_counts[key])
        ]
        at, bounce = utc_now(), self._request.bounce
        await self._update_database(lambda database: add_cancellations(database, keys, bounce=bounce, now=at))
        if (exchange := self._settings.state.cluster_exchange) is not None:
            with contextlib.suppress(BrokerError, TimeoutError):  # the workers also poll
                await self._broker.broadcast(exchange, b"changed", timeout_s=_NOTIFY_TIMEOUT_S)
        records = (
            {
                "message_id": queued_message.id,
                "reverse_path": queued_message.sender,
                "forward_path": queued_message.recipient,
                "user": self._user,
            }
            for queued_message in new_messages
            if queued_message.id and not queued_message.is_consumed
        )
        await asyncio.to_thread(record_events, self._settings, MESSAGE_CANCELLED, records, at=at)

    @property
    def _user(self) -> str | None:
        return self._author.name or None

    async def scan_queues(self) -> None:
        """Delete the selected dead letters, and cancel selected mail in the outbox that the history does not show."""
        if self._request.outcome in ("all", "failed"):
            await self._delete_dead_letters()
        missing_ids, outbox = self.missing_ids(), self._settings.queues.rabbitmq_outbox
        missing_keys = {(id, ANY_RECIPIENT) for id in missing_ids}
        if self._request.outcome not in ("all", "waiting") or not (missing_ids or self._can_match_queued):
            return
        pending_messages: list[PendingMessage] = []

        def collect(scanned_message: ScannedMessage) -> None:
            if (record := self._describe_if_selected(scanned_message, missing_keys)) is not None:
                pending_messages.append(PendingMessage.from_record(record))

        await self._broker.scan(outbox, collect, republish_headers=REPUBLISH_HEADERS)
        # Delayed mail is in the history, unless that is disabled or not shared between hosts.
        if missing_ids or not self.pending:
            # The lock keeps this scan from hiding messages from the workers' sweep.
            async with SweepLock(Path(self._settings.process.run_directory)).acquire():
                await self._broker.scan(outbox, collect, delayed=True, republish_headers=REPUBLISH_HEADERS)
        await self.cancel(pending_messages)

    async def _delete_dead_letters(self) -> None:
        queue = self._settings.queues.rabbitmq_dead
        # A script's copies may share an ID, so a search result selects only the dead letter for its own recipient.
        keys = {(id, ANY_RECIPIENT) for id in self._request.ids} | {
            *map(_get_cancellation_key, [*self._known_dead_letters, *self.pending])
        }

        def select_removal(scanned_message: ScannedMessage) -> Removal | None:
            record = (
                None
                if scanned_message.type in NON_MAIL_TYPES
                else self._describe_if_selected(scanned_message, keys, scanned_message.correlation_id)
            )
            if record is None:
                return None
            self._deleted_records.append(record | {"queue": queue, "user": self._user})
            return None if self._dry_run else REMOVE

        await self._broker.scan(queue, select_removal)
        if not self._dry_run:
            await asyncio.to_thread(record_events, self._settings, MESSAGE_PURGED, self._deleted_records, at=utc_now())

    def _describe_if_selected(
        self, scanned_message: ScannedMessage, keys: Collection[CancellationKey], fallback_id: str = ""
    ) -> Record | None:
        """Return a queued message's history fields if it matches a cancellation key or the query, else ``None``."""
        mail, query = QueuedMail(scanned_message), self._request.query
        record = describe_envelope(mail.properties)
        id = record["message_id"] = record["message_id"] or fallback_id
        if not id or not any(key in keys for key in _list_matching_keys(record)):
            if query is None or not self._can_match_queued:
                return None
            needs_content = any(term.kind in _CONTENT_TERMS for term in query.terms)
            if not query.matches(record | describe_content(mail.properties) if needs_content else record):
                return None
        return record if self._request.is_allowed(record) else None

    async def finish(self) -> None:
        """Complete the report and write the audit log."""
        report = self.report
        deleted_keys = {
            key for record in self._deleted_records if record["message_id"] for key in _list_matching_keys(record)
        }
        report.messages += [
            CancelledMessage(message.id, message.recipient, "consumed" if message.is_consumed else "cancelled")
            for message in self.pending
            if _get_cancellation_key(message) not in deleted_keys
        ]
        report.messages += [
            CancelledMessage(record["message_id"], record["forward_path"], "deleted")
            for record in self._deleted_records
        ]
        if any(not message.id or message.id.startswith(SYNTHETIC_ID_PREFIX) for message in self.pending):
            report.cautions.append(_INEXACT_MATCH_WARNING)
        if report.messages and not self._dry_run:
            audit_text = f"{len(report.messages):,} cancelled: {self._request.command}"
            try:
                await self._update_database(lambda database: database.audit_operation(audit_text))
            except (StateUnavailable, TimeoutError):
                report.warnings.append(
                    "This action was not recorded in the audit log because the database is unavailable."
                )
        report.messages += [CancelledMessage(id, "", "not_queued") for id in sorted(self.missing_ids())]

    async def _update_database(self, operation: Callable[[Database], None]) -> None:
        def run() -> None:
            database = Database(self._settings.database_address, author=self._author)
            database.open()
            with contextlib.closing(database):
                operation(database)

        await run_in_thread(run, timeout_s=DATABASE_TIMEOUT_S)


def _get_cancellation_key(message: PendingMessage) -> CancellationKey:
    if message.is_awaiting_script:
        return message.id, ANY_RECIPIENT
    id = "" if message.id.startswith(SYNTHETIC_ID_PREFIX) else message.id
    return cancellation_key(id, message.recipient, message.sender, [message.tags])


def _list_matching_keys(record: Record) -> tuple[CancellationKey, CancellationKey]:
    """Return the two cancellation keys that match a message: its ID with its recipient, and with any recipient."""
    id = record["message_id"]
    return cancellation_key(id, record["forward_path"], "", ()), (id, ANY_RECIPIENT)


def _can_match_queued(query: Query | None) -> bool:
    """Return whether *query* can be checked against a queued message.

    Negated text terms cannot be checked, because the text might appear in a server's reply rather than in the message.
    """
    return query is not None and all(
        term.kind in _ENVELOPE_TERMS | _CONTENT_TERMS and not (term.negated and term.kind == "text")
        for term in query.terms
    )
