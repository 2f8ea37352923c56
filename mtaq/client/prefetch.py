"""The buffer of prefetched messages, which can be bounded in bytes.

Brokers limit prefetch only by count, and a hundred large messages would take gigabytes. When the buffer grows too
large, the consumer is therefore restarted with a lower count, until messages are small again.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable

from mtaq.broker import Broker
from mtaq.broker.port import Consumer
from mtaq.client.unacked import TrackedDelivery, UnackedMessages
from mtaq.model.queue_message import QueueDelivery

DEFAULT_PREFETCH = 100
MAX_BUFFERED_BYTES = 32 << 20
#: The count is restored after this long without a large message.
_RESTORE_AFTER_S = 5.0
#: How long a busy consumer lets messages accumulate.
LINGER_S = 0.05


class PrefetchBuffer:
    """Messages that the broker has delivered and the script has not yet taken.

    Args:
        prefetch: A fixed prefetch count. ``None`` starts at *max_count* and applies the byte limit.
        requeue: Returns a message that arrives after its consumer was stopped.
    """

    def __init__(
        self,
        broker: Broker,
        queue: str,
        prefetch: int | None,
        unacked: UnackedMessages,
        requeue: Callable[[TrackedDelivery], None],
        max_count: int = DEFAULT_PREFETCH,
    ) -> None:
        self._requeue = requeue
        self._unacked = unacked
        self._broker = broker
        self._queue = queue
        self._is_adaptive = prefetch is None
        self._max_count = max_count
        self._prefetch_count = max_count if prefetch is None else prefetch
        self._deliveries: asyncio.Queue[TrackedDelivery | None] = asyncio.Queue()
        self._put_back: deque[TrackedDelivery] = deque()
        self._size_bytes = 0
        self._consumer: Consumer | None = None
        self._adjustment_task: asyncio.Task[None] | None = None
        self._saw_large_message = False
        self._stopping = False
        self._stop_lock = asyncio.Lock()
        self.is_started = False
        self._wakeup = asyncio.Event()
        self._has_batch = asyncio.Event()

    @property
    def is_empty(self) -> bool:
        """Whether the buffer is empty, so that ``get`` would wait."""
        return self._deliveries.empty() and not self._put_back

    @property
    def is_consuming(self) -> bool:
        """Whether the broker has been asked to deliver messages."""
        return self._consumer is not None

    def start(self) -> None:
        """Start consuming."""
        self.is_started = True
        self._consumer = self._broker.consume(
            self._queue,
            prefetch=self._prefetch_count,
            on_message=self._receive,
            on_late=lambda delivery: self._requeue(self._unacked.track(delivery)),
        )

    async def stop(self) -> None:
        """Stop consuming. Buffered messages stay in the buffer."""
        self._stopping = True
        self._wakeup.set()
        if self._adjustment_task is not None:
            await asyncio.wait([self._adjustment_task])
        await self._stop_consumer()

    def put(self, delivery: TrackedDelivery | None, *, is_urgent: bool = False) -> None:
        """Add a message, or ``None`` to wake a waiting task. *is_urgent* ends a ``linger``."""
        self._size_bytes += 0 if delivery is None else len(delivery.body)
        self._deliveries.put_nowait(delivery)
        if delivery is None or is_urgent or self._deliveries.qsize() * 2 >= self._prefetch_count:
            self._has_batch.set()

    def put_back(self, delivery: TrackedDelivery) -> None:
        """Undo a ``get``. This wakes no task, so the caller must call ``get`` again later."""
        self._put_back.append(delivery)

    async def linger(self) -> None:
        """Wait briefly for the buffer to reach half of the prefetch count."""
        if self._deliveries.qsize() * 2 < self._prefetch_count:
            self._has_batch.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LINGER_S):
                    await self._has_batch.wait()

    async def get(self) -> TrackedDelivery | None:
        """Remove and return the oldest entry, waiting for one if necessary."""
        if self._put_back:
            return self._put_back.popleft()
        delivery = await self._deliveries.get()
        self._size_bytes -= 0 if delivery is None else len(delivery.body)
        return delivery

    def _receive(self, delivery: QueueDelivery) -> None:
        self.put(self._unacked.track(delivery))
        if not self._is_adaptive or len(delivery.body) * self._max_count <= MAX_BUFFERED_BYTES:
            return
        self._saw_large_message = True
        if self._compute_reduced_count() < self._prefetch_count:
            self._wakeup.set()
            if self._adjustment_task is None or self._adjustment_task.done():
                self._adjustment_task = asyncio.create_task(self._adapt_prefetch_count())

    def _compute_reduced_count(self) -> int:
        """Return a prefetch count that fits the byte limit.

        Restarting the consumer redelivers messages, so the count changes only if it would at least be halved.
        """
        if self._size_bytes <= MAX_BUFFERED_BYTES:
            return self._prefetch_count
        count = max(2, self._deliveries.qsize() * MAX_BUFFERED_BYTES // self._size_bytes)
        return count if count <= self._prefetch_count // 2 else self._prefetch_count

    async def _adapt_prefetch_count(self) -> None:
        """Lower the prefetch count while messages are large. Returns after restoring the original count."""
        while not self._stopping:
            self._wakeup.clear()
            if (count := self._compute_reduced_count()) < self._prefetch_count:
                await self._restart_consumer(count)
            elif self._prefetch_count == self._max_count:
                return
            elif not self._saw_large_message and self._size_bytes < MAX_BUFFERED_BYTES // 2:
                await self._restart_consumer(self._max_count)
            else:
                self._saw_large_message = False
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._wakeup.wait(), _RESTORE_AFTER_S)

    async def _stop_consumer(self) -> None:
        async with self._stop_lock:
            if self._consumer is not None:
                await self._consumer.stop()
                self._consumer = None

    async def _restart_consumer(self, count: int) -> None:
        self._prefetch_count = count
        await self._stop_consumer()
        if not self._stopping:
            self.start()
