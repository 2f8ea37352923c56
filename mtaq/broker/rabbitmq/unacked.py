"""Find out about a queue's unacknowledged messages, which AMQP does not count.

Scripts that use ``mtaq.client`` report theirs exactly. For other consumers the management API has a count, which is a
few seconds old.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from dataclasses import replace

from mtaq.broker.consumer_status import STORED_QUERY_PREFIX, ConsumerStatus, encode_query, status_exchange
from mtaq.broker.options import BrokerOptions
from mtaq.broker.rabbitmq.fanout import FanoutSubscription, broadcast
from mtaq.broker.rabbitmq.link import AmqpLink
from mtaq.broker.rabbitmq.management import ManagementApi
from mtaq.broker.rabbitmq.topology import Topology
from mtaq.model.errors import BrokerError
from mtaq.model.queue_message import OldestMessage, QueueDepth

#: How long the scripts have to reply, and how long that may take including the connection.
_REPLY_TIMEOUT_S, _POLL_TIMEOUT_S = 1.0, 3.0
_API_TIMEOUT_S, _API_RETRY_S = 1.5, 15.0


class UnackedInspector:
    """Implements ``Broker.inspect``.

    Queries use a *link* of their own, because a resource alarm blocks every connection that publishes.
    """

    def __init__(self, link: AmqpLink, topology: Topology, api: ManagementApi | None, options: BrokerOptions) -> None:
        self._link = link
        self._topology = topology
        self._api = api
        self._options = replace(options, declare=False)
        self._polls: dict[str, _StatusPoll] = {}
        self._next_api_request_at = 0.0

    async def inspect(self, queue: str, depth: QueueDepth) -> QueueDepth:
        """Add what is known about the unacknowledged messages of *queue* to its *depth*."""
        replies = await self._ask_scripts(queue, depth.consumers)
        # A script that blocks its event loop for too long loses its connection, and its messages, without noticing.
        ids = [id for reply in replies if reply.is_complete or depth.consumers for id in reply.ids]
        if holder := max((reply for reply in replies if reply.ids), key=lambda reply: reply.oldest_age_s, default=None):
            depth = replace(depth, oldest=OldestMessage(holder.ids[0], time.time() - holder.oldest_age_s))
        count = len(ids)
        is_complete = _count_consumers(replies) >= depth.consumers and all(reply.is_complete for reply in replies)
        if not (replies and is_complete) and (totals := await self._ask_api(queue)) is not None:
            total, unacked = totals
            # The messages of a consumer that has just gone are ready again, and must not be counted twice.
            count = max(count, unacked if depth.consumers else min(unacked, total - depth.ready))
            is_complete = not total and not ids
        elif not is_complete and not ids:
            return depth
        return replace(depth, unacked=count, unacked_ids=frozenset(ids) if is_complete and not depth.ready else None)

    async def find_held_content(self, queue: str, depth: QueueDepth) -> set[str] | None:
        """See ``Broker.find_held_content``."""
        replies = await self._ask_scripts(queue, depth.consumers, STORED_QUERY_PREFIX)
        if any(not reply.is_complete or (reply.ids and reply.stored_names is None) for reply in replies):
            return None
        if _count_consumers(replies) < depth.consumers:  # another program, which is harmless if the queue is empty
            if await self._ask_api(queue) != (0, 0):
                return None
        elif not depth.consumers and (totals := await self._ask_api(queue)) is not None:
            total, unacked = totals  # a program can hold messages without being a consumer, as after ``basic.get``
            if min(unacked, total - depth.ready) > sum(len(reply.ids) for reply in replies):
                return None
        return {name for reply in replies for name in reply.stored_names or ()}

    async def close(self) -> None:
        """Stop listening for replies."""
        polls, self._polls = self._polls, {}
        await asyncio.gather(*(poll.subscription.stop() for poll in polls.values()))
        await self._link.close()

    async def _ask_scripts(self, queue: str, consumer_count: int, query_prefix: str = "") -> list[ConsumerStatus]:
        replies: list[ConsumerStatus] = []
        exchange = status_exchange(queue)
        with contextlib.suppress(BrokerError, TimeoutError):
            async with asyncio.timeout(_POLL_TIMEOUT_S):
                if queue not in self._polls and await self._topology.has_exchange(exchange):
                    await self._link.open()
                    self._polls[queue] = self._polls.get(queue) or _StatusPoll(self._link, self._options, exchange)
                if queue in self._polls and not self._link.is_blocked:
                    await self._polls[queue].collect(replies, consumer_count, query_prefix)
        return replies

    async def _ask_api(self, queue: str) -> tuple[int, int] | None:
        """Return the numbers of all messages and of the unacknowledged ones, or ``None`` if they are unknown."""
        if self._api is None or time.monotonic() < self._next_api_request_at:
            return None
        try:
            async with asyncio.timeout(_API_TIMEOUT_S):
                queues = await self._api.list_queues([queue], totals_only=True)
        except OSError:
            self._next_api_request_at = time.monotonic() + _API_RETRY_S
            return None
        for info in queues:
            total, unacked = info.get("messages"), info.get("messages_unacknowledged")
            if info.get("name") == queue and isinstance(total, int) and isinstance(unacked, int):
                return total, unacked
        return None  # a new queue has no statistics


class _StatusPoll:
    """Queries the scripts of one queue."""

    def __init__(self, link: AmqpLink, options: BrokerOptions, exchange: str) -> None:
        self._link = link
        self._options = options
        self._exchange = exchange
        self._is_listening = asyncio.Event()
        self._replies_by_query: dict[str, asyncio.Queue[ConsumerStatus]] = {}
        self.subscription = FanoutSubscription(link, options, exchange, self._on_broadcast)

    async def collect(self, replies: list[ConsumerStatus], consumer_count: int, query_prefix: str) -> None:
        """Append to *replies* until they cover all consumers.

        Raises:
            TimeoutError: They don't, or there are no consumers: a script that is shutting down may still hold messages.
        """
        await self._is_listening.wait()
        query = query_prefix + secrets.token_hex(8)
        incoming = self._replies_by_query[query] = asyncio.Queue()
        try:
            await broadcast(self._link, self._options, self._exchange, encode_query(query), timeout_s=_REPLY_TIMEOUT_S)
            async with asyncio.timeout(_REPLY_TIMEOUT_S):
                while not 0 < consumer_count <= _count_consumers(replies):
                    replies.append(await incoming.get())
        finally:
            del self._replies_by_query[query]

    def _on_broadcast(self, body: bytes) -> None:
        self._is_listening.set()
        if (reply := ConsumerStatus.decode(body)) is not None and reply.query in self._replies_by_query:
            self._replies_by_query[reply.query].put_nowait(reply)


def _count_consumers(replies: list[ConsumerStatus]) -> int:
    return sum(reply.consumers for reply in replies)
