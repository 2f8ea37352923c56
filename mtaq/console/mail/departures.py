"""Record the messages that leave a queue without a delivery event.

A consumer script does not report its acknowledgements. But once its queue has no ready messages, it has acknowledged
every earlier message that it does not hold. A later delivery event overrides what is recorded here. If hosts share
their history, one of their consoles does this for all.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Sequence
from typing import NamedTuple

from mtaq.admin.history import record_events
from mtaq.broker.requeue import QueuedMail
from mtaq.broker.setup import get_script_queue_names, inspect_script_queues
from mtaq.console.mail.queries import MessageQueries
from mtaq.console.queues.monitor import total_depth
from mtaq.console.snapshot import ConsoleState
from mtaq.model.amqp_headers import DEAD_QUEUE_HEADER, DEAD_REASON_HEADER
from mtaq.model.errors import BrokerError
from mtaq.model.queue_message import RESULT_TYPE, ScannedMessage
from mtaq.model.times import utc_now
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.storage.history.fields import describe_envelope
from mtaq.storage.history.pending import IN_FLIGHT_PERIOD
from mtaq.telemetry.event_types import MESSAGE_CONSUMED, MESSAGE_MISSING, OUTBOX_DEAD, Event
from mtaq.telemetry.events import Record

CHECK_INTERVAL_S = 3.0
#: Time for delivery to log a message that a script has passed on, and for RabbitMQ's counts, which lag by 5 s.
SETTLE_S = 10.0
_SAMPLE_INTERVAL_S = 0.5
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
    " WHERE state = 0 AND cause NOT IN ('script', 'release') AND at < ?1 AND last < ?1 LIMIT ?2"
)
_IS_AWAITING_SCRIPT_SQL = "SELECT 1 FROM messages WHERE id = ? AND cause = 'script'"


class _Drained(NamedTuple):
    """A period in which a queue had no ready messages.

    Attributes:
        at: When it started.
        unacked_ids: The messages that scripts held; ``None`` if mtaq cannot tell.
    """

    at: float
    unacked_ids: frozenset[str] | None


class DepartureWatcher:
    """Compares the waiting messages in the index with the depths of their queues."""

    def __init__(self, state: ConsoleState, queries: MessageQueries) -> None:
        self._state = state
        self._queries = queries
        self._drained: dict[str, _Drained] = {}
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
        if not history.exchange.is_watcher:
            self._outbox_empty_since, self._dead_letter_count = None, 0
            return
        if monitor.unavailable_since is not None or not monitor.depths or not await history.catch_up(1.0):
            return
        lag_s = self._state.traffic.max_clock_lag_s()  # a slow clock makes a new message look old
        outbox, dead_letter_queue = settings.queues.rabbitmq_outbox, settings.queues.rabbitmq_dead
        script_queues = [queue for (queue,) in await self._query(_LIST_SCRIPT_QUEUES_SQL, now - SETTLE_S)]
        if script_queues:  # first, so that the depths below include whatever the scripts have published
            await self._find_drained_queues(now)
        depths = await monitor.broker.depths([outbox, dead_letter_queue])
        has_dead_letter_count_changed = total_depth(depths[dead_letter_queue]) != self._dead_letter_count
        if has_dead_letter_count_changed or self._needs_rescan:
            await self._record_rejected_by_script()
            # Other hosts' history may not have arrived yet.
            self._needs_rescan = has_dead_letter_count_changed and history.exchange.includes_other_hosts
            self._dead_letter_count = total_depth(depths[dead_letter_queue])
        outbox_depth = depths[outbox]
        is_outbox_drained = outbox_depth is not None and not outbox_depth.ready
        await self._record_consumed(script_queues, lag_s, is_outbox_drained=is_outbox_drained)
        is_outbox_empty = outbox_depth is not None and not total_depth(outbox_depth)
        self._outbox_empty_since = (self._outbox_empty_since or now) if is_outbox_empty else None
        if self._outbox_empty_since is not None:
            # A message that is being delivered is in no queue's count.
            cutoff = now - settings.deliver.delivery_attempt_timeout - SETTLE_S
            if self._outbox_empty_since < cutoff:
                await self._record(
                    MESSAGE_MISSING, await self._query(_LIST_IN_OUTBOX_SQL, cutoff - lag_s, BATCH_SIZE), {}
                )

    async def _find_drained_queues(self, now: float) -> None:
        """Update ``_drained``. It takes two samples, because one can miss a message that is being requeued."""
        settings, broker = self._state.settings, self._state.queues.broker
        earlier_depths = await inspect_script_queues(settings, broker)
        await asyncio.sleep(_SAMPLE_INTERVAL_S)
        for name, later in (await inspect_script_queues(settings, broker)).items():
            earlier = earlier_depths[name]
            if earlier is None or later is None or earlier.ready or later.ready:
                continue
            if earlier.unacked_ids is not None and later.unacked_ids is not None:
                self._drained[name] = _Drained(now, earlier.unacked_ids | later.unacked_ids)
            elif earlier.unacked is None and later.unacked is None:
                self._drained[name] = _Drained(now, None)

    async def _record_consumed(self, queues: Sequence[str], lag_s: float, *, is_outbox_drained: bool) -> None:
        """Record the messages that scripts have acknowledged, and give up on those of which mtaq cannot tell."""
        settings = self._state.settings
        for queue in queues:
            names = get_script_queue_names(settings).intersection(queue.split())
            if not names or not names <= self._drained.keys():
                continue
            if settings.queues.rabbitmq_inbox in names and not is_outbox_drained:
                continue  # mail that a script passed on gets its first event only when it leaves the outbox
            periods = [self._drained[name] for name in names]
            is_known = all(period.unacked_ids is not None for period in periods)
            wait_s = SETTLE_S if is_known else IN_FLIGHT_PERIOD.total_seconds()
            cutoff = min(period.at for period in periods) - wait_s - lag_s
            rows = [
                row
                for row in await self._query(_LIST_AWAITING_SCRIPT_SQL, cutoff, queue, BATCH_SIZE)
                if not any(row["id"] in (period.unacked_ids or ()) for period in periods)
            ]
            if is_known and self._dead_letter_count <= MAX_DEAD_LETTERS:  # otherwise they may be unread dead letters
                await self._record(MESSAGE_CONSUMED, rows, {"queue": " ".join(sorted(names))})
            else:
                await self._record(MESSAGE_MISSING, rows, {})

    async def _record_rejected_by_script(self) -> None:
        """Record the messages that ``mtaq.client`` dead-lettered because the consumer script failed on them."""
        dead_letter_queue, records = self._state.settings.queues.rabbitmq_dead, []

        def collect(scanned_message: ScannedMessage) -> None:
            if DEAD_QUEUE_HEADER.is_in(scanned_message.headers) and scanned_message.type != RESULT_TYPE:
                reason = DEAD_REASON_HEADER.read(scanned_message.headers)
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
