"""The embedded queue's store thread.

Each transaction acknowledges, publishes, releases and fetches messages, in that order. This module also shares messages
fairly between processes and recovers the messages of dead processes. The SQL is in ``tables``; batching and error
recovery are in ``mtaq.storage.sqlite.group_commit``.

A message is delivered only after its ownership is committed, so it is always marked as redelivered after a crash.
In-memory state is updated after the commit, so a failed batch changes nothing.
"""

from __future__ import annotations

import contextlib
import math
import secrets
import sqlite3
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

from mtaq.broker.embedded import siblings, tables
from mtaq.broker.embedded.admission import DiskBudget
from mtaq.broker.embedded.clock import QueueClock
from mtaq.broker.embedded.operations import (
    CountMessages,
    Declare,
    FindNthNewest,
    ListMessages,
    ListQueues,
    MoveMessages,
    OperationBatch,
    OperationResult,
    Publish,
    PurgeMessages,
    QueueOperation,
    QueueRow,
    ReadBodies,
    ReleaseAll,
    RemoveMessages,
    Settle,
    StartConsuming,
    StopConsuming,
    Subscription,
)
from mtaq.model.errors import TopologyMismatch, UnconfirmedPublish
from mtaq.model.queue_message import MAX_URGENT_STREAK, URGENT_PRIORITY, QueueSpec
from mtaq.storage import catalogue
from mtaq.storage.sqlite.disk_space import measure_disk_space
from mtaq.storage.sqlite.file import FIRST_FREE_BYTE, SqliteFile, make_private_directory
from mtaq.storage.sqlite.file_locks import RangeLocks

#: Polling interval for other processes' commits; it resets to the minimum after each one.
_POLL_MIN_S, _POLL_MAX_S = 0.002, 0.015
#: How long to leave a message to the process that holds its siblings, which may be busy or out of prefetch capacity.
_SIBLING_WAIT_S = 0.5
#: How often to check for dead processes.
_REAP_INTERVAL_S = 0.25
_VACUUM_INTERVAL_S = 1.0
#: Vacuum interval while the disk is almost full.
_LOW_DISK_VACUUM_INTERVAL_S = 0.1
_IDLE_TIMEOUT_S = 1.0
#: Maximum bytes fetched per transaction.
_MAX_FETCH_BYTES = 16 << 20
#: Maximum bytes listed per transaction.
_MAX_LIST_BYTES = 4 << 20


FetchedMessages = list[tuple[Subscription, list[QueueRow]]]


