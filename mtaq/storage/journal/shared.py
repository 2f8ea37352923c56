"""The delivery journal and claims of a cluster, shared through PostgreSQL.

A message is claimed for the whole cluster just before its content is sent, or else when its outcome is recorded. Until
then it needs no database write, and after a crash it is known not to have been sent. If another process got there
first, ``ClaimConflict`` aborts the attempt, and the message starts over with a journal lookup. Depending on the row, it
then

- waits while the owner is alive;
- is acknowledged if there is an outcome, after publishing any results that the owner could not;
- is sent again and logged as ``delivery.uncertain`` if the owner died while sending it.

The local journal is written only while the database is unavailable; see ``mtaq.storage.journal.gaps`` and
``mtaq.storage.journal.copier``. Local claims still keep the processes of one host apart.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any

import orjson

from mtaq.broker.port import Broker
from mtaq.model.errors import BadMessage, BrokerUnavailable, ClaimConflict, ShuttingDown
from mtaq.model.queue_message import QueueDelivery
from mtaq.storage.journal.claimed import ClaimedMessage, is_first_delivery
from mtaq.storage.journal.claims import Claims
from mtaq.storage.journal.codec import get_copy_number, get_outcome_name, summarize_entry
from mtaq.storage.journal.copier import JournalCopier
from mtaq.storage.journal.file import Journal, JournalEntry
from mtaq.storage.journal.gaps import ANNOUNCE_TIMEOUT_S, GAP_RETENTION_S, JournalGaps
from mtaq.storage.journal.local import Claim, DeliveryJournal, DuplicateRisk, EarlierAttempt
from mtaq.storage.journal.other_instances import UnsharedPeers
from mtaq.storage.journal.table import (
    INTERRUPTED,
    NO_OWNER,
    RECORDED,
    SENDING,
    SETTLED,
    UNPUBLISHED,
    JournalRow,
    JournalTable,
    RowChange,
    encode_outcome,
    to_row_key,
)
from mtaq.storage.postgresql.database import DatabaseUnavailable, SharedDatabase
from mtaq.storage.postgresql.lease import Lease
from mtaq.telemetry.event_types import DELIVERY_UNCERTAIN
from mtaq.telemetry.events import EventLog

POLL_S = 0.25
#: How long a redelivered message waits for the database to return or for a gap to close, before it is sent regardless.
MAX_DOUBT_S = 3.0
#: How long an SMTP transaction waits while neither the database nor the broker can be reached.
MAX_ANNOUNCE_WAIT_S = 60.0
PRUNE_INTERVAL_S = 60.0
#: How long a stopping process may spend on copying its local journal.
FINAL_COPY_S = 3.0


class SharedClaim(Claim):
    """A message's claim in the shared journal, on top of its local one.

    Attributes:
        task: The task that holds the claim.
        release_count: How often the claim has been released.
        row: What this process has written, or tried to write, to the shared journal.
        outcome_name: The name of the outcome in ``row``.
        has_sent: Whether sending the content was allowed.
        is_unshared: Whether it relies on the local journal because the database was unavailable.
        has_local_entry: Whether the local journal has an entry for the message.
    """

    def __init__(self, journal: SharedJournal, claimed: ClaimedMessage) -> None:
        super().__init__(journal, claimed)
        self.key = claimed.key
        self.task = asyncio.current_task()
        self.release_count = 0
        self._shared_journal = journal
        self._had_conflict = False

    def __enter__(self) -> None:
        super().__enter__()
        self.row: RowChange | None = None
        self.outcome_name: str | None = None
        self.has_sent = self.is_unshared = self.has_local_entry = False
        self._shared_journal.activate(self)

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        super().__exit__(exc_type, error, traceback)
        self.release_count += 1
        self._had_conflict = isinstance(error, ClaimConflict)
        is_interrupted = error is not None and not isinstance(error, BadMessage | ClaimConflict | ShuttingDown)
        self._shared_journal.deactivate(self, is_interrupted=is_interrupted)

    def needs_lookup(self) -> bool:
        """See ``Claim.needs_lookup``; a conflict with another host also requires one."""
        return self._had_conflict or super().needs_lookup()

    async def look_up(self) -> EarlierAttempt:
        """See ``SharedJournal.look_up``."""
        return self._compare(*await self._shared_journal.look_up(self))

    def mark_sending(self) -> Awaitable[None]:
        """See ``SharedJournal.mark_sending``."""
        return self._shared_journal.mark_sending(self)

    async def record(self, entry: Mapping[str, Any], settled: bool) -> None:
        """See ``SharedJournal.record``."""
        await self._shared_journal.record(self, entry, settled=settled)
        self._claims.clear_sending(self.key)

    def settle(self) -> None:
        """Settle the local journal entry, if any. The shared row is settled when the claim is released."""
        if self.has_local_entry:
            super().settle()


class SharedJournal(DeliveryJournal):
    """The delivery journal of a cluster.

    Args:
        directory: The local journal's directory.
        exchange: The cluster exchange, if any.

    Attributes:
        peers: The instances that do not share the journal, such as those of an earlier version.
    """

    def __init__(
        self,
        directory: Path,
        local: Journal,
        claims: Claims,
        *,
        database: SharedDatabase,
        lease: Lease,
        broker: Broker,
        exchange: str | None,
        events: EventLog,
    ) -> None:
        super().__init__(local, claims, lambda: self.peers.may_have_sent())
        self._database = database
        self._lease = lease
        self._events = events
        self._table = JournalTable(database, lease.id)
        self._gaps = JournalGaps(database, lease.id, broker, exchange)
        self._copier = JournalCopier(directory, local, claims, self._table, events)
        announce = partial(broker.broadcast, exchange, timeout_s=ANNOUNCE_TIMEOUT_S) if exchange else None
        self.peers = UnsharedPeers(directory, announce, on_peer=self._gaps.note_unshared_peer)
        self._active_claims: dict[bytes, SharedClaim] = {}
        self._fallback_count = 0
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Register this process and start the background tasks. The local journal and the lease must be running."""
        await self._copier.start()
        if self._copier.is_behind:
            self._gaps.open()
        with contextlib.suppress(DatabaseUnavailable):
            await self._gaps.report()
        self.peers.start()
        schedule = [
            (self._poll_claims_and_peers, POLL_S, POLL_S),
            (self._catch_up, 0.0, POLL_S),
            (self._report_gaps_if_due, POLL_S, POLL_S),
            (self._prune, GAP_RETENTION_S, PRUNE_INTERVAL_S),  # late, for the redeliveries after a long downtime
        ]
        self._tasks = [asyncio.create_task(self._run_periodically(*entry)) for entry in schedule]

    async def stop(self) -> None:
        """Flush pending writes, since the local disk may be discarded. Call this before releasing the lease."""
        if not self._tasks:
            return
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._table.flush()
        with contextlib.suppress(DatabaseUnavailable, BrokerUnavailable, TimeoutError):
            async with asyncio.timeout(FINAL_COPY_S):
                await self._catch_up()
        with contextlib.suppress(DatabaseUnavailable):
            await self._gaps.report(is_running=False)

    def handle_broadcast(self, body: bytes) -> bool:
        """Handle a message from the cluster exchange; return whether it concerns only the journal."""
        return self._gaps.handle_broadcast(body)

    # Claims.

    @property
    def is_writable(self) -> bool:
        """Whether either the shared or the local journal can record an outcome."""
        return self._database.is_available or super().is_writable

    def create_claim(self, claimed: ClaimedMessage) -> Claim:
        """See ``DeliveryJournal.create_claim``."""
        if not claimed.delivery.publish_id and is_first_delivery(claimed.delivery):
            self._table.count_copy(to_row_key(claimed.key))
        return SharedClaim(self, claimed)

    async def _peek(self, key: bytes) -> str | None:
        with contextlib.suppress(DatabaseUnavailable):
            row = await self._table.read(to_row_key(key))
            if row is not None and row.number:
                entry = _build_entry(row)
                return "" if entry is None else get_outcome_name(entry.data)
        return await super()._peek(key)

    def activate(self, claim: SharedClaim) -> None:
        """Register a claim that holds the message's local claim."""
        self._active_claims[claim.key] = claim

    def deactivate(self, claim: SharedClaim, *, is_interrupted: bool) -> None:
        """Unregister a claim and release its row; see ``_release``."""
        del self._active_claims[claim.key]
        self._release(claim, is_interrupted=is_interrupted)

    async def mark_sending(self, claim: SharedClaim) -> None:
        """Claim a message whose content is about to be sent.

        Raises:
            ClaimConflict: The content must not be sent.
        """
        is_accepted: bool | None = False
        release_count = claim.release_count
        if self._active_claims.get(claim.key) is claim:
            change = RowChange(to_row_key(claim.key), SENDING, claim.claimed.copy_number or 1, None)
            is_accepted = await self._write(claim, change)
        if is_accepted is None:
            self._fall_back(claim)
            is_accepted = await self._may_send_unshared(claim.claimed.delivery)
        if not is_accepted or claim.release_count != release_count:
            raise ClaimConflict
        claim.has_sent = True
        self.claims.mark_sending(claim.key)

    async def _may_send_unshared(self, delivery: QueueDelivery) -> bool:
        """Wait until the peers know that this process cannot write to the shared journal.

        Returns false on a timeout, or if the broker has taken the message back.
        """
        give_up_at = time.monotonic() + MAX_ANNOUNCE_WAIT_S
        while not delivery.is_stale and time.monotonic() < give_up_at:
            if await self._gaps.announce():
                return not delivery.is_stale
            await asyncio.sleep(POLL_S)
        return False

    async def _write(self, claim: SharedClaim, change: RowChange) -> bool | None:
        """Write the message's row to the shared journal; see ``JournalTable.write``."""
        if not self._database.is_available:
            if claim.row is not None:
                claim.row = change
            return None
        claim.row = change  # before the write, which may take effect even if it fails or is cancelled
        is_accepted = await self._table.write(change)
        if is_accepted is False or (is_accepted and change.state == SETTLED):
            claim.row = None
        return is_accepted

    def _fall_back(self, claim: SharedClaim) -> None:
        claim.is_unshared = True
        self._fallback_count += 1
        self._gaps.open()

    def _release(self, claim: SharedClaim, *, is_interrupted: bool) -> None:
        """Release this process's claim on the message's row in the shared journal.

        If *is_interrupted* is false, either the outcome has been published or the message was never sent.
        """
        row, claim.row = claim.row, None
        if claim.has_sent and not is_interrupted:
            self.claims.clear_sending(claim.key)
        elif claim.has_sent and row is None and claim.is_unshared and not claim.has_local_entry:
            row = RowChange(to_row_key(claim.key), SENDING, claim.claimed.copy_number or 1, None)
        if row is None:
            return
        if row.state == SETTLED:
            self._table.post(row)
        elif is_interrupted:
            self._table.post(row._replace(state=INTERRUPTED if row.state == SENDING else UNPUBLISHED))
        elif row.state == SENDING:
            self._table.post(RowChange(row.key, SETTLED, row.number - 1, None))
        else:
            self._table.post(RowChange(row.key, SETTLED, row.number, claim.outcome_name))

    async def record(self, claim: SharedClaim, entry: Mapping[str, Any], *, settled: bool) -> None:
        """Durably record an encoded outcome.

        Raises:
            BrokerUnavailable: Neither journal can be written.
            ClaimConflict: Another process has handled the message, and this one has not sent it.
        """
        key = claim.key
        outcome_name = claim.outcome_name = get_outcome_name(entry)
        state, outcome_text = (SETTLED, outcome_name) if settled else (RECORDED, encode_outcome(entry))
        is_accepted = await self._write(claim, RowChange(to_row_key(key), state, get_copy_number(entry), outcome_text))
        if is_accepted:
            return
        if is_accepted is None:
            self._fall_back(claim)
            claim.has_local_entry = True
            # A row that this claim did not write belongs to another copy, even if this process sent that one too.
            is_unclaimed = claim.row is None and bool(claim.claimed.delivery.publish_id)
            owner = secrets.randbits(63) if is_unclaimed else self._lease.id
            await self._copier.record(key, entry, settled=settled, owner=owner, log_fields=_build_log_fields(claim))
            await self._gaps.announce()
        elif claim.has_sent:  # this process was cut off or taken for dead
            self._events.write(DELIVERY_UNCERTAIN, **_build_log_fields(claim), reason="elsewhere")
        else:
            raise ClaimConflict

    async def look_up(self, claim: SharedClaim) -> tuple[JournalEntry | None, int, DuplicateRisk | None]:
        """Return a message's entry, the number of identical messages to assume, and why it may have been sent.

        Raises:
            BrokerUnavailable: The local journal cannot be read.
            ClaimConflict: A live process is sending the message or publishing its results.
        """
        key, delivery, copies = claim.key, claim.claimed.delivery, 0
        entry = await self.local.look_up(key)
        claim.has_local_entry = entry is not None
        if entry is not None and delivery.publish_id:
            return entry, copies, None
        row, is_in_doubt = await self._read_row(claim)
        if row is not None:
            if row.state != SETTLED:
                await self._take_over(claim, row)
            shared_entry = _build_entry(row)
            if shared_entry is not None and (
                entry is None or get_copy_number(entry.data) <= get_copy_number(shared_entry.data)
            ):
                entry, claim.outcome_name = shared_entry, get_outcome_name(shared_entry.data)
            copies = _estimate_copies(row, is_in_doubt=is_in_doubt)

        was_sending = row is not None and row.state in (SENDING, INTERRUPTED)
        # A first delivery may have been redelivered elsewhere before this process noticed that it lost the broker.
        are_all_copies_handled = row is not None and row.copies <= row.number
        may_be_identical = entry is not None and (are_all_copies_handled or not is_first_delivery(delivery))
        if was_sending or (delivery.redelivered and self.claims.was_sending(key)):
            return entry, copies, "interrupted"
        return entry, copies, "elsewhere" if is_in_doubt or may_be_identical else None

    async def _read_row(self, claim: SharedClaim) -> tuple[JournalRow | None, bool]:
        """Return a message's row, and whether it is a redelivery that may have been sent but not recorded."""
        delivery, give_up_at = claim.claimed.delivery, time.monotonic() + MAX_DOUBT_S
        while True:
            try:
                row = await self._table.read(to_row_key(claim.key))
            except DatabaseUnavailable:
                row, is_in_doubt = None, delivery.redelivered
            else:
                is_conclusive = row is not None and row.number > 0 and bool(delivery.publish_id)
                if is_conclusive or not delivery.redelivered:
                    return row, False
                is_in_doubt = self.peers.may_have_sent() or await self._gaps.has_peer_gap()
            if not is_in_doubt or time.monotonic() >= give_up_at:
                return row, is_in_doubt
            await asyncio.sleep(POLL_S)

    async def _take_over(self, claim: SharedClaim, row: JournalRow) -> None:
        """Become the owner of an unsettled row.

        Raises:
            ClaimConflict: Its owner may be alive, or another process took it over first.
        """
        has_other_owner = row.state in (SENDING, RECORDED) and row.owner != self._lease.id
        if has_other_owner and (row.is_owner_alive or not self._lease.is_settled):
            raise ClaimConflict
        state = SENDING if row.state in (SENDING, INTERRUPTED) else RECORDED
        claim.row = RowChange(row.key, state, row.number, row.outcome)
        with contextlib.suppress(DatabaseUnavailable):
            if await self._table.take_over(row, state):
                return
        self._release(claim, is_interrupted=True)  # has no effect unless the takeover was committed after all
        raise ClaimConflict

    # Background tasks.

    async def _run_periodically(self, action: Callable[[], Awaitable[None]], delay_s: float, interval_s: float) -> None:
        await asyncio.sleep(delay_s)
        while True:
            try:
                await action()
            except (DatabaseUnavailable, BrokerUnavailable):
                pass  # already logged as an outage
            except Exception as error:  # top-level handler
                self._events.bug(error)
                await asyncio.sleep(PRUNE_INTERVAL_S)
            await asyncio.sleep(interval_s)

    async def _poll_claims_and_peers(self) -> None:
        """Repeat the announcements to peers, and drop the waiting messages that the broker has taken back.

        Those messages are redelivered. Racing another host for each of them would abort many transactions.
        """
        for claim in self._active_claims.values():
            is_waiting = claim.row is None and not (claim.has_sent or claim.is_unshared or claim.outcome_name)
            if is_waiting and claim.claimed.delivery.is_stale and claim.task and not claim.task.cancelling():
                claim.task.cancel()
        self._gaps.repeat_announcement()
        self.peers.poll()

    async def _catch_up(self) -> None:
        """Write pending and local-only entries to the shared journal after a database outage.

        Once nothing is missing, this process's journal gap is marked as closed.
        """
        if not self._database.is_available:
            return
        if self._table.has_unwritten:
            await self._table.flush()
        if self._copier.is_behind:
            await self._copier.copy()
        if self._gaps.is_open and not (self._copier.is_behind or self._has_unshared_claims()):
            fallback_count = self._fallback_count
            await self._table.flush()
            if fallback_count == self._fallback_count and not self._table.has_unwritten:
                self._gaps.close()

    def _has_unshared_claims(self) -> bool:
        return any(claim.is_unshared for claim in self._active_claims.values())

    async def _report_gaps_if_due(self) -> None:
        if self._gaps.is_report_due:
            await self._gaps.report()

    async def _prune(self) -> None:
        await self._gaps.prune()
        while await self._table.prune():  # noqa: ASYNC110
            await asyncio.sleep(POLL_S / 10)


