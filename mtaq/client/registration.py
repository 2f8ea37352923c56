"""Tell the relay which RabbitMQ queues a script uses, so that it keeps their stored content and can show their mail."""

from __future__ import annotations

import asyncio
import logging
import math
import time

from mtaq.broker import Broker
from mtaq.model.errors import BrokerError
from mtaq.runtime.tasks import BackgroundTasks

#: A queue in use is registered again this often, because its registration is dropped if it is deleted for a while.
_REFRESH_S = 300.0
_RETRY_S = 10.0
#: How long a registration may hold up the script.
_MAX_WAIT_S = 2.0

_log = logging.getLogger("mtaq.client")


class QueueRegistrar:
    """Registers queues for one connection. A failure is only logged, since the broker user may lack permission."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._due_at: dict[str, float] = {}
        self._has_warned = False
        self._tasks = BackgroundTasks()

    def is_due(self, queue: str) -> bool:
        """Return whether *queue* has not been registered recently."""
        return time.monotonic() >= self._due_at.get(queue, -math.inf)

    async def register(self, *queues: str) -> None:
        """Register *queues*, continuing in the background if that takes long."""
        now = time.monotonic()
        self._due_at = {queue: due_at for queue, due_at in self._due_at.items() if due_at > now}
        self._due_at |= dict.fromkeys(queues, now + _REFRESH_S)
        await asyncio.wait([self._tasks.start(self._register(queues))], timeout=_MAX_WAIT_S)

    async def close(self) -> None:
        """Wait for pending registrations. Each one has its own timeout."""
        await self._tasks.wait()

    async def _register(self, queues: tuple[str, ...]) -> None:
        try:
            await self._broker.register_queues(queues)
        except BrokerError as error:
            self._due_at |= dict.fromkeys(queues, time.monotonic() + (_REFRESH_S if self._has_warned else _RETRY_S))
            if not self._has_warned:
                self._has_warned = True
                _log.warning(
                    "cannot register %s with the relay: %s; with a message store, list your own queues in "
                    "storage-queues",
                    ", ".join(queues),
                    error,
                )