class QueueStore:
    """The ``BatchStore`` for one process's access to the embedded queue."""

    def __init__(self, directory: Path, clock: QueueClock, on_fetched: Callable[[FetchedMessages], None]) -> None:
        """Create the store without opening it.

        Args:
            directory: The queue directory, created if missing.
            clock: The queue's clock.
            on_fetched: Called in the store thread with fetched messages.
        """
        self._directory = directory
        self._clock = clock
        self._on_fetched = on_fetched
        self._locks: RangeLocks | None = None
        self._file: SqliteFile | None = None
        self._owner_id = FIRST_FREE_BYTE + secrets.randbelow(2**62)
        self._subscriptions: list[Subscription] = []
        self._unacked: dict[int, Subscription] = {}  # by message ID
        self._queues: dict[str, tuple[int, bool]] = {}
        self._data_version = 0
        self._next_due_at: float | None = None
        self._poll_interval_s = _POLL_MAX_S
        self._next_poll_at = math.inf
        self._next_reap_at = 0.0
        self._next_vacuum_at = 0.0
        self._is_disk_low = False
        self._reserved_for_other_owner: dict[int, tuple[int, float]] = {}  # message ID and deadline, by queue ID

    # The BatchStore interface.

    @property
    def idle_timeout_s(self) -> float:
        """The polling interval, which is shorter while any consumer can accept more messages."""
        if any(subscription.needs_poll and subscription.credit for subscription in self._subscriptions):
            return 0.0
        if any(subscription.credit for subscription in self._subscriptions):
            return self._poll_interval_s
        if self._is_disk_low:
            return _LOW_DISK_VACUUM_INTERVAL_S
        return _REAP_INTERVAL_S if self._subscriptions else _IDLE_TIMEOUT_S

    def open(self) -> None:
        """Open the database, check that it is writable, and requeue orphaned messages."""
        if self._locks is None or self._file is None:
            make_private_directory(self._directory)
            self._locks = RangeLocks(self._directory / catalogue.QUEUE_LOCKS)
            self._locks.try_lock(self._owner_id)
            self._file = SqliteFile(
                self._directory / catalogue.QUEUE_DB,
                self._locks,
                schema=catalogue.QUEUE_DB.schema.script,
                format_version=catalogue.QUEUE_DB.format_version,
            )
        self._file.open()
        self._queues = {}
        self._data_version = 0
        with self._file.transaction() as connection:
            tables.add_missing_columns(connection)
            self._clock.synchronize(connection)
            tables.check_writable(connection)
            # A commit that reported failure may still have assigned us messages that were never delivered.
            tables.requeue_all_except(connection, self._unacked, self._owner_id)
            self._release_dead_owners(connection)

    def execute_batch(self, operations: Sequence[QueueOperation]) -> Sequence[OperationResult | Exception]:
        """Run *operations* in one transaction, then deliver the fetched messages."""
        assert self._file is not None, "not open"
        batch = OperationBatch.group(operations)
        results: list[OperationResult | Exception] = [None] * batch.size
        settlements = [settlement for settlement in batch.settled if settlement.id in self._unacked]
        freed_counts = Counter(id(self._unacked[settlement.id]) for settlement in settlements)
        with self._file.transaction() as connection:
            self._detect_changes(connection)
            self._settle(connection, settlements)
            for index, operation in batch.others:
                results[index] = self._execute_operation(connection, operation)
            self._publish(connection, batch.publishes, results)
            self._run_maintenance(connection)
            fetched_messages = self._fetch(connection, freed_counts)
        for settlement in settlements:
            self._unacked.pop(settlement.id).unsettled -= 1
        self._dispatch(fetched_messages)
        if self._is_disk_low:
            with contextlib.suppress(sqlite3.Error, TimeoutError):  # retried with the next batch
                self._file.checkpoint()
        return results

    def idle(self) -> None:
        """Poll for work, starting a write transaction only if there is some."""
        assert self._file is not None, "not open"
        connection = self._file.connection
        self._poll_interval_s = (
            _POLL_MIN_S if self._detect_changes(connection) else min(self._poll_interval_s * 2, _POLL_MAX_S)
        )
        now = time.monotonic()
        if (
            (now >= self._next_reap_at and self._find_dead_owners(connection))
            or (self._next_due_at is not None and self._clock.now() >= self._next_due_at)
            or any(self._can_fetch(connection, subscription) for subscription in self._subscriptions)
            or (now >= self._next_vacuum_at and self._should_vacuum(connection))
        ):
            self.execute_batch(())
        if now >= self._next_reap_at:
            self._next_reap_at = now + _REAP_INTERVAL_S
        if now >= self._next_vacuum_at:
            self._next_vacuum_at = now + (_LOW_DISK_VACUUM_INTERVAL_S if self._is_disk_low else _VACUUM_INTERVAL_S)

    def close(self) -> None:
        """Close the database without releasing the messages that consumers have not yet acknowledged."""
        if self._file is not None:
            self._file.close()

    def shutdown(self) -> None:
        """Close permanently, allowing other processes to recover our messages."""
        self.close()
        if self._locks is not None:
            self._locks.close()

    # Transaction steps.

    def _detect_changes(self, connection: sqlite3.Connection) -> bool:
        """Return whether another process has committed since the last call, and mark subscriptions for polling."""
        if time.monotonic() >= self._next_poll_at:
            self._request_poll()
        version = connection.execute("PRAGMA data_version").fetchone()[0]
        if version == self._data_version:
            return False
        self._data_version = version
        self._next_due_at = tables.next_due_at(connection)
        self._request_poll()
        return True

    def _request_poll(self, queue: str | None = None) -> None:
        if queue is None:
            self._next_poll_at = math.inf
        for subscription in self._subscriptions:
            if queue is None or subscription.queue == queue:
                subscription.needs_poll = True

    def _settle(self, connection: sqlite3.Connection, settlements: Sequence[Settle]) -> None:
        if acked_ids := [settlement.id for settlement in settlements if not settlement.requeue]:
            tables.delete_owned(connection, acked_ids, self._owner_id)
        if requeued_ids := [settlement.id for settlement in settlements if settlement.requeue]:
            tables.requeue(connection, requeued_ids, self._owner_id)
            self._request_poll()

    def _publish(
        self,
        connection: sqlite3.Connection,
        publishes: Sequence[tuple[int, Publish]],
        results: list[OperationResult | Exception],
    ) -> None:
        if not publishes:
            return
        disk = measure_disk_space(self._directory)
        budget = DiskBudget(connection, self._directory / catalogue.QUEUE_DB, disk, is_consuming=bool(self._unacked))
        accepted_publishes: list[tuple[int, Publish]] = []
        for index, publish in publishes:
            queue_info = self._find_queue(connection, publish.queue, ladder=publish.delay_s > 0)
            if queue_info is None:
                results[index] = UnconfirmedPublish(f"queue {publish.queue} does not exist; declare it first")
            elif publish.delay_s > 0 and not queue_info[1]:
                results[index] = UnconfirmedPublish(f"queue {publish.queue} has no delay queues")
            elif (error := budget.allocate(len(publish.body) + len(publish.properties))) is not None:
                results[index] = error
            else:
                accepted_publishes.append((queue_info[0], publish))
        if not accepted_publishes:
            return
        tables.insert(connection, accepted_publishes, self._clock.now())
        for name in {publish.queue for _, publish in accepted_publishes}:
            self._request_poll(name)
        if any(publish.delay_s > 0 for _, publish in accepted_publishes):
            self._next_due_at = tables.next_due_at(connection)

    def _find_queue(
        self, connection: sqlite3.Connection, queue: str, *, ladder: bool = False
    ) -> tuple[int, bool] | None:
        queue_info = self._queues.get(queue)
        if queue_info is None or (ladder and not queue_info[1]):  # another process may have declared it
            self._queues = tables.queue_ids(connection)
            queue_info = self._queues.get(queue)
        return queue_info

    def _execute_operation(
        self, connection: sqlite3.Connection, operation: QueueOperation
    ) -> OperationResult | Exception:
        match operation:
            case Declare(queues, create):
                return self._declare(connection, queues) if create else self._verify_queues(connection, queues)
            case CountMessages(queue, include_unacked):
                return (tables.inspect if include_unacked else tables.depth)(connection, queue, self._clock.now())
            case ListQueues():
                return sorted(tables.queue_ids(connection))
            case ListMessages() as request:
                return self._list_messages(connection, request)
            case FindNthNewest(queue, position):
                return tables.find_nth_newest(connection, queue, position)
            case ReadBodies(after, limit):
                return tables.read_bodies(connection, after=after, limit=limit, max_bytes=_MAX_LIST_BYTES)
            case MoveMessages() as move:
                return self._move(connection, move)
            case RemoveMessages(ids, delayed):
                return tables.remove(connection, ids, delayed=delayed)
            case PurgeMessages(queue, limit):
                return tables.purge(connection, queue, limit)
            case StartConsuming(subscription):
                self._subscriptions = [existing for existing in self._subscriptions if existing is not subscription] + [
                    subscription
                ]
            case StopConsuming(subscription):
                subscription.active = False
                self._subscriptions = [existing for existing in self._subscriptions if existing is not subscription]
            case ReleaseAll():
                self._subscriptions = []
                tables.release_owner(connection, self._owner_id)
                return None
        tables.register_consumer(connection, self._owner_id, {existing.queue for existing in self._subscriptions})
        return None

    def _declare(self, connection: sqlite3.Connection, queues: Sequence[QueueSpec]) -> bool:
        created = [spec for spec in queues if tables.declare(connection, spec)]
        self._queues = {}
        self._request_poll()
        return bool(created)

    def _verify_queues(self, connection: sqlite3.Connection, queues: Sequence[QueueSpec]) -> bool | Exception:
        for spec in queues:
            queue_info = self._find_queue(connection, spec.name, ladder=spec.ladder)
            if queue_info is None or (spec.ladder and not queue_info[1]):
                return TopologyMismatch(f"queue {spec.name!r} was not declared{' with delays' if queue_info else ''}")
        return False

    def _list_messages(self, connection: sqlite3.Connection, request: ListMessages) -> OperationResult | Exception:
        queue = self._find_queue(connection, request.queue)
        if queue is None:
            return UnconfirmedPublish(f"queue {request.queue} does not exist")
        return tables.list_unconsumed(
            connection,
            queue[0],
            self._clock.now(),
            delayed=request.delayed,
            after=request.after,
            limit=request.limit,
            max_bytes=_MAX_LIST_BYTES,
        )

    def _move(self, connection: sqlite3.Connection, move: MoveMessages) -> OperationResult | Exception:
        queue = self._find_queue(connection, move.destination)
        if queue is None:
            return UnconfirmedPublish(f"queue {move.destination} does not exist; declare it first")
        self._request_poll(move.destination)
        return tables.move(connection, move.changes, queue[0], self._clock.now(), delayed=move.delayed)

    def _run_maintenance(self, connection: sqlite3.Connection) -> None:
        """Release delayed messages that are due, requeue those held by dead processes, and vacuum the database."""
        if self._next_due_at is not None and (now := self._clock.now()) >= self._next_due_at:
            tables.release_due(connection, now)
            self._next_due_at = tables.next_due_at(connection)
            self._request_poll()
        if time.monotonic() >= self._next_reap_at:
            self._release_dead_owners(connection)
        if time.monotonic() >= self._next_vacuum_at:
            self._vacuum_if_needed(connection)

    def _vacuum_if_needed(self, connection: sqlite3.Connection) -> None:
        """Return free pages to the file system if the disk is low or the database is mostly empty."""
        if self._should_vacuum(connection):
            # Vacuuming writes the pages that it moves, so take small steps on a full disk.
            tables.vacuum(connection, max_bytes=min(8 << 20, measure_disk_space(self._directory).free_bytes // 4))
        self._next_vacuum_at = time.monotonic() + (
            _LOW_DISK_VACUUM_INTERVAL_S if self._is_disk_low else _VACUUM_INTERVAL_S
        )

    def _should_vacuum(self, connection: sqlite3.Connection) -> bool:
        size_bytes = (self._directory / catalogue.QUEUE_DB).stat().st_size
        self._is_disk_low = measure_disk_space(self._directory).is_low and size_bytes > tables.used_bytes(connection)
        return self._is_disk_low or tables.is_mostly_empty(connection)

    def _find_dead_owners(self, connection: sqlite3.Connection) -> list[int]:
        assert self._locks is not None, "not open"
        other_owners = [owner for owner in tables.list_owners(connection) if owner != self._owner_id]
        return [owner for owner in other_owners if not self._locks.is_locked(owner)]

    def _release_dead_owners(self, connection: sqlite3.Connection) -> None:
        self._next_reap_at = time.monotonic() + _REAP_INTERVAL_S
        for owner in self._find_dead_owners(connection):
            tables.release_owner(connection, owner)
            self._request_poll()

    # Fetching.

    def _can_fetch(self, connection: sqlite3.Connection, subscription: Subscription) -> bool:
        if not subscription.needs_poll or not subscription.credit:
            return False
        queue = self._find_queue(connection, subscription.queue)
        subscription.needs_poll = queue is not None and tables.count_ready(connection, queue[0], 1) > 0
        return subscription.needs_poll

    def _fetch(self, connection: sqlite3.Connection, freed_counts: Counter[int]) -> FetchedMessages:
        fetched_messages: FetchedMessages = []
        remaining_bytes = _MAX_FETCH_BYTES
        for subscription in self._subscriptions:
            credit = subscription.credit + freed_counts[id(subscription)]
            queue = self._find_queue(connection, subscription.queue) if subscription.needs_poll and credit > 0 else None
            if queue is None or remaining_bytes <= 0:
                continue
            fair_share = self._compute_fair_share(connection, subscription, queue[0], credit, is_outbox=queue[1])
            if not fair_share:
                continue
            rows, has_more = tables.fetch(
                connection,
                queue[0],
                self._owner_id,
                limit=fair_share,
                max_bytes=remaining_bytes,
                urgent_streak=subscription.urgent_streak,
            )
            all_urgent = all(row.priority >= URGENT_PRIORITY for row in rows)
            subscription.urgent_streak = (
                min(subscription.urgent_streak + len(rows), MAX_URGENT_STREAK) if all_urgent else 0
            )
            remaining_bytes -= sum(len(row.body) for row in rows)
            subscription.needs_poll = subscription.needs_poll and has_more
            if rows:
                fetched_messages.append((subscription, rows))
        return fetched_messages

    def _compute_fair_share(
        self, connection: sqlite3.Connection, subscription: Subscription, queue_id: int, credit: int, *, is_outbox: bool
    ) -> int:
        """Return how many messages this process may fetch from a short queue, leaving the rest to other consumers.

        Another poll is scheduled in case they do not fetch the rest.
        """
        consumer_count = tables.count_consumers(connection, subscription.queue)
        if consumer_count <= 1:
            return credit
        ready_count = tables.count_ready(connection, queue_id, credit * consumer_count)
        fair_share = math.ceil(ready_count / consumer_count)
        if fair_share and is_outbox and subscription.prefetch >= siblings.MAX_SIBLINGS:
            if self._should_skip_first_message(connection, queue_id):
                fair_share = 0
            elif fair_share < min(credit, ready_count):
                fair_share += siblings.count_following_siblings(connection, queue_id, fair_share, credit - fair_share)
        if fair_share < credit:
            subscription.needs_poll = False
            self._next_poll_at = min(self._next_poll_at, time.monotonic() + _POLL_MAX_S)
        return min(credit, fair_share)

    def _should_skip_first_message(self, connection: sqlite3.Connection, queue_id: int) -> bool:
        """Return whether to skip the first ready message because another process holds the rest of its submission."""
        head_id = siblings.find_head_for_other_owner(connection, queue_id, self._owner_id)
        if head_id is None:
            return False
        reserved_id, deadline = self._reserved_for_other_owner.get(queue_id, (0, 0.0))
        if reserved_id != head_id:
            deadline = time.monotonic() + _SIBLING_WAIT_S
            self._reserved_for_other_owner[queue_id] = head_id, deadline
        return time.monotonic() < deadline

    def _dispatch(self, fetched_messages: FetchedMessages) -> None:
        for subscription, rows in fetched_messages:
            subscription.unsettled += len(rows)
            for row in rows:
                self._unacked[row.id] = subscription
        if fetched_messages:
            self._on_fetched(fetched_messages)
