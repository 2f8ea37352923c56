"""The ``Broker`` implementation for the embedded queue.

It gives the processes of one host the same guarantees as RabbitMQ for durable publishing, prefetch, acks, redelivery,
priorities and delays, even if a process is killed. It has no delivery limit (``dead_letter_to`` is ignored) or
broadcasts, and does not support network file systems.

One thread does all file access (``store``). Open the broker after forking.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import cast

import orjson

from mtaq.broker.embedded.clock import QueueClock
from mtaq.broker.embedded.operations import (
    BodyPage,
    CountMessages,
    Declare,
    ListQueues,
    OperationResult,
    Publish,
    PurgeMessages,
    QueueOperation,
    QueueRow,
    ReadBodies,
    ReleaseAll,
    Settle,
    StartConsuming,
    StopConsuming,
    Subscription,
)
from mtaq.broker.embedded.properties import encode_properties
from mtaq.broker.embedded.revise import revise
from mtaq.broker.embedded.scan import PAGE_SIZE, scan, trim
from mtaq.broker.embedded.store import FetchedMessages, QueueStore
from mtaq.broker.port import NO_HEADERS, Reviser, ScanSelector
from mtaq.limits.counters import uptime_s
from mtaq.model.errors import TooLarge, UnconfirmedPublish
from mtaq.model.queue_message import (
    URGENT_PRIORITY,
    BrokerState,
    QueueDelivery,
    QueueDepth,
    QueueMessage,
    QueueSpec,
    ScanCounts,
    ScannedMessage,
)
from mtaq.storage.sqlite.group_commit import GroupCommit, OnState

#: Timeout for operations that do not take one.
_TIMEOUT_S = 30.0
_MAX_PRIORITY = 255


class EmbeddedBroker:
    """One process's connection to an embedded queue directory."""

    def __init__(
        self,
        path: Path,
        *,
        max_size_bytes: int,
        max_priority: int | None = None,
        declare: bool = True,
        on_state: OnState | None = None,
        uptime: Callable[[], float] = uptime_s,
    ) -> None:
        """Create the broker; no I/O happens until ``start``.

        Args:
            path: The queue directory, created with mode 0700 if missing.
            max_size_bytes: The body size limit.
            max_priority: The priority cap, raised to ``URGENT_PRIORITY`` if it is lower; ``None`` means 255.
            declare: Whether ``declare`` creates queues or only checks that they exist.
            on_state: Called with the new state and the reason.
            uptime: Monotonic clock for delays, in seconds.
        """
        self._path = path
        self._max_size_bytes = max_size_bytes
        self._max_priority = (
            _MAX_PRIORITY if max_priority is None else min(max(max_priority, URGENT_PRIORITY), _MAX_PRIORITY)
        )
        self._creates_queues = declare
        store = QueueStore(path, QueueClock(uptime), self._on_fetched)
        self._committer: GroupCommit[QueueOperation, OperationResult] = GroupCommit(
            store, name=f"embedded queue {path}", on_state=on_state
        )

    @property
    def state(self) -> BrokerState:
        """UP while the broker is open and the disk is writable, otherwise DOWN."""
        return self._committer.state

    @property
    def last_confirm_at(self) -> float:
        """The time of the last publisher confirm: always infinity, since ``state`` already shows write failures."""
        return math.inf

    @property
    def node(self) -> str:
        """The queue directory, written as a ``rabbitmq-address`` value."""
        return f"embedded://{self._path}"

    @property
    def failure_reason(self) -> str:
        """A description of the current failure, or an empty string."""
        return "" if self.state is BrokerState.UP else "cannot write to the queue directory; retrying"

    async def start(self) -> None:
        """Open the queues. Later disk failures are retried automatically.

        Raises:
            BrokerUnavailable: The directory is not writable.
            ConfigError: The queue was written by a newer version.
        """
        self._loop = asyncio.get_running_loop()
        await self._committer.start()

    async def declare(self, queues: Sequence[QueueSpec]) -> bool:
        """Create missing queues and enable delays where requested; return whether a queue was created.

        Raises:
            TopologyMismatch: A queue is missing and declaring is disabled.
            BrokerUnavailable: The write failed or timed out.
        """
        return bool(await self._committer.execute(Declare(tuple(queues), self._creates_queues), timeout_s=_TIMEOUT_S))

    async def publish(self, queue: str, message: QueueMessage, *, timeout_s: float, delay_s: float = 0.0) -> None:
        """Store a message in *queue*, returning once it is synced to disk.

        Raises:
            BrokerUnavailable: The write failed or timed out; the message may still have been stored.
            UnconfirmedPublish: The queue is missing or does not support delays, or the message is too large.
        """
        size_bytes = len(message.body)
        if size_bytes > self._max_size_bytes:
            raise TooLarge(f"message of {size_bytes} bytes exceeds the queue's limit of {self._max_size_bytes}")
        priority = min(max(message.priority, 0), self._max_priority)
        publish = Publish(queue, priority, delay_s, encode_properties(message), message.body)
        await self._committer.execute(publish, timeout_s=timeout_s, size_bytes=size_bytes)

    def consume(
        self,
        queue: str,
        *,
        prefetch: int,
        on_message: Callable[[QueueDelivery], None],
        on_late: Callable[[QueueDelivery], None] | None = None,
    ) -> EmbeddedConsumer:
        """Call *on_message* for each message, with at most *prefetch* unacknowledged.

        If the queue does not exist yet, consumption starts once it is declared.
        """
        consumer = EmbeddedConsumer(self._committer, queue, prefetch, on_message, on_late)
        self._committer.post(StartConsuming(consumer.subscription))
        return consumer

    async def scan(
        self,
        queue: str,
        select: ScanSelector,
        *,
        destination: str | None = None,
        delayed: bool = False,
        limit: int | None = None,
        max_held: float = math.inf,
        republish_headers: Mapping[str, bool] = NO_HEADERS,
    ) -> ScanCounts:
        """See ``Broker.scan``. Moves are atomic, so they never create duplicates."""
        return await scan(
            self._committer, queue, select, destination=destination or queue, delayed=delayed, limit=limit
        )

    async def trim(self, queue: str, keep: int, is_expendable: Callable[[ScannedMessage], bool]) -> ScanCounts:
        """See ``Broker.trim``."""
        return await trim(self._committer, queue, keep, is_expendable)

    async def purge(self, queue: str) -> int:
        """See ``Broker.purge``. It works in pages, and stops at the initial count even if more messages arrive."""
        if (depth := (await self.depths([queue]))[queue]) is None:
            raise UnconfirmedPublish(f"queue {queue} does not exist")
        total_count, deleted_count = depth.ready + sum(depth.delayed.values()), 0
        while deleted_count < total_count:
            request = PurgeMessages(queue, PAGE_SIZE)
            if not (count := cast(int, await self._committer.execute(request, timeout_s=_TIMEOUT_S))):
                break
            deleted_count += count
        return deleted_count

    async def revise(self, queue: str, revise_batch: Reviser) -> int | None:
        """See ``Broker.revise``."""
        return await revise(self._committer, queue, revise_batch)

    async def read_all(self, visit: Callable[[bytes], None]) -> None:
        """Call *visit* with the body of every message in every queue, including delayed and unacknowledged ones.

        A message that is republished during the read is not missed, because its copy is published before the ack, with
        a higher id.
        """
        after_id: int | None = 0
        while after_id is not None:
            page = await self._committer.execute(ReadBodies(after_id, PAGE_SIZE), timeout_s=_TIMEOUT_S)
            assert isinstance(page, BodyPage)
            for body in page.bodies:
                visit(body)
            after_id = page.next_after

    async def depths(self, queues: Sequence[str]) -> Mapping[str, QueueDepth | None]:
        """Return the depth of each queue, or ``None`` for missing queues."""
        depths: dict[str, QueueDepth | None] = {}
        for queue in queues:
            depth = await self._committer.execute(CountMessages(queue), timeout_s=_TIMEOUT_S)
            depths[queue] = depth if isinstance(depth, QueueDepth) else None
        return depths

    async def register_queues(self, queues: Collection[str]) -> None:
        """Do nothing, since the embedded queue can list its queues."""

    async def list_queues(self, *, allow_cached: bool = False) -> Sequence[str]:
        """Return the names of all queues."""
        return cast(list[str], await self._committer.execute(ListQueues(), timeout_s=_TIMEOUT_S))

    async def inspect(self, queue: str) -> QueueDepth | None:
        """See ``Broker.inspect``."""
        depth = await self._committer.execute(CountMessages(queue, include_unacked=True), timeout_s=_TIMEOUT_S)
        return depth if isinstance(depth, QueueDepth) else None

    async def find_held_content(self, queue: str) -> set[str] | None:
        """Return ``None``; ``read_all`` includes the unacknowledged messages."""
        return None

    def describe_consumer_failure(self, queue: str) -> str:
        """Return an empty string, since consumers fail only together with the embedded queue."""
        return ""

    async def members(self, queues: Sequence[str]) -> Mapping[str, frozenset[str]]:
        """Return an empty result, since the embedded queue has no cluster nodes."""
        return {}

    async def broadcast(self, exchange: str, body: bytes, *, timeout_s: float) -> None:
        """Do nothing; processes on one host detect changes by polling."""

    def subscribe(self, exchange: str, on_broadcast: Callable[[bytes], None]) -> NullSubscription:
        """Return a subscription that never receives anything."""
        return NullSubscription()

    def _on_fetched(self, fetched_messages: FetchedMessages) -> None:
        """Pass fetched messages from the store thread to the event loop."""
        with contextlib.suppress(RuntimeError):  # loop closed; the messages are requeued when the process exits
            self._loop.call_soon_threadsafe(_dispatch_fetched, fetched_messages)

    async def close(self) -> None:
        """Flush pending acks, requeue unacknowledged messages, and close the queue."""
        self._committer.post(ReleaseAll())
        await self._committer.close()


