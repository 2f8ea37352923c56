"""Batch consumption: the messages of a batch are acknowledged together or not at all.

A failed batch is split in half repeatedly until the failing messages are isolated. Only those messages have the failure
counted against their ``tries`` and can be dead-lettered.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from types import TracebackType
from typing import Self, overload

from mtaq.client.consumption import Consumption
from mtaq.client.message import Message
from mtaq.model.errors import BrokerUnavailable

_log = logging.getLogger("mtaq.client")


class MessageBatch(Sequence[Message]):
    """A sequence of ``Message`` objects. ``async with batch:`` acknowledges all of them when the block ends.

    If the block raises, the batch is split in half repeatedly until the failing messages are isolated, so the block may
    see a message several times. Messages that the block has acknowledged or requeued itself are left alone.
    """

    def __init__(
        self, messages: Sequence[Message], failed: Callable[[Sequence[Message], Exception], Awaitable[bool]]
    ) -> None:
        self._messages = messages
        self._on_failure = failed

    @overload
    def __getitem__(self, index: int) -> Message: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[Message]: ...
    def __getitem__(self, index: int | slice) -> Message | Sequence[Message]:
        return self._messages[index]

    def __len__(self) -> int:
        return len(self._messages)

    def __iter__(self) -> Iterator[Message]:
        return iter(self._messages)

    def enter_block(self) -> None:
        """Allow ``forward`` on the messages; called at the start of the ``with`` block."""
        for message in self._messages:
            message.enter_block()

    async def __aenter__(self) -> Self:
        self.enter_block()
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        unsettled_messages = [message for message in self._messages if not message.is_settled]
        try:
            for message in unsettled_messages if error is None else ():
                message.encode_decisions()
        except Exception as encoding_error:  # it counts as an error in the block
            return await self._on_failure(unsettled_messages, encoding_error)
        if isinstance(error, Exception) and unsettled_messages:
            return await self._on_failure(unsettled_messages, error)
        for message in unsettled_messages:
            if error is None:
                message.ack()
            else:  # cancelled, interrupted: not the messages' fault
                message.requeue()
        if error is None:
            await asyncio.sleep(0)  # start publishing the forwarded messages
        return False


class BatchConsumption:
    """The async iterator of ``MessageBatch`` objects that ``Queues.consume`` returns if it is given *batch*."""

    def __init__(self, messages: Consumption, *, size: int, wait_s: float) -> None:
        """Set the maximum batch size, and how long to wait for a batch to fill after its first message."""
        self._messages = messages
        self._max_size = size
        self._wait_s = wait_s
        self._retry_batches: deque[Sequence[Message]] = deque()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> MessageBatch:
        batch = await self.next()
        if batch is None:
            raise StopAsyncIteration
        return batch

    async def next(self) -> MessageBatch | None:
        """Return the next batch; ``None`` when stopped.

        Raises:
            BrokerError: There is no such queue.
        """
        while self._retry_batches and not self._messages.is_stopped:
            half_batch = [message for message in self._retry_batches.popleft() if not message.consumed.is_stale]
            if half_batch:
                return MessageBatch(half_batch, self._handle_failure)
        messages = await self._collect()
        if not self._messages.is_stopped:
            return MessageBatch(messages, self._handle_failure)
        _requeue_all(messages)
        await self.aclose()
        self._messages.raise_forward_error()
        return None

    async def aclose(self) -> None:
        """Stop consuming and requeue prefetched messages, for example after a ``break``."""
        while self._retry_batches:
            _requeue_all(self._retry_batches.popleft())
        await self._messages.aclose()

    async def _collect(self) -> Sequence[Message]:
        first_message = await self._messages.next()
        if first_message is None or first_message.tries:  # retry a failed message alone, so that it cannot fail others
            return [first_message] if first_message else []
        messages, deadline = [first_message], asyncio.get_running_loop().time() + self._wait_s
        try:
            while len(messages) < self._max_size:
                if (message := await self._messages.next(deadline, fills_batch=True)) is None:
                    break
                if message.tries:
                    self._retry_batches.append([message])
                else:
                    messages.append(message)
        except BaseException:
            _requeue_all(messages)
            raise
        return messages

    async def _handle_failure(self, messages: Sequence[Message], error: Exception) -> bool:
        """Handle an exception that the script raised for a batch; return whether the script should continue."""
        if len(messages) == 1:
            return await self._messages.handle_failure(messages[0], error)
        if isinstance(error, BrokerUnavailable):
            _requeue_all(messages[1:])
            return await self._messages.handle_failure(messages[0], error)
        _log.warning("a batch of %d failed; retrying each half separately", len(messages), exc_info=error)
        retry_messages = [self._messages.copy_for_retry(message) for message in messages]
        middle = len(retry_messages) // 2
        self._retry_batches.extend((retry_messages[:middle], retry_messages[middle:]))
        return True


def _requeue_all(messages: Sequence[Message]) -> None:
    for message in messages:
        message.requeue()
