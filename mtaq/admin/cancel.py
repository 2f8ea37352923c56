"""Cancel queued mail, for ``mtaq cancel``, the console and the API.

A request is saved as a condition with a cutoff time (``mtaq.rules.cancellations``), so it also stops mail that workers
and scripts are holding. Mail from other AMQP programs has no arrival time to compare, so the count gives it one.

A message is reported as cancelled only on evidence: a scan marked it in the outbox, it was still in the inbox after the
workers had loaded the condition, or a worker left a receipt. A message that is being transmitted leaves none of these.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import sys
import uuid
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple, TypeVar

from mtaq.admin.dead_letters import NON_MAIL_TYPES
from mtaq.admin.history import find_deliveries, record_events
from mtaq.admin.scan import scan_all
from mtaq.broker.port import REMOVE, Broker, Removal, ScanSelector
from mtaq.config import Settings
from mtaq.deliver.cancellation import Candidate, can_match_queued, excludes_by_subject
from mtaq.deliver.delays.auto_requeue import PROPAGATION_S, SweepLock
from mtaq.model.amqp_headers import (
    ARRIVED_HEADER,
    CANCELLED_HEADER,
    REDELIVERED_HEADER,
    REQUEUE,
    SCAN,
    CancellationMark,
    HeaderDict,
)
from mtaq.model.copies import format_amqp_id
from mtaq.model.errors import BrokerError
from mtaq.model.queue_message import OUTBOX_TYPE, QueueMessage, ScanCounts, ScannedMessage, copy_for_republish
from mtaq.model.script_decision import is_held
from mtaq.model.times import to_unix_ms, utc_now
from mtaq.rules.audit_log import Author
from mtaq.rules.cancellations import ANY_RECIPIENT, Cancellation, Receipt, Target, read_receipts, save_cancellation
from mtaq.rules.database import Database, StateUnavailable, run_with_database
from mtaq.storage.history.pending import PendingMessage, build_inbox_target
from mtaq.storage.history.writer import WRITE_INTERVAL_S
from mtaq.storage.journal.claimed import ensure_id
from mtaq.storage.stores import open_stores
from mtaq.telemetry.event_types import MESSAGE_CANCELLED, MESSAGE_PURGED, Event
from mtaq.telemetry.message_trace import get_transaction_id
from mtaq.telemetry.query import Query

T = TypeVar("T")

DATABASE_TIMEOUT_S = 60.0
#: A worker saves its receipts within this time.
RECEIPT_DELAY_S = 2.0
_MAX_RECEIPT_POLLS = 10
#: A scan is repeated if workers took some of the messages that it was marking.
_MAX_MARKING_SCANS = 3
_NOTIFY_TIMEOUT_S = 1.0
#: After this time, the history contains everything that happened before the request.
_HISTORY_DELAY_S = 1.2 * WRITE_INTERVAL_S
_UNCOUNTED_CAUTION = "Matching mail that a worker or script is holding cannot be counted, but will be cancelled too."
_SCRIPT_CAUTION = "Matching mail that a script has not finished may be missing here, but is cancelled too."
_HISTORY_CAUTION = "This search needs the history, so it misses mail that has not been recorded yet."
_SUBJECT_CAUTION = "A negated word or subject spares all mail whose subject is missing or unknown, such as templates."

CancelMode = Literal["count", "preview", "cancel"]
CancelResult = Literal["cancelled", "deleted", "consumed", "unconfirmed", "not_queued"]
"""``deleted`` is for dead letters, and held mail that gets no bounce. ``consumed``: a script took the message.
``unconfirmed``: it is in no queue, so it may be in transmission. Both are cancelled unless their attempt has begun."""


class CancelRequest(NamedTuple):
    """A request to cancel messages, selected either by ID or by a search query.

    Attributes:
        bounce: Whether to notify the senders.
        outcome: ``waiting`` leaves out dead letters, and ``failed`` selects only them.
        domains: Restricts the request to mail from or to these domains.
        cutoff: From the report of a preview. Mail that arrived later is left alone.
    """

    ids: Sequence[str] = ()
    query: Query | None = None
    bounce: bool = False
    outcome: str = "all"
    domains: Sequence[str] | None = None
    cutoff: datetime | None = None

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
    copy_id: str = ""


@dataclass
class CancelReport:
    """The outcome of a cancel request.

    Attributes:
        cutoff: Mail that arrived later is not affected.
        may_match_more: Whether the cancellation may stop messages that the report does not list.
        warnings: The steps that failed.
        cautions: The limits of the count.
    """

    cutoff: datetime
    messages: list[CancelledMessage] = field(default_factory=list)
    may_match_more: bool = False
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
    mode: CancelMode,
) -> CancelReport:
    """Cancel the selected messages, and record that in the history and the audit log.

    Args:
        find_pending: Returns the selected messages that are unfinished according to the history.
        mode: ``count`` changes nothing. ``preview`` also prepares for a request with the report's cutoff.

    Raises:
        StateUnavailable: The database is unreachable. The request may have been partly applied, so retry it.
    """
    canceller = _Canceller(broker, settings, request, find_pending, author)
    await canceller.read_history()
    if mode == "cancel":
        await canceller.save()  # before the scans, which are slow
    try:
        await canceller.count(should_stamp=mode != "count")
        if mode == "cancel":
            await canceller.save()
            await canceller.stop_queued_mail()
        await canceller.scan_dead_letters(should_delete=mode == "cancel")
    except BrokerError as error:
        canceller.report.warnings.append(f"Some queues were not searched, so try again later: {error}")
    return await canceller.finish() if mode == "cancel" else canceller.build_preview()


class _Canceller:
    """The steps of one cancel request."""

    def __init__(
        self,
        broker: Broker,
        settings: Settings,
        request: CancelRequest,
        find_pending: Callable[[], Awaitable[list[PendingMessage]]],
        author: Author,
    ) -> None:
        self._broker, self._settings, self._request, self._author = broker, settings, request, author
        self._search_history, self._queues = find_pending, settings.queues
        inbox = settings.queues.rabbitmq_inbox
        self._inbox = None if inbox == settings.queues.rabbitmq_outbox else inbox
        self._id, self._started_at = uuid.uuid4().hex, utc_now()
        self._query = request.query if request.query is not None and can_match_queued(request.query) else None
        self._needs_history = request.query is not None and self._query is None
        self._needs_subject = request.query is not None and excludes_by_subject(request.query)
        self._has_workers = True
        self._has_unfinished_script = False
        self._pending: list[PendingMessage] = []
        self._targets: set[Target] = set()
        self._counted: dict[str, Receipt] = {}  # these three by copy ID
        self._in_inbox: dict[str, Receipt] = {}
        self._confirmed: dict[str, Receipt] = {}
        self._dead_letters: list[Receipt] = []
        self.report = CancelReport(min(request.cutoff or self._started_at, self._started_at))

    def _build_cancellation(self, outcome: str = "waiting") -> Cancellation:
        """Return the condition for queued mail or, with the outcome ``failed``, for dead letters."""
        request, cutoff_ms = self._request, to_unix_ms(self.report.cutoff)
        cancellation = Cancellation(self._id, cutoff_ms, request.bounce, targets=frozenset(self._targets))
        if request.outcome not in ("all", outcome):
            return cancellation
        return cancellation._replace(ids=frozenset(request.ids), query=self._query, domains=request.domains)

    async def _find_pending(self) -> list[PendingMessage]:
        return [message for message in await self._search_history() if message.has_subject or not self._needs_subject]

    async def read_history(self) -> None:
        """Add the messages in the history that the condition might not match by itself."""
        if self._needs_history:
            await asyncio.sleep(_HISTORY_DELAY_S + 1.2 * open_stores(self._settings).history_delay_s)
        self._pending = await self._find_pending()
        query = self._build_cancellation().query
        is_covered = query is not None and all(term.kind in ("to", "from", "tag") for term in query.terms)
        self._targets = {message.target for message in self._pending if message.is_awaiting_script or not is_covered}

    async def save(self) -> None:
        """Save the condition, and tell the workers."""
        await self._use_database(partial(save_cancellation, cancellation=self._build_cancellation(), now=utc_now()))
        if (exchange := self._settings.state.cluster_exchange) is not None:
            with contextlib.suppress(BrokerError, TimeoutError):  # the workers also poll
                await self._broker.broadcast(exchange, b"changed", timeout_s=_NOTIFY_TIMEOUT_S)

    async def count(self, *, should_stamp: bool) -> None:
        """Find the selected mail in the inbox and the outbox, and set the cutoff unless the request has one.

        Args:
            should_stamp: Whether to give an arrival time to ready mail that has none, by republishing it.
        """
        await self._check_scripts()
        outbox, cancellation = self._queues.rabbitmq_outbox, self._build_cancellation()
        depth = (await self._broker.depths([outbox]))[outbox]
        self._has_workers = depth is not None and depth.consumers > 0
        if self._request.cutoff is None:
            cancellation = cancellation._replace(cutoff_ms=sys.maxsize)

        def visit(message: ScannedMessage) -> QueueMessage | None:
            candidate = Candidate(message)
            if CANCELLED_HEADER.is_in(message.headers) or not candidate.matches(cancellation):
                return None
            receipt, copy = _copy_with_header(message, candidate, ARRIVED_HEADER.write(to_unix_ms(utc_now())))
            self._counted[receipt.copy_id] = receipt
            # A delayed message cannot be replaced without losing its delay.
            return copy if should_stamp and candidate.arrived_ms is None and not self._is_delayed(message) else None

        self._counted = await self._scan_inbox(cancellation)
        for receipt in self._counted.values():
            self._targets.add((receipt.copy_id, ANY_RECIPIENT))
            self._targets.add(_build_target(receipt))
        if self._request.cutoff is None:
            await self._scan_outbox(visit)
            self.report.cutoff = utc_now()

    async def stop_queued_mail(self) -> None:
        """Mark the selected mail in the outbox and its delay queues, so that workers fail it now, and count it."""
        if self._has_workers:
            await asyncio.sleep(PROPAGATION_S)
        cancellation, marked = self._build_cancellation(), []
        mark = CancellationMark(cancellation.id, cancellation.bounce)

        def visit(message: ScannedMessage) -> QueueMessage | None:
            candidate = Candidate(message)
            if CANCELLED_HEADER.read(message.headers) == mark:
                self._confirmed[candidate.identity.id] = candidate.receipt
            if CANCELLED_HEADER.is_in(message.headers) or not candidate.matches(cancellation):
                return None
            # The count gave an arrival time to all ready mail that it saw.
            if candidate.arrived_ms is None and (not self._is_delayed(message) or self._was_queued_later(message)):
                return None
            receipt, copy = _copy_with_header(message, candidate, CANCELLED_HEADER.write(mark))
            marked.append(receipt)
            return copy

        self._in_inbox = await self._scan_inbox(cancellation._replace(ids=frozenset(), query=None))
        await self._check_scripts()
        for _ in range(_MAX_MARKING_SCANS):
            if (await self._scan_outbox(visit)).moved == len(marked):
                self._confirmed |= {receipt.copy_id: receipt for receipt in marked}
                return
            marked.clear()

    def _was_queued_later(self, message: ScannedMessage) -> bool:
        return (message.queued_at or 0) > self.report.cutoff.timestamp()

    def _is_delayed(self, message: ScannedMessage) -> bool:
        return message.delay_s > 0 or message.queue.startswith(f"{self._queues.rabbitmq_outbox}.delay.")

    async def _scan_outbox(self, visit: ScanSelector) -> ScanCounts:
        # The lock keeps this scan and the workers' sweep from hiding messages from each other.
        async with SweepLock(Path(self._settings.process.run_directory)).acquire():
            return await scan_all(self._broker, self._queues.rabbitmq_outbox, visit)

    async def _scan_inbox(self, cancellation: Cancellation) -> dict[str, Receipt]:
        """Return the selected messages in the inbox. A script's copy of one without an arrival time is new mail."""
        cancelled = {build_inbox_target(each.id, each.recipient) for each in self._pending if each.is_cancelled}
        receipts = {}

        def visit(message: ScannedMessage) -> None:
            candidate = Candidate(message)
            if candidate.arrived_ms is not None and candidate.matches(cancellation):
                receipt = candidate.receipt._replace(copy_id=ensure_id(candidate.identity).id)
                if _build_target(receipt) not in cancelled:
                    receipts[receipt.copy_id] = receipt

        if self._inbox and (await self._broker.depths([self._inbox]))[self._inbox] is not None:
            await scan_all(self._broker, self._inbox, visit)
        return receipts

    async def _check_scripts(self) -> None:
        """Note whether a script may hold mail. After its first copy, the history cannot tell if more will follow."""
        if self._inbox and (depth := await self._broker.inspect(self._inbox)) is not None:
            self._has_unfinished_script |= bool(depth.unacked or (depth.consumers and depth.unacked_ids is None))

    async def scan_dead_letters(self, *, should_delete: bool) -> None:
        """Find the selected dead letters, or exempt all dead letters from a request for waiting mail.

        Held mail is deleted like a dead letter, but is selected as waiting mail. If it is to bounce, it goes to the
        outbox with a mark instead, and a worker fails it.
        """
        for_waiting, for_failed = self._build_cancellation(), self._build_cancellation("failed")
        outcome, outbox = self._request.outcome, self._queues.rabbitmq_outbox
        bounced: dict[str, Receipt] = {}

        def visit(message: ScannedMessage) -> QueueMessage | Removal | None:
            is_waiting = is_held(message.body)
            if outcome == "waiting" and not is_waiting:
                return None
            candidate, cancellation = Candidate(message), for_waiting if is_waiting else for_failed
            if message.type in NON_MAIL_TYPES or not candidate.matches(cancellation):
                return None
            if candidate.arrived_ms is None and self._was_queued_later(message):
                return None
            if is_waiting and self._request.bounce:
                return bounce(message, candidate)
            self._dead_letters.append(candidate.receipt)
            return REMOVE if should_delete else None

        def bounce(message: ScannedMessage, candidate: Candidate) -> QueueMessage | None:
            mark = CANCELLED_HEADER.write(CancellationMark(self._id, True))
            receipt, copy = _copy_with_header(message, candidate, mark)
            self._counted[receipt.copy_id] = receipt
            if not should_delete:
                return None
            bounced[receipt.copy_id] = receipt
            return replace(copy, headers=REQUEUE.keep_headers(message.headers) | REDELIVERED_HEADER.write() | mark)

        def exempt(message: ScannedMessage) -> QueueMessage | None:
            """Move the arrival past the cutoff, or the condition would stop the message when it is requeued."""
            if is_held(message.body):
                return None
            candidate = Candidate(message)
            if candidate.arrived_ms is None or self._was_queued_later(message) or not candidate.matches(for_waiting):
                return None
            headers = SCAN.keep_headers(message.headers) | ARRIVED_HEADER.write(for_waiting.cutoff_ms + 1)
            return copy_for_republish(message, headers)

        if outcome not in ("all", "failed", "waiting"):
            return
        dead = self._queues.rabbitmq_dead
        if outcome == "waiting" and should_delete:  # a separate scan, because these stay in their queue
            await self._broker.scan(dead, exempt)
        counts = await self._broker.scan(dead, visit, destination=outbox if self._request.bounce else None)
        if counts.rejected:  # the workers' receipts tell which of the others were cancelled
            self.report.warnings.append(f"{outbox} rejected {counts.rejected} messages, which stay held; try again.")
        else:
            self._confirmed |= bounced

    @property
    def _stops_unlisted_mail(self) -> bool:
        """Whether the condition can match mail that neither a scan nor the history has found."""
        return not self._needs_history and self._request.outcome in ("all", "waiting")

    def build_preview(self) -> CancelReport:
        """Report what a cancellation would do."""
        self._list_messages(list(self._counted.values()), "cancelled")
        if (self._has_workers or self._has_unfinished_script) and self._stops_unlisted_mail:
            self.report.may_match_more = True
            self.report.cautions.append(_UNCOUNTED_CAUTION)
        return self.report

    async def finish(self) -> CancelReport:
        """Collect the workers' receipts, complete the report, and write the history and the audit log."""
        report, receipts = self.report, []
        confirmed_ids = {*self._confirmed, *self._in_inbox}
        unexpected_count = 0
        for _ in range(_MAX_RECEIPT_POLLS if self._has_workers else 0):
            await asyncio.sleep(RECEIPT_DELAY_S)
            receipts = await self._use_database(partial(read_receipts, id=self._id))
            previous_count = unexpected_count
            unexpected_count = sum(confirmed_ids.isdisjoint((each.copy_id, each.parent_id)) for each in receipts)
            if unexpected_count == previous_count:
                break
        cancelled = self._confirmed | {receipt.copy_id: receipt for receipt in receipts}
        copied_ids = {id for receipt in cancelled.values() for id in (receipt.id, receipt.parent_id)}
        copied_targets = set(map(_build_target, cancelled.values()))
        for id, receipt in self._in_inbox.items():  # it counts only if its copies don't
            if id not in copied_ids and _build_target(receipt) not in copied_targets:
                cancelled[id] = receipt
        self._pending = await self._find_pending()
        # A crash can leave mail queued after it, or the script's copy of it, was delivered.
        for delivery in await asyncio.to_thread(find_deliveries, self._settings, cancelled.keys()):
            cancelled.pop(delivery.get("copy_id", ""), None)
            if delivery.get("message_id") in self._in_inbox:
                cancelled.pop(delivery["message_id"], None)
                self._has_unfinished_script = True
        self._list_messages(list(cancelled.values()), "unconfirmed")
        if self._has_unfinished_script and self._stops_unlisted_mail:
            report.may_match_more = True
            report.cautions.append(_SCRIPT_CAUTION)
        await self._record(MESSAGE_CANCELLED, cancelled.values(), self._started_at)
        await self._record(MESSAGE_PURGED, self._dead_letters, utc_now(), self._queues.rabbitmq_dead)
        audit_text = f"{len(cancelled) + len(self._dead_letters):,} cancelled: {self._request.command}"
        try:
            await self._use_database(lambda database: database.audit_operation(audit_text))
        except (StateUnavailable, TimeoutError):
            report.warnings.append("This action was not recorded in the audit log because the database is unavailable.")
        return report

    def _list_messages(self, cancelled: Sequence[Receipt], history_result: CancelResult) -> None:
        """Fill in the report. Messages that only the history knows of get *history_result*."""
        messages, found = self.report.messages, set()
        results: dict[CancelResult, Sequence[Receipt]] = {"cancelled": cancelled, "deleted": self._dead_letters}
        for result, receipts in results.items():
            for receipt in receipts:
                messages.append(CancelledMessage(receipt.id, receipt.recipient, result, receipt.copy_id))
                found |= {(id, receipt.recipient.lower()) for id in (receipt.id, receipt.copy_id)}
                found |= {(id, ANY_RECIPIENT) for id in (receipt.id, receipt.copy_id, receipt.parent_id)}
        for pending in self._pending:
            is_new = pending.first_seen_s > self.report.cutoff.timestamp()
            if not (is_new or pending.is_cancelled or pending.is_dead or pending.target in found):
                result = "consumed" if pending.is_awaiting_script else history_result
                messages.append(CancelledMessage(pending.id, pending.recipient, result, pending.copy_id))
        found_ids = {id for id, _ in found} | {id for message in messages for id in (message.id, message.copy_id)}
        missing_ids = set(self._request.ids) - found_ids
        missing_ids -= {get_transaction_id(id) for id in found_ids.difference(self._request.ids)}
        messages += [CancelledMessage(id, "", "not_queued") for id in sorted(missing_ids)]
        if self._needs_history:
            self.report.cautions.append(_HISTORY_CAUTION)
        if self._needs_subject:
            self.report.cautions.append(_SUBJECT_CAUTION)

    async def _record(self, event: Event, receipts: Iterable[Receipt], at: datetime, queue: str | None = None) -> None:
        records = (
            {
                "message_id": receipt.id or None,
                "copy_id": receipt.copy_id or None,
                "reverse_path": receipt.sender,
                "forward_path": receipt.recipient,
                "queue": queue,
                "user": self._author.name or None,
            }
            for receipt in receipts
            if receipt.id or event is MESSAGE_PURGED
        )
        await asyncio.to_thread(record_events, self._settings, event, records, at=at)

    async def _use_database(self, operation: Callable[[Database], T]) -> T:
        address = self._settings.database_address
        return await run_with_database(address, operation, author=self._author, timeout_s=DATABASE_TIMEOUT_S)


def _build_target(receipt: Receipt) -> Target:
    return build_inbox_target(receipt.id or receipt.copy_id, receipt.recipient)


def _copy_with_header(
    message: ScannedMessage, candidate: Candidate, header: HeaderDict
) -> tuple[Receipt, QueueMessage]:
    """Return a replacement for a message that has another AMQP header, and a copy ID if it had none."""
    identity = ensure_id(candidate.identity)
    headers = SCAN.keep_headers(message.headers) | REDELIVERED_HEADER.write() | header
    copy = copy_for_republish(message, headers, type=OUTBOX_TYPE)
    amqp_id = message.publish_id or format_amqp_id(identity.id, identity.checksum, identity.parent_id)
    return candidate.receipt._replace(copy_id=identity.id), replace(copy, publish_id=amqp_id)