class EmbeddedConsumer:
    """An active consumer of one embedded queue."""

    def __init__(
        self,
        committer: GroupCommit[QueueOperation, OperationResult],
        queue: str,
        prefetch: int,
        on_message: Callable[[QueueDelivery], None],
        on_late: Callable[[QueueDelivery], None] | None,
    ) -> None:
        self.subscription = Subscription(queue, prefetch, self._deliver)
        self._committer = committer
        self._on_message = on_message
        self._on_late = on_late
        self._stopped = False

    def _deliver(self, rows: Sequence[QueueRow]) -> None:
        loop = asyncio.get_running_loop()
        for row in rows:
            loop.call_soon(self._deliver_one, row)  # separate callbacks isolate failures

    def _deliver_one(self, row: QueueRow) -> None:
        callback = self._on_late if self._stopped else self._on_message
        if callback is None:
            self._committer.post(Settle(row.id, requeue=True))
        else:
            callback(EmbeddedMessage(self._committer, self.subscription.queue, row))

    async def stop(self) -> None:
        """Stop consuming. Delivered messages can be acknowledged until the broker is closed."""
        if not self._stopped:
            self._stopped = True
            self._committer.post(StopConsuming(self.subscription))


class NullSubscription:
    """A broadcast subscription that never receives anything."""

    async def stop(self) -> None:
        """Do nothing."""


