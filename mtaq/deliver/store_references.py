"""Find the stored content that queued messages refer to.

The embedded queue can be read completely. RabbitMQ shows only ready messages, and needs memory for each one until the
scan of its queue ends.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime

from mtaq.broker.address import RabbitMQAddress, parse_addresses
from mtaq.broker.embedded.broker import EmbeddedBroker
from mtaq.broker.port import Broker
from mtaq.broker.requeue import REPUBLISH_HEADERS, QueuedMail
from mtaq.broker.setup import (
    archive_queues,
    get_result_queue_names,
    get_script_queue_names,
    required_queues,
    select_custom_queues,
)
from mtaq.config import Settings
from mtaq.model.errors import BrokerError
from mtaq.model.queue_message import RESULT_TYPE, QueueDepth, ScannedMessage
from mtaq.model.stored_key import get_origin_store_id
from mtaq.model.times import parse_time
from mtaq.storage.content.lifetime import find_referenced_names

#: A periodic job reads no queue that is longer. The supplied ``results-limit`` keeps the dead-letter queue below it.
MAX_PERIODIC_SCAN = 120_000
#: How many of the oldest results are read, if no result is known to refer to stored content.
RESULT_SAMPLE_SIZE = 1000
#: A scan skips these delay queues, which a message leaves within this time.
_SHORT_RUNGS, _SHORT_RUNGS_S = (0, 1), 4.0
#: A delivery worker has this long to note that it has taken a message from the outbox.
_NOTE_DELAY_S = 1.0


class ReferenceSearch:
    """Removes from *unreferenced* each object name that it finds in a message.

    Its methods raise ``BrokerError`` if the search is incomplete, or a queue is longer than *max_scan*.
    """

    def __init__(
        self, broker: Broker, settings: Settings, unreferenced: set[str], *, max_scan: float = math.inf
    ) -> None:
        self._broker = broker
        self._settings = settings
        self._unreferenced = unreferenced
        self._max_scan = max_scan
        self._outbox = settings.queues.rabbitmq_outbox
        self._result_queues = _list_pure_result_queues(settings)

    async def search_queues(self, cutoff: datetime, *, is_in_results: bool) -> None:
        """Read every message that a scan can see.

        Args:
            cutoff: The time at which the newest of the objects was written.
            is_in_results: Whether a result is known to have referred to one of them.
        """
        depths = await self._fetch_depths()
        if isinstance(self._broker, EmbeddedBroker):
            await self._broker.read_all(self._visit)
            return
        for queue, depth in depths.items():
            if queue in self._result_queues and not is_in_results and await self._has_plain_results(queue):
                continue
            oldest_received_at = await self._read_queue(queue)
            if queue != self._outbox and depth.consumers and oldest_received_at and oldest_received_at < cutoff:
                # A hung consumer holds even older messages, which no scan can see.
                raise BrokerError(f"the consumer of queue {queue} has fallen behind by more than max-delivertime")

    async def search_queues_and_consumers(self) -> None:
        """Also find the messages that scripts hold. Results and delivery workers are left to the delivery notes.

        RabbitMQ has no snapshots, so a message that moves can slip through one round. There are two, and the consumers
        are asked before and after each.
        """
        depths = await self._fetch_depths()
        if isinstance(self._broker, EmbeddedBroker):
            await self._broker.read_all(self._visit)
            return
        if unknown_queues := await list_unswept_queues(self._settings, depths):
            raise BrokerError(f"queue {unknown_queues[0]} is not empty, and not listed in storage-queues")
        await self._ask_consumers(depths)
        for _ in range(2):
            depths = await self._fetch_depths()
            for queue in depths:
                if queue not in self._result_queues:
                    await self._read_queue(queue, waits_for_short_delays=True)
            await self._ask_consumers(depths)
        await asyncio.sleep(_NOTE_DELAY_S)

    def _visit(self, body: bytes) -> None:
        self._unreferenced -= find_referenced_names(body)

    async def _fetch_depths(self) -> dict[str, QueueDepth]:
        """Return the depths of all known queues. The outbox is last, because mail moves towards it."""
        settings = self._settings
        own_queues = [spec.name for spec in required_queues(settings)]
        custom_queues = select_custom_queues(settings, await self._broker.list_queues())
        queues = sorted([*own_queues, *custom_queues], key=lambda queue: queue == self._outbox)
        depths = await self._broker.depths(queues)
        for queue in (self._outbox, *settings.storage.storage_queues):
            if queue in queues and depths[queue] is None:
                raise BrokerError(f"queue {queue} does not exist; check rabbitmq-address and storage-queues")
        for queue in custom_queues:
            if depths[queue] is None:  # a deleted queue is not listed
                raise BrokerError(f"queue {queue}, which a script uses, is unavailable")
        return {queue: depth for queue in queues if (depth := depths[queue]) is not None}

    async def _fetch_depth(self, queue: str) -> QueueDepth:
        if (depth := (await self._broker.depths([queue]))[queue]) is None:
            raise BrokerError(f"queue {queue} is unavailable")
        return depth

    async def _ask_consumers(self, queues: Iterable[str]) -> None:
        mail_queues = [queue for queue in queues if queue != self._outbox and queue not in self._result_queues]
        answers = await asyncio.gather(*map(self._broker.find_held_content, mail_queues))
        for queue, held_names in zip(mail_queues, answers, strict=True):
            if held_names is None:
                raise BrokerError(f"a consumer of queue {queue} does not report which messages it holds")
            self._unreferenced -= held_names

    async def _has_plain_results(self, queue: str) -> bool:
        """Return whether the oldest messages of *queue* are all results without stored content."""
        is_plain = True

        def inspect(message: ScannedMessage) -> None:
            nonlocal is_plain
            names = find_referenced_names(message.body)
            if message.type != RESULT_TYPE or names & self._unreferenced or any(map(get_origin_store_id, names)):
                is_plain = False

        await self._broker.scan(queue, inspect, max_held=RESULT_SAMPLE_SIZE, republish_headers=REPUBLISH_HEADERS)
        return is_plain

    async def _read_queue(self, queue: str, *, waits_for_short_delays: bool = False) -> datetime | None:
        """Read the delayed and ready messages of *queue*; return the earliest time of receipt of the ready ones."""
        oldest_received_at: datetime | None = None

        def read_delayed(message: ScannedMessage) -> None:
            self._visit(message.body)

        def read_ready(message: ScannedMessage) -> None:
            nonlocal oldest_received_at
            self._visit(message.body)
            if message.type != RESULT_TYPE:  # a fresh result can be about old mail
                with suppress(ValueError):
                    received_at = parse_time(str(QueuedMail(message).properties.get("received")))
                    oldest_received_at = min(oldest_received_at or received_at, received_at)

        depth = await self._fetch_depth(queue)
        if (length := max([depth.ready, *depth.delayed.values()])) > self._max_scan:
            raise BrokerError(f"queue {queue} has {length:,} messages, too many to read automatically")
        if depth.delayed:
            await self._broker.scan(queue, read_delayed, delayed=True, republish_headers=REPUBLISH_HEADERS)
            depth = await self._fetch_depth(queue)
            if waits_for_short_delays and not depth.delayed.keys().isdisjoint(_SHORT_RUNGS):
                await asyncio.sleep(_SHORT_RUNGS_S)
        counts = await self._broker.scan(queue, read_ready, republish_headers=REPUBLISH_HEADERS)
        if not depth.consumers and counts.seen < depth.ready:
            raise BrokerError(f"queue {queue} is being read by another command")
        return oldest_received_at


def _list_pure_result_queues(settings: Settings) -> set[str]:
    """Return the result queues that are not also configured to hold mail."""
    queues = settings.queues
    mail_queues = {
        queues.rabbitmq_outbox, queues.rabbitmq_dead, queues.rabbitmq_dsn, queues.rabbitmq_refused,
        *get_script_queue_names(settings), *archive_queues(settings), *settings.storage.storage_queues,
    }  # fmt: skip
    return set(get_result_queue_names(settings)) - mail_queues


async def list_unswept_queues(settings: Settings, swept_queues: Iterable[str]) -> list[str]:
    """Return the other RabbitMQ queues that are not empty, if the management API is available."""
    from mtaq.broker.rabbitmq.management import ManagementApi
    from mtaq.broker.rabbitmq.registry import REGISTRY_QUEUE

    address = parse_addresses(",".join(settings.queues.rabbitmq_address))
    assert isinstance(address, RabbitMQAddress)
    api = ManagementApi.locate(address, settings.queues.rabbitmq_management, verify=settings.queues.rabbitmq_verify)
    try:
        return [] if api is None else await api.list_other_nonempty_queues([*swept_queues, REGISTRY_QUEUE])
    except OSError:
        return []
