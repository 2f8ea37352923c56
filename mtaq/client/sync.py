"""The synchronous version of ``mtaq.client``.

The async client runs in a background thread, and each call blocks until it completes. Switching threads costs more than
processing a message, so messages are fetched in chunks and settled without waiting.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import signal
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from email.message import EmailMessage
from types import TracebackType
from typing import Any, Self, TypeVar, Unpack, cast, overload

from mtaq.client import batches as async_batches
from mtaq.client import message as async_message
from mtaq.client import queues as async_queues
from mtaq.client import results as async_results
from mtaq.client.consumption import DEFAULT_RETRY_DELAYS_S, Consumption
from mtaq.client.environment import address_from_environment
from mtaq.client.isolation import release_on_sigterm
from mtaq.client.loop_calls import LoopCaller
from mtaq.client.renamed import renamed_arguments
from mtaq.model.errors import (
    BadMessage,
    BrokerError,
    BrokerUnavailable,
    ConfigError,
    ContentLost,
    MtaqError,
    QueueFull,
    StoreError,
    StoreUnavailable,
    TooLarge,
    UnconfirmedPublish,
)
from mtaq.model.queue_message import QueueDelivery

__all__ = [
    "BadMessage",
    "BrokerError",
    "BrokerUnavailable",
    "ConfigError",
    "ContentLost",
    "DeliveryResult",
    "Message",
    "MessageBatch",
    "MtaqError",
    "QueueFull",
    "Queues",
    "StoreError",
    "StoreUnavailable",
    "TooLarge",
    "UnconfirmedPublish",
    "address_from_environment",
    "connect",
]

T = TypeVar("T")

#: Limits of a chunk of messages that is passed to the script's thread.
_MAX_CHUNK_MESSAGES = 32
_MAX_CHUNK_BYTES = 1 << 20
_SIGNAL_CHECK_INTERVAL_S = 1.0
_EXIT_TIMEOUT_S = 1.0


class _LoopThread:
    """An event loop in a thread."""

    def __init__(self) -> None:
        self._loop = _new_event_loop()
        #: Schedules a function on the loop, ahead of any later ``run``.
        self.call = LoopCaller(self._loop).call
        self._thread = threading.Thread(target=self._loop.run_forever, name="mtaq.client", daemon=True)
        self._thread.start()
        self._is_exiting = False
        atexit.register(self._stop_at_exit)

    def _stop_at_exit(self) -> None:
        """Stop the thread of a connection that was left open: uvloop can crash if it outlives the interpreter."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(_EXIT_TIMEOUT_S)
            self._is_exiting = True

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run *coroutine* on the loop and wait for the result. Interrupting the caller cancels it."""
        if self._is_exiting and threading.current_thread() is threading.main_thread():  # a later exit handler
            return self._loop.run_until_complete(coroutine)
        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        try:
            # A signal that reaches another thread does not end the wait, and its handler runs only in the main thread.
            while not future.done():
                with contextlib.suppress(TimeoutError):
                    future.exception(_SIGNAL_CHECK_INTERVAL_S)
            return future.result()
        except BaseException:
            future.cancel()
            raise

    @property
    def is_open(self) -> bool:
        """Whether the loop is still open."""
        return not self._loop.is_closed()

    def close(self) -> None:
        """Cancel any remaining tasks and stop the thread."""
        self.run(_cancel_other_tasks())
        atexit.unregister(self._stop_at_exit)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


def _new_event_loop() -> asyncio.AbstractEventLoop:
    """Return uvloop's event loop if it is installed, since that takes less CPU time per message."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    return loop


async def _cancel_other_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


class Message(async_message.Message):
    """Synchronous ``mtaq.client.Message``, for use in ``with message:``."""

    def __init__(
        self,
        loop: _LoopThread,
        consumed: QueueDelivery,
        properties: dict[str, Any],
        failed: async_message.FailureHandler,
    ) -> None:
        super().__init__(consumed, properties, failed)
        self._loop = loop

    def _call_in_loop(self, function: Callable[..., None], *args: Any) -> None:
        self._loop.call(function, *args)

    def __enter__(self) -> Self:
        self.enter_block()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        if error is None:
            try:
                self.ack()
            except Exception as encoding_error:  # it counts as an error in the block
                if not self.__exit__(type(encoding_error), encoding_error, None):
                    raise
            return False
        return self._loop.run(super().__aexit__(exc_type, error, traceback))