def _build_log_fields(claim: SharedClaim) -> dict[str, Any]:
    """Return the log fields that identify a message."""
    message = claim.claimed.message
    return {
        "message_id": message.message_id,
        "copy_id": message.copy_id,
        "attempt": message.attempts + 1,
        "reverse_path": message.envelope,
        "forward_path": message.recipient,
    }


def _build_entry(row: JournalRow) -> JournalEntry | None:
    """Return the last outcome in *row*.

    If the row's message is still being sent, this is the outcome of the previous identical message.
    """
    handled_count = row.number - 1 if row.state in (SENDING, INTERRUPTED) else row.number
    if not handled_count:
        return None
    outcome_text = row.outcome or "delivered"
    data: Any = (
        orjson.loads(outcome_text) if outcome_text.startswith("{") else summarize_entry(outcome_text, row.number)
    )
    if row.state in (RECORDED, UNPUBLISHED):
        return JournalEntry(data, settled=False)
    return JournalEntry(summarize_entry(get_outcome_name(data), handled_count), settled=True)


def _estimate_copies(row: JournalRow, *, is_in_doubt: bool) -> int:
    """Estimate the number of identical messages without an ID.

    If the count may be incomplete, assume that one of them has not been sent yet.
    """
    if row.copies < row.number or (is_in_doubt and row.owner != NO_OWNER):
        return row.number + 1
    return row.copies
