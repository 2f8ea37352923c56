"""The synchronous version of ``mtaq.client``.

The async client runs in a background thread, and each call blocks until it completes.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import signal
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from email.message import EmailMessage
from types import TracebackType
from typing import Any, Self, TypeVar, Unpack, cast, overload

from mtaq.client import batches as async_batches
from mtaq.client import message as async_message
from mtaq.client import queues as async_queues
from mtaq.client import results as async_results
from mtaq.client.consumption import PAUSES_S, Consumption
from mtaq.client.environment import address_from_environment
from mtaq.model.parcel import Consumed

__all__ = ["DeliveryResult", "Message", "MessageBatch", "Queues", "address_from_environment", "connect"]

T = TypeVar("T")


class _Loop:
    """An event loop in a thread."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="mtaq.client", daemon=True)
        self._thread.start()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run *coroutine* on the loop and wait for the result. Interrupting the caller cancels it."""
        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

    def call(self, function: Callable[[], object]) -> None:
        """Schedule *function* on the loop."""
        self._loop.call_soon_threadsafe(function)

    @property
    def is_open(self) -> bool:
        """Whether the loop is still open."""
        return not self._loop.is_closed()

    def close(self) -> None:
        """Cancel any remaining tasks and stop the thread."""
        asyncio.run_coroutine_threadsafe(_cancel_the_rest(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


async def _cancel_the_rest() -> None:
    rest = asyncio.all_tasks() - {asyncio.current_task()}
    for task in rest:
        task.cancel()
    await asyncio.gather(*rest, return_exceptions=True)


class Message(async_message.Message):
    """Synchronous ``mtaq.client.Message``, for use in ``with message:``."""

    def __init__(
        self, loop: _Loop, consumed: Consumed, properties: dict[str, Any], failed: async_message.Failed
    ) -> None:
        super().__init__(consumed, properties, failed)
        self._loop = loop

    def ack(self) -> None:
        """Acknowledge the message, removing it from the queue."""
        self._loop.call(super().ack)

    def requeue(self) -> None:
        """Return the message to its queue for redelivery."""
        self._loop.call(super().requeue)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return self._loop.run(super().__aexit__(kind, error, trace))


class MessageBatch(Sequence[Message]):
    """Synchronous ``mtaq.client.MessageBatch``, for use in ``with batch:``."""

    def __init__(self, loop: _Loop, batch: async_batches.MessageBatch) -> None:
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
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return self._loop.run(self._batch.__aexit__(kind, error, trace))


class DeliveryResult(async_results.DeliveryResult):
    """Synchronous ``mtaq.client.DeliveryResult``, for use in ``with result:``."""

    message: Message

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return self.message.__exit__(kind, error, trace)


class Queues:
    """Synchronous ``mtaq.client.Queues``."""

    def __init__(self, loop: _Loop, queues: async_queues.Queues) -> None:
        self._loop = loop
        self._queues = queues

    @overload
    def consume(
        self, queue: str, *, batch: None = None, **options: Unpack[async_queues.ConsumeOptions]
    ) -> Iterator[Message]: ...
    @overload
    def consume(
        self, queue: str, *, batch: int, batch_wait_s: float = 1.0, **options: Unpack[async_queues.ConsumeOptions]
    ) -> Iterator[MessageBatch]: ...
    def consume(
        self,
        queue: str,
        *,
        prefetch: int = 100,
        tries: int = 5,
        dead: str = "dead",
        wait_s: float = 60.0,
        pauses_s: Sequence[float] = PAUSES_S,
        batch: int | None = None,
        batch_wait_s: float = 1.0,
    ) -> Iterator[Any]:
        """Iterate over a queue; see ``mtaq.client.Queues.consume``."""
        options: async_queues.ConsumeOptions = {
            "prefetch": prefetch,
            "tries": tries,
            "dead": dead,
            "wait_s": wait_s,
            "pauses_s": pauses_s,
        }
        make = functools.partial(Message, self._loop)

        async def start() -> Consumption | async_batches.BatchConsumption:
            if batch is None:
                return self._queues.consume(queue, make=make, **options)
            return self._queues.consume(queue, batch=batch, batch_wait_s=batch_wait_s, make=make, **options)

        consumption = self._loop.run(start())
        try:
            while (found := self._loop.run(consumption.next())) is not None:
                yield MessageBatch(self._loop, found) if isinstance(found, async_batches.MessageBatch) else found
        finally:
            if self._loop.is_open:  # otherwise closing the connection has requeued everything
                self._loop.run(consumption.aclose())

    def results(
        self, queue: str = "results", **options: Unpack[async_queues.ConsumeOptions]
    ) -> Iterator[DeliveryResult]:
        """Iterate over delivery results; see ``mtaq.client.Queues.results``."""
        results = self._queues.results(queue, make=functools.partial(Message, self._loop), **options)

        async def following() -> async_results.DeliveryResult | None:
            return await anext(results, None)

        try:
            while (result := self._loop.run(following())) is not None:
                yield DeliveryResult.of(result.message)
        finally:
            if self._loop.is_open:
                self._loop.run(results.aclose())

    def publish(
        self,
        queue: str,
        message: Message | Mapping[str, Any],
        *,
        delay: float = 0.0,
        priority: int | None = None,
    ) -> None:
        """Publish a message; see ``mtaq.client.Queues.publish``."""
        self._loop.run(self._queues.publish(queue, message, delay=delay, priority=priority))

    def send(
        self,
        mail: EmailMessage | bytes,
        recipients: Iterable[str] | None = None,
        *,
        envelope: str | None = None,
        outbox: str = "outbox",
        delay: float = 0.0,
        **properties: Any,
    ) -> list[str]:
        """Queue an email for delivery; see ``mtaq.client.Queues.send``."""
        sending = self._queues.send(mail, recipients, envelope=envelope, outbox=outbox, delay=delay, **properties)
        return self._loop.run(sending)

    def stop(self) -> None:
        """Stop consuming. Safe to call from signal handlers and other threads."""
        self._loop.call(self._queues.stop)

    def stop_on_signals(self) -> None:
        """Call ``stop`` on the first SIGINT or SIGTERM. Must be called from the main thread."""
        usual = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}

        def stop(_number: int, _frame: object) -> None:
            for number, handler in usual.items():
                signal.signal(number, handler)
            self.stop()

        for number in usual:
            signal.signal(number, stop)


@contextlib.contextmanager
def connect(
    address: str, *, timeout_s: float = 30.0, verify: bool = True, storage: str | None = None
) -> Iterator[Queues]:
    """Connect to the broker in a ``with`` block; see ``mtaq.client.connect``."""
    loop = _Loop()
    connecting = async_queues.connect(address, timeout_s=timeout_s, verify=verify, storage=storage)
    try:
        queues = loop.run(connecting.__aenter__())
        try:
            yield Queues(loop, queues)
        finally:
            loop.run(connecting.__aexit__(None, None, None))
    finally:
        loop.close()
