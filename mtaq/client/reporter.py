"""Answer the relay's queries about the messages that a script holds; see ``mtaq.broker.consumer_status``.

The reporter has its own thread and RabbitMQ connection, so it also answers while the script blocks its event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import threading
import time
from dataclasses import replace
from typing import Protocol

from mtaq.broker import Broker, BrokerOptions, open_broker
from mtaq.broker.consumer_status import STORED_QUERY_PREFIX, ConsumerStatus, decode_query, status_exchange
from mtaq.client.unacked import UnackedMessages
from mtaq.model.errors import BrokerError
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.storage.content.lifetime import find_referenced_names

_RETRY_DELAY_S = 30.0
_TIMEOUT_S = 5.0
#: The script's event loop counts as blocked if it takes longer to run a callback.
_BLOCKED_AFTER_S = 0.3

_log = logging.getLogger("mtaq.client")


class ReportedConsumer(Protocol):
    """What the reporter needs to know about a consumer."""

    @property
    def unacked(self) -> UnackedMessages:
        """The messages that it holds."""

    @property
    def is_consuming(self) -> bool:
        """Whether the broker counts it as a consumer."""


class StatusReporter:
    """Reports on the consumers of one connection. Create it in their event loop."""

    def __init__(self, options: BrokerOptions) -> None:
        self._options = replace(options, declare=True, name=f"{options.name} status")
        self._script_loop = asyncio.get_running_loop()
        self._consumptions: dict[str, list[ReportedConsumer]] = {}
        self._is_closed = False
        self._thread_loop: asyncio.AbstractEventLoop | None = None
        self._changed = asyncio.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), name=self._options.name, daemon=True)

    def add(self, queue: str, consumption: ReportedConsumer) -> None:
        """Start reporting on a consumer of *queue*."""
        self._consumptions.setdefault(queue, []).append(consumption)
        if self._thread.ident is None:
            self._thread.start()
        self._wake_thread()

    async def close(self) -> None:
        """Disconnect."""
        self._is_closed = True
        self._wake_thread()
        if self._thread.is_alive():
            await asyncio.to_thread(self._thread.join, _TIMEOUT_S)

    def _wake_thread(self) -> None:
        if self._thread_loop is not None:  # otherwise it has yet to look for changes
            with contextlib.suppress(RuntimeError):  # it has already stopped
                self._thread_loop.call_soon_threadsafe(self._changed.set)

    async def _run(self) -> None:
        self._thread_loop = asyncio.get_running_loop()
        broker, queues = open_broker(self._options), set[str]()
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(broker.close)
            tasks = await stack.enter_async_context(BackgroundTasks())
            while not self._is_closed:
                for queue in self._consumptions.copy().keys() - queues:
                    queues.add(queue)
                    tasks.start(self._listen(broker, queue, tasks))
                await self._changed.wait()
                self._changed.clear()

    async def _listen(self, broker: Broker, queue: str, tasks: BackgroundTasks) -> None:
        """Subscribe to the queries about *queue*, as soon as the broker user is allowed to answer them."""
        has_warned = False
        while True:
            try:
                await broker.start()
                await broker.broadcast(status_exchange(queue), b"", timeout_s=_TIMEOUT_S)
                break
            except BrokerError as error:
                if not has_warned:
                    _log.warning("cannot tell the relay which messages of %s this script holds: %s", queue, error)
                    has_warned = True
                await asyncio.sleep(_RETRY_DELAY_S)
        broker.subscribe(status_exchange(queue), functools.partial(self._on_broadcast, broker, queue, tasks))

    def _on_broadcast(self, broker: Broker, queue: str, tasks: BackgroundTasks, body: bytes) -> None:
        if (query := decode_query(body)) is not None:
            tasks.start(self._reply(broker, queue, query))

    async def _reply(self, broker: Broker, queue: str, query: str) -> None:
        has_run = threading.Event()
        self._script_loop.call_soon_threadsafe(has_run.set)
        is_responsive = await asyncio.to_thread(has_run.wait, _BLOCKED_AFTER_S)
        consumptions = self._consumptions[queue].copy()
        deliveries = [delivery for consumption in consumptions for delivery in consumption.unacked.snapshot()]
        deliveries.sort(key=lambda delivery: delivery.received_at)
        status = ConsumerStatus(
            query=query,
            consumers=sum(consumption.is_consuming for consumption in consumptions),
            ids=[delivery.correlation_id for delivery in deliveries],
            oldest_age_s=time.monotonic() - deliveries[0].received_at if deliveries else 0.0,
            is_complete=is_responsive,
        )
        if query.startswith(STORED_QUERY_PREFIX):
            names = {name for delivery in deliveries for name in find_referenced_names(delivery.body)}
            status = status._replace(stored_names=sorted(names))
        with contextlib.suppress(BrokerError):  # the relay asks again
            await broker.broadcast(status_exchange(queue), status.encode(), timeout_s=_TIMEOUT_S)