class EmbeddedMessage:
    """A ``QueueDelivery`` from the embedded queue. It never goes stale, because there is no connection to lose."""

    __slots__ = (
        "_committer",
        "_id",
        "_is_settled",
        "body",
        "correlation_id",
        "headers",
        "interruptions",
        "is_stale",
        "priority",
        "publish_id",
        "queue",
        "redelivered",
        "type",
    )  # fmt: skip

    def __init__(self, committer: GroupCommit[QueueOperation, OperationResult], queue: str, row: QueueRow) -> None:
        self._committer = committer
        self._id = row.id
        self._is_settled = False
        self.is_stale = False
        self.queue = queue
        self.body = row.body
        self.redelivered = bool(row.redelivered)
        self.interruptions: int | None = row.redelivered and row.redelivered - 1
        self.priority = row.priority
        self.publish_id: str
        self.correlation_id: str
        self.type: str
        self.headers: Mapping[str, str | int | bool]
        self.publish_id, self.correlation_id, self.type, self.headers, *_ = orjson.loads(row.properties)

    def ack(self) -> None:
        """Acknowledge the message. It is deleted in the next write batch."""
        if not self._is_settled:
            self._is_settled = True
            self._committer.post(Settle(self._id, requeue=False))

    def requeue(self) -> None:
        """Return the message to its original position, marked as redelivered."""
        if not self._is_settled:
            self._is_settled = True
            self._committer.post(Settle(self._id, requeue=True))


def _dispatch_fetched(fetched_messages: FetchedMessages) -> None:
    for subscription, rows in fetched_messages:
        subscription.deliver(rows)
