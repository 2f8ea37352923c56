"""Enforce ``results-limit``: delete the oldest results and undeliverable bounces from queues that nothing consumes."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from functools import partial

from mtaq.broker.port import Broker
from mtaq.broker.requeue import parse_properties
from mtaq.broker.setup import get_limited_queues
from mtaq.config import Settings
from mtaq.model.amqp_headers import DEAD_REASON_HEADER, UNDELIVERABLE_BOUNCE_PREFIX
from mtaq.model.errors import MtaqError, describe_error
from mtaq.model.queue_message import DSN_TYPE, RESULT_TYPE, QueueDepth, ScannedMessage
from mtaq.rules.blocking import run_in_thread
from mtaq.rules.trim_limits import read_trim_limits, record_trim_limit
from mtaq.telemetry.event_types import QUEUE_NOT_TRIMMED, QUEUE_TRIMMED
from mtaq.telemetry.events import EventLog

#: A queue is trimmed if two checks in a row find no consumer, so a script that restarts keeps its backlog.
CHECK_INTERVAL_S = 30.0
_DATABASE_TIMEOUT_S = 10.0


def is_result(message: ScannedMessage) -> bool:
    """Return whether *message* is a delivery or feedback result, rather than mail."""
    return message.type == RESULT_TYPE


def is_own_dead_bounce(message: ScannedMessage) -> bool:
    """Return whether a dead letter is a DSN that mtaq generated and could not deliver. Relayed DSNs are mail."""
    if message.type != DSN_TYPE or not DEAD_REASON_HEADER.read(message.headers).startswith(UNDELIVERABLE_BOUNCE_PREFIX):
        return False
    properties = parse_properties(message.body)
    has_own_shape = properties.get("envelope") == "" and properties.get("dsn") == {"notify": "NEVER"}
    return has_own_shape and "received" not in properties


class ResultsLimiter:
    """Checks the limited queues. Any number of processes and hosts can do so at once."""

    def __init__(self, get_settings: Callable[[], Settings], broker: Broker, events: EventLog) -> None:
        self._get_settings = get_settings
        self._broker = broker
        self._events = events
        self._trim_limits: dict[str, int] = {}
        self._unread_queues: set[str] = set()
        self._oversized_queues: set[str] = set()
        self._kept_counts: dict[str, int] = {}
        self._last_errors: dict[str, str] = {}

    async def run(self) -> None:
        """Repeat the check until cancelled."""
        while True:
            await asyncio.sleep(random.uniform(0.9, 1.0) * CHECK_INTERVAL_S)  # noqa: S311 - spreads out the hosts
            await self.check()

    async def check(self) -> None:
        """Check each queue once. The first check never deletes anything."""
        settings = self._get_settings()
        previously_unread, self._unread_queues = self._unread_queues, set()
        if (limit := settings.queues.results_limit) is None:
            return
        for queue in get_limited_queues(settings):
            try:
                if (depth := (await self._broker.depths([queue]))[queue]) is None:
                    continue
                if not depth.consumers:
                    self._unread_queues.add(queue)
                keep = await self._find_trim_limit(settings.database_address, queue, depth, limit)
                if keep is not None and not depth.consumers and queue in previously_unread:
                    is_dead = queue == settings.queues.rabbitmq_dead
                    await self._trim(queue, depth, keep, is_own_dead_bounce if is_dead else is_result)
                self._last_errors.pop(queue, None)
            except (MtaqError, OSError) as error:
                if self._last_errors.get(queue) != (reason := describe_error(error)):
                    self._last_errors[queue] = reason
                    self._events.write(QUEUE_NOT_TRIMMED, queue=queue, reason=reason)

    async def _find_trim_limit(self, database_address: str, queue: str, depth: QueueDepth, limit: int) -> int | None:
        """Return the limit to enforce. A new or lower one applies only once the queue has been within it."""
        if self._trim_limits.get(queue) == limit:
            return limit
        self._trim_limits = await run_in_thread(
            partial(read_trim_limits, database_address), timeout_s=_DATABASE_TIMEOUT_S
        )
        recorded_limit = self._trim_limits.get(queue)
        is_raised = recorded_limit is not None and recorded_limit < limit
        if depth.ready > limit:
            self._oversized_queues.add(queue)
        # A consumer, such as an export, can hide a whole backlog for a while.
        is_within = depth.ready <= limit and not (depth.consumers and queue in self._oversized_queues)
        if recorded_limit != limit and (is_raised or is_within):
            await run_in_thread(
                partial(record_trim_limit, database_address, queue, limit), timeout_s=_DATABASE_TIMEOUT_S
            )
            self._trim_limits[queue] = limit
        return self._trim_limits.get(queue)

    async def _trim(
        self, queue: str, depth: QueueDepth, keep: int, is_expendable: Callable[[ScannedMessage], bool]
    ) -> None:
        # Other mail collects at the head of the queue. Read it again only when enough new entries have arrived.
        kept_count = self._kept_counts[queue] = min(self._kept_counts.get(queue, 0), max(depth.ready - keep, 0))
        if depth.ready - keep <= kept_count + kept_count // 10:
            return
        counts = await self._broker.trim(queue, keep, is_expendable)
        self._kept_counts[queue] = counts.seen - counts.moved
        if counts.moved:
            self._events.write(QUEUE_TRIMMED, queue=queue, messages=counts.moved)
