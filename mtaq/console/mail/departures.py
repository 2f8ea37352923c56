"""Record the messages that leave a queue without a delivery event.

A consumer script can be any AMQP client on any host, so it reports nothing. But once its queue has been seen empty,
every earlier message has been consumed. A later delivery event overrides what is recorded here. If hosts share
their history, one of their consoles does this for all.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Sequence

from mtaq.admin.history import describe_envelope, get_script_queue_names, record_events
from mtaq.console.mail.queries import MessageQueries
from mtaq.console.queues.monitor import total_depth
from mtaq.console.snapshot import ConsoleState
from mtaq.deliver.delays.requeue import QueuedMail
from mtaq.model.errors import BrokerError
from mtaq.model.queue_message import RESULT_TYPE, ScannedMessage
from mtaq.model.times import utc_now
from mtaq.telemetry.event_types import MESSAGE_CONSUMED, MESSAGE_MISSING, OUTBOX_DEAD, Event
from mtaq.telemetry.events import Record
from mtaq.telemetry.tasks import BackgroundTasks

CHECK_INTERVAL_S = 3.0
#: Time for a script to pass a message on, and for delivery to log it.
SETTLE_S = 6.0
#: How many messages are recorded, and how many dead letters are read, in one check.
BATCH_SIZE, MAX_DEAD_LETTERS = 10_000, 1000

_LIST_AWAITING_SCRIPT_SQL = (
    "SELECT id, recipient, sender, queue FROM messages INDEXED BY waiting"
    " WHERE state = 0 AND site IS NULL AND cause = 'script' AND next_at IS NULL AND at < ? AND queue = ? LIMIT ?"
)
_LIST_SCRIPT_QUEUES_SQL = (
    "SELECT DISTINCT queue FROM messages INDEXED BY waiting"
    " WHERE state = 0 AND site IS NULL AND cause = 'script' AND next_at IS NULL AND at < ? AND queue IS NOT NULL"
)
_LIST_IN_OUTBOX_SQL = (
    "SELECT id, recipient, sender FROM messages INDEXED BY waiting"
    " WHERE state = 0 AND cause <> 'script' AND at < ?1 AND last < ?1 LIMIT ?2"
)
_IS_AWAITING_SCRIPT_SQL = "SELECT 1 FROM messages WHERE id = ? AND cause = 'script'"


class DepartureWatcher:
    """Compares the waiting messages in the index with the depths of their queues."""

    def __init__(self, state: ConsoleState, queries: MessageQueries) -> None:
        self._state = state
        self._queries = queries
        self._drained_at: dict[str, float] = {}
        self._outbox_empty_since: float | None = None
        self._dead_letter_count = 0
        self._needs_rescan = False

    def start(self, tasks: BackgroundTasks) -> None:
        """Check the queues periodically. Outages are left to the health checks."""
        outages = BrokerError, TimeoutError, sqlite3.Error
        tasks.every(CHECK_INTERVAL_S, lambda: self.check(time.time()), delay_s=CHECK_INTERVAL_S, ignore=outages)

    async def check(self, now: float) -> None:
        """Record the messages that had left their queues before *now*."""
        settings, monitor = self._state.settings, self._state.queues
        history = self._state.history
        if history.sharing is not None and not history.sharing.is_watcher:
            self._outbox_empty_since, self._dead_letter_count = None, 0
            return
        if monitor.unavailable_since is not None or not monitor.depths or not await history.catch_up(1.0):
            return
        lag_s = self._state.traffic.max_clock_lag_s()  # a slow clock makes a new message look old
        outbox, dead_letter_queue = settings.queues.rabbitmq_outbox, settings.queues.rabbitmq_dead
        watched_queues = get_script_queue_names(settings)
        depths = await monitor.broker.depths([outbox, dead_letter_queue, *watched_queues])
        has_dead_letter_count_changed = total_depth(depths[dead_letter_queue]) != self._dead_letter_count
        if has_dead_letter_count_changed or self._needs_rescan:
            await self._record_rejected_by_script()
            self._needs_rescan = (
                has_dead_letter_count_changed and history.sharing is not None
            )  # their history may not have arrived yet
            self._dead_letter_count = total_depth(depths[dead_letter_queue])
        drained_queues = {name for name, depth in depths.items() if depth is not None and not depth.ready}
        self._drained_at |= dict.fromkeys(drained_queues & watched_queues, now)
        if drained_at := max(self._drained_at.values(), default=0.0):
            for (queue,) in await self._query(_LIST_SCRIPT_QUEUES_SQL, min(drained_at, now - SETTLE_S)):
                queue_names = watched_queues.intersection(queue.split())
                # Mail that a script passed on gets its first event only when it leaves the outbox.
                is_final = settings.queues.rabbitmq_inbox not in queue_names
                if queue_names and (is_final or outbox in drained_queues):
                    cutoff = min(now - SETTLE_S, *(self._drained_at.get(name, 0.0) for name in queue_names)) - lag_s
                    rows = await self._query(_LIST_AWAITING_SCRIPT_SQL, cutoff, queue, BATCH_SIZE)
                    if self._dead_letter_count > MAX_DEAD_LETTERS:  # they may be among the unread dead letters
                        await self._record(MESSAGE_MISSING, rows, {})
                    else:
                        await self._record(MESSAGE_CONSUMED, rows, {"queue": " ".join(sorted(queue_names))})
        is_outbox_empty = depths[outbox] is not None and not total_depth(depths[outbox])
        self._outbox_empty_since = (self._outbox_empty_since or now) if is_outbox_empty else None
        if self._outbox_empty_since is not None:
            # A message that is being delivered is in no queue's count.
            cutoff = now - settings.deliver.delivery_attempt_timeout - SETTLE_S
            if self._outbox_empty_since < cutoff:
                await self._record(
                    MESSAGE_MISSING, await self._query(_LIST_IN_OUTBOX_SQL, cutoff - lag_s, BATCH_SIZE), {}
                )

    async def _record_rejected_by_script(self) -> None:
        """Record the messages that ``mtaq.client`` dead-lettered because the consumer script failed on them."""
        dead_letter_queue, records = self._state.settings.queues.rabbitmq_dead, []

        def collect(scanned_message: ScannedMessage) -> None:
            if "queue" in scanned_message.headers and scanned_message.type != RESULT_TYPE:
                reason = str(scanned_message.headers.get("reason", ""))
                records.append(
                    describe_envelope(QueuedMail(scanned_message).properties)
                    | {"queue": dead_letter_queue, "reason": reason}
                )

        await self._state.queues.broker.scan(dead_letter_queue, collect, limit=MAX_DEAD_LETTERS)
        unrecorded_dead_letters = await self._queries.run(
            lambda index: [
                record for record in records if index.query(_IS_AWAITING_SCRIPT_SQL, (record["message_id"],))
            ]
        )
        await asyncio.to_thread(record_events, self._state.settings, OUTBOX_DEAD, unrecorded_dead_letters, at=utc_now())

    async def _query(self, statement: str, *values: object) -> list[sqlite3.Row]:
        return await self._queries.run(lambda index: index.query(statement, values))

    async def _record(self, event: Event, rows: Sequence[sqlite3.Row], fields: Record) -> None:
        records = (
            {"message_id": row["id"], "reverse_path": row["sender"], "forward_path": row["recipient"], **fields}
            for row in rows
        )
        await asyncio.to_thread(record_events, self._state.settings, event, records, at=utc_now())
