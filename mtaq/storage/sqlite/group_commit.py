"""Group commit: a thread that batches many small writes into one synced transaction.

There is no batching delay. The next batch accumulates while the current one syncs, so fifty writes cost one sync, like
a single write. A ``BatchStore`` defines the operations.

Operations are either awaited (``execute``) or fire-and-forget (``post``). If a batch fails, awaited operations raise
``DiskError`` and posted ones are retained. The store is then reopened every half second until it works.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

from mtaq.model.errors import BrokerUnavailable, ConfigError
from mtaq.model.queue_message import BrokerState
from mtaq.net.alarm import DeadlineTimer

Op = TypeVar("Op")
Result = TypeVar("Result")
_OpIn = TypeVar("_OpIn", contravariant=True)
_ResultOut = TypeVar("_ResultOut", covariant=True)

_RETRY_INTERVAL_S = 0.5
_CLOSE_TIMEOUT_S = 15.0

#: Called in the event loop with each new state and its reason, which is empty for UP.
OnState = Callable[[BrokerState, str], None]


class DiskError(BrokerUnavailable):
    """A local database cannot be read or written. A retry may succeed.

    The base class is what scripts catch when the database is the embedded queue.
    """


class BatchStore(Protocol[_OpIn, _ResultOut]):
    """A storage backend. All methods run in the commit thread; any exception is followed by ``close``."""

    @property
    def idle_timeout_s(self) -> float:
        """How long to wait for an operation before calling ``idle``."""

    def open(self) -> None:
        """Open the store and verify that it is writable."""

    def execute_batch(self, operations: Sequence[_OpIn]) -> Sequence[_ResultOut | Exception]:
        """Run *operations* in one synced transaction; return a result or exception for each."""

    def idle(self) -> None:
        """Do housekeeping after ``idle_timeout_s`` without operations."""

    def close(self) -> None:
        """Close the file after a failure; ``open`` will be called again."""

    def shutdown(self) -> None:
        """Close the store permanently."""


class _QueuedOperation(NamedTuple, Generic[Op, Result]):
    op: Op
    future: asyncio.Future[Result] | None  # None for posted operations
    size_bytes: int


class GroupCommit(Generic[Op, Result]):
    """The commit thread of one store, used from one event loop.

    Attributes:
        state: UP while running and writable, otherwise DOWN. Read-only.
    """

    def __init__(
        self,
        store: BatchStore[Op, Result],
        *,
        name: str,
        on_state: OnState | None = None,
        max_operations: int = 1000,
        max_bytes: int = 16 << 20,
    ) -> None:
        """Create the committer; nothing runs until ``start``.

        Args:
            store: The storage backend.
            name: Used for the thread and in error messages.
            on_state: Called on each state change.
            max_operations: Maximum operations per transaction.
            max_bytes: A transaction takes no more operations once it reaches this size.
        """
        self._store = store
        self._name = name
        self._on_state = on_state
        self._max_operations = max_operations
        self._max_bytes = max_bytes
        self._pending: queue.SimpleQueue[_QueuedOperation[Op, Result] | None] = queue.SimpleQueue()
        self._posted_operations: list[Op] = []
        self._deadlines: dict[asyncio.Future[Result], tuple[float, float]] = {}  # (deadline, timeout_s)
        self._timer = DeadlineTimer(self._expire_overdue)
        self.state = BrokerState.DOWN
        self._retry_at = 0.0
        self._is_accepting = False
        self._stopping = False

    async def start(self) -> None:
        """Start the thread and open the store.

        Raises:
            ConfigError: Propagated from the store.
            DiskError: The store cannot be opened.
        """
        self._loop = asyncio.get_running_loop()
        self._open_future: asyncio.Future[None] = self._loop.create_future()
        self._stop_future: asyncio.Future[None] = self._loop.create_future()
        threading.Thread(target=self._run, name=self._name, daemon=True).start()
        await self._open_future
        self._is_accepting = True

    def submit(self, op: Op, *, size_bytes: int = 0) -> asyncio.Future[Result]:
        """Queue *op* and return a future that completes once it is durable.

        Cancelling the future withdraws the operation if it has not started.

        Raises:
            DiskError: The store is not open. Write failures are raised by the future.
        """
        if not self._is_accepting:
            raise DiskError(f"{self._name} is not open")
        future: asyncio.Future[Result] = self._loop.create_future()
        self._pending.put(_QueuedOperation(op, future, size_bytes))
        return future

    async def execute(self, op: Op, *, timeout_s: float, size_bytes: int = 0) -> Result:
        """Submit *op* and wait up to *timeout_s* for its result.

        Raises:
            DiskError: The write failed or timed out; after a timeout it may still be applied.
        """
        future = self.submit(op, size_bytes=size_bytes)
        deadline = self._loop.time() + timeout_s
        self._deadlines[future] = deadline, timeout_s
        self._timer.set(deadline)
        try:
            return await future
        finally:
            del self._deadlines[future]

    def _expire_overdue(self, now: float) -> None:
        for future, (deadline, timeout_s) in self._deadlines.items():
            if deadline > now:
                self._timer.set(deadline)
            elif not future.done():
                future.set_exception(DiskError(f"{self._name}: the write did not complete within {timeout_s:g} s"))

    def post(self, op: Op) -> None:
        """Queue *op* without waiting. It is applied in order and retried until the process exits."""
        self._pending.put(_QueuedOperation(op, None, 0))

    async def close(self) -> None:
        """Flush queued operations and close the store, waiting at most 15 s."""
        if not self._is_accepting:
            return
        self._is_accepting = False
        self._pending.put(None)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                await self._stop_future
            self._timer.cancel()

    # The commit thread.

    def _run(self) -> None:
        try:
            self._store.open()
        except Exception as error:
            self._store.shutdown()
            self._call_soon(_resolve_futures, [(self._open_future, self._wrap_error(error))])
            return
        self.state = BrokerState.UP
        self._call_soon(_resolve_futures, [(self._open_future, None)])
        while not self._stopping:
            self._process_batch(self._collect_batch())
        self._store.shutdown()
        self.state = BrokerState.DOWN
        self._call_soon(_resolve_futures, [(self._stop_future, None)])

    def _collect_batch(self) -> list[_QueuedOperation[Op, Result]]:
        """Wait for an operation, then drain the queue up to the batch limits."""
        batch: list[_QueuedOperation[Op, Result]] = []
        size_bytes = 0
        timeout_s = self._store.idle_timeout_s if self.state is BrokerState.UP else _RETRY_INTERVAL_S
        with contextlib.suppress(queue.Empty):
            item = self._pending.get(timeout=timeout_s) if timeout_s else self._pending.get_nowait()
            while item is not None:
                batch.append(item)
                size_bytes += item.size_bytes
                if len(batch) >= self._max_operations or size_bytes >= self._max_bytes:
                    return batch
                item = self._pending.get_nowait()
            self._stopping = True
        return batch

    def _process_batch(self, batch: list[_QueuedOperation[Op, Result]]) -> None:
        awaited_items = [item for item in batch if item.future is not None and not item.future.done()]
        self._posted_operations += [item.op for item in batch if item.future is None]
        try:
            results = self._write([*self._posted_operations, *(item.op for item in awaited_items)])
        # Top-level handler: treat the whole batch as failed and keep the thread alive.
        except Exception as error:
            self._call_soon(_resolve_futures, [(item.future, self._wrap_error(error)) for item in awaited_items])
            return
        awaited_results = results[len(self._posted_operations) :]
        self._posted_operations = []
        if awaited_items:
            self._call_soon(
                _resolve_futures,
                [(item.future, result) for item, result in zip(awaited_items, awaited_results, strict=True)],
            )

    def _write(self, operations: Sequence[Op]) -> Sequence[Result | Exception]:
        if self.state is BrokerState.DOWN and time.monotonic() < self._retry_at:
            raise DiskError("a recent write failed; waiting to retry")
        try:
            results = self._call_store(operations)
        except Exception as error:
            self._store.close()
            self._retry_at = time.monotonic() + _RETRY_INTERVAL_S
            self._change_state(BrokerState.DOWN, f"{type(error).__name__}: {error}")
            raise
        self._change_state(BrokerState.UP, "")
        return results

    def _call_store(self, operations: Sequence[Op]) -> Sequence[Result | Exception]:
        if self.state is BrokerState.DOWN:
            self._store.open()
        if operations:
            return self._store.execute_batch(operations)
        self._store.idle()
        return ()

    def _wrap_error(self, error: Exception) -> Exception:
        if isinstance(error, ConfigError):
            return error
        failure = DiskError(f"{self._name}: {error}")
        failure.__cause__ = error
        return failure

    def _change_state(self, state: BrokerState, reason: str) -> None:
        if state is not self.state:
            self.state = state
            if self._on_state is not None:
                self._call_soon(self._on_state, state, reason)

    def _call_soon(self, function: Callable[..., None], *args: object) -> None:
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(function, *args)


def _resolve_futures(outcomes: Sequence[tuple[asyncio.Future[Any], object]]) -> None:
    for future, outcome in outcomes:
        if future.done():  # cancelled or timed out
            continue
        if isinstance(outcome, Exception):
            future.set_exception(outcome)
        else:
            future.set_result(outcome)
