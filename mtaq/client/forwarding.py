"""The window of forwarded messages that are waiting for their publisher confirms.

The original is acknowledged only after every copy is confirmed, so a crash can duplicate a message but never lose one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from mtaq.model.queue_message import QueueDelivery, QueueMessage

#: No further message is handed to the script while this much is unconfirmed.
MAX_WINDOW_MESSAGES = 1000
MAX_WINDOW_BYTES = 16 << 20


class Publication(NamedTuple):
    """An encoded message and its destination."""

    queue: str
    queue_message: QueueMessage
    delay_s: float = 0.0


class ForwardWindow:
    """Publishes one consumer's forwarded messages in the background, limiting how many are unconfirmed.

    Args:
        publish: Publishes a message and waits for its confirm.
        on_failure: Settles the original after a failed publish; must not raise.
    """

    def __init__(
        self,
        publish: Callable[[Publication], Awaitable[None]],
        on_failure: Callable[[QueueDelivery, Exception], Awaitable[None]],
    ) -> None:
        self._publish = publish
        self._on_failure = on_failure
        self._sizes_by_task: dict[asyncio.Task[None], int] = {}
        self._size_bytes = 0
        self._room_available = asyncio.Event()

    @property
    def is_empty(self) -> bool:
        """Whether every forward has been confirmed or has failed."""
        return not self._sizes_by_task

    @property
    def is_full(self) -> bool:
        """Whether the script must wait before it takes another message."""
        return len(self._sizes_by_task) >= MAX_WINDOW_MESSAGES or self._size_bytes >= MAX_WINDOW_BYTES

    def submit(self, original: QueueDelivery, publications: Sequence[Publication]) -> None:
        """Start publishing the forwarded copies, and acknowledge the original message once all are confirmed."""
        task = asyncio.get_running_loop().create_task(self._forward(original, publications))
        size_bytes = len(original.body)
        for publication in publications:
            size_bytes += len(publication.queue_message.body)
        self._sizes_by_task[task] = size_bytes
        self._size_bytes += size_bytes
        task.add_done_callback(self._on_task_done)

    async def wait_for_room(self) -> None:
        """Wait until the window is not full."""
        while self.is_full:
            self._room_available.clear()
            await self._room_available.wait()

    async def drain(self) -> None:
        """Wait until every forward is confirmed or has failed. Each publish has its own timeout."""
        while self._sizes_by_task:
            await asyncio.wait(list(self._sizes_by_task))

    async def _forward(self, original: QueueDelivery, publications: Sequence[Publication]) -> None:
        try:
            for publication in publications:
                await self._publish(publication)
        except Exception as error:  # top-level handler of this task
            await self._on_failure(original, error)
        else:
            original.ack()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._size_bytes -= self._sizes_by_task.pop(task)
        self._room_available.set()