class MessageBatch(Sequence[Message]):
    """Synchronous ``mtaq.client.MessageBatch``, for use in ``with batch:``."""

    def __init__(self, loop: _LoopThread, batch: async_batches.MessageBatch) -> None:
        self._loop = loop
        self._batch = batch

    @overload
    def __getitem__(self, index: int) -> Message: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[Message]: ...
    def __getitem__(self, index: int | slice) -> Message | Sequence[Message]:
        return cast(Message | Sequence[Message], self._batch[index])

    def __len__(self) -> int:
        return len(self._batch)

    def __enter__(self) -> Self:
        self._batch.enter_block()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        return self._loop.run(self._batch.__aexit__(exc_type, error, traceback))


class DeliveryResult(async_results.DeliveryResult):
    """Synchronous ``mtaq.client.DeliveryResult``, for use in ``with result:``."""

    message: Message

    def __enter__(self) -> Self:
        self.message.enter_block()
        async_results.CURRENT_RESULT.set(self.message)
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        return self.message.__exit__(exc_type, error, traceback)


class Queues:
    """Synchronous ``mtaq.client.Queues``."""

    def __init__(self, loop: _LoopThread, queues: async_queues.Queues) -> None:
        self._loop = loop
        self._queues = queues
        self._stopping = False
        self._chunks: dict[Consumption, deque[async_message.Message]] = {}

    def declare(self, *queues: str, dead: str = "dead") -> None:
        """Create missing queues; see ``mtaq.client.Queues.declare``."""
        self._loop.run(self._queues.declare(*queues, dead=dead))

    @overload
    def consume(
        self, queue: str, *, batch: None = None, **options: Unpack[async_queues.ConsumeOptions]
    ) -> Iterator[Message]: ...
    @overload
    def consume(
        self, queue: str, *, batch: int, batch_wait_s: float = 1.0, **options: Unpack[async_queues.ConsumeOptions]
    ) -> Iterator[MessageBatch]: ...
    @renamed_arguments(pauses_s="retry_delays_s")
    def consume(
        self,
        queue: str,
        *,
        prefetch: int | None = None,
        tries: int = 5,
        dead: str = "dead",
        wait_s: float = 60.0,
        retry_delays_s: Sequence[float] = DEFAULT_RETRY_DELAYS_S,
        batch: int | None = None,
        batch_wait_s: float = 1.0,
        outbox: str = "outbox",
    ) -> Iterator[Any]:
        """Iterate over a queue; see ``mtaq.client.Queues.consume``."""
        options: async_queues.ConsumeOptions = {
            "prefetch": prefetch,
            "tries": tries,
            "dead": dead,
            "wait_s": wait_s,
            "retry_delays_s": retry_delays_s,
            "outbox": outbox,
        }
        factory = functools.partial(Message, self._loop)

        async def start() -> Consumption | async_batches.BatchConsumption:
            if batch is None:
                return self._queues.consume(queue, message_factory=factory, **options)
            return self._queues.consume(
                queue, batch=batch, batch_wait_s=batch_wait_s, message_factory=factory, **options
            )

        consumption = self._loop.run(start())
        try:
            if isinstance(consumption, Consumption):
                yield from self._iterate(consumption)
            else:
                while (item := self._loop.run(consumption.next())) is not None:
                    release_on_sigterm(item[0].consumed)
                    yield MessageBatch(self._loop, item)
        finally:
            if self._loop.is_open:  # otherwise closing the connection has requeued everything
                self._loop.run(consumption.aclose())

    def _iterate(self, consumption: Consumption) -> Iterator[async_message.Message]:
        chunk = self._chunks[consumption] = deque()
        try:
            while self._loop.run(_fetch_chunk(consumption, chunk)):
                release_on_sigterm(chunk[0].consumed)
                while chunk:
                    message = chunk.popleft()
                    if self._stopping or consumption.is_stopped:
                        message.requeue()
                    elif not message.consumed.is_stale:  # otherwise the broker redelivers it
                        yield message
        finally:
            self._requeue_chunk(self._chunks.pop(consumption))

    def _requeue_chunk(self, chunk: deque[async_message.Message]) -> None:
        with contextlib.suppress(IndexError):  # the chunk is empty; another thread may be taking from it
            while self._loop.is_open:
                chunk.popleft().requeue()

    def requeue_prefetched(self) -> None:
        """Return the messages that open iterators have fetched but not yielded. ``connect`` calls this on exit."""
        for chunk in self._chunks.copy().values():
            self._requeue_chunk(chunk)

    def results(
        self, queue: str = "results", **options: Unpack[async_queues.ConsumeOptions]
    ) -> Iterator[DeliveryResult]:
        """Iterate over delivery results; see ``mtaq.client.Queues.results``."""
        results = self._queues.results(queue, message_factory=functools.partial(Message, self._loop), **options)

        async def next_result() -> async_results.DeliveryResult | None:
            return await anext(results, None)

        try:
            while (result := self._loop.run(next_result())) is not None:
                release_on_sigterm(result.message.consumed)
                yield DeliveryResult.from_message(result.message)
        finally:
            if self._loop.is_open:
                self._loop.run(results.aclose())

    def publish(
        self,
        queue: str,
        message: Message | Mapping[str, Any],
        *,
        delay: float | timedelta = 0.0,
        priority: int | None = None,
    ) -> None:
        """Publish a message; see ``mtaq.client.Queues.publish``."""
        self._loop.run(self._queues.publish(queue, message, delay=delay, priority=priority))

    def send(
        self,
        mail: EmailMessage | bytes | str,
        recipients: Iterable[str] | None = None,
        *,
        envelope: str | None = None,
        outbox: str = "outbox",
        delay: float | timedelta = 0.0,
        **properties: Any,
    ) -> list[str]:
        """Queue an email for delivery; see ``mtaq.client.Queues.send``."""
        coroutine = self._queues.send(mail, recipients, envelope=envelope, outbox=outbox, delay=delay, **properties)
        return self._loop.run(coroutine)

    def stop(self) -> None:
        """Stop consuming. Safe to call from signal handlers and other threads, and does nothing once closed."""
        self._stopping = True
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call(self._queues.stop)

    def stop_on_signals(self) -> None:
        """Call ``stop`` on the first SIGINT or SIGTERM. Must be called from the main thread."""
        previous_handlers = {signum: signal.getsignal(signum) for signum in (signal.SIGINT, signal.SIGTERM)}

        def stop(_signum: int, _frame: object) -> None:
            for signum, handler in previous_handlers.items():
                signal.signal(signum, handler)
            self.stop()

        for signum in previous_handlers:
            signal.signal(signum, stop)


async def _fetch_chunk(consumption: Consumption, chunk: deque[async_message.Message]) -> bool:
    """Wait for a message, then collect it and any others that are ready; return ``False`` if consuming stopped."""
    message, size_bytes = await consumption.next(), 0
    while message is not None:
        chunk.append(message)
        size_bytes += len(message.consumed.body)
        if len(chunk) >= _MAX_CHUNK_MESSAGES or size_bytes >= _MAX_CHUNK_BYTES or not consumption.has_ready_message:
            break
        message = await consumption.next(deadline=0, fills_batch=True)
    return bool(chunk)


@contextlib.contextmanager
def connect(
    address: str, *, timeout_s: float = 30.0, verify: bool = True, storage: str | None = None
) -> Iterator[Queues]:
    """Connect to the broker in a ``with`` block; see ``mtaq.client.connect``."""
    loop = _LoopThread()
    connection = async_queues.connect(address, timeout_s=timeout_s, verify=verify, storage=storage)
    try:
        queues = Queues(loop, loop.run(connection.__aenter__()))
        try:
            yield queues
        finally:
            queues.requeue_prefetched()
            loop.run(connection.__aexit__(None, None, None))
    finally:
        loop.close()
