"""Find the messages that ``mtaq script`` has failed on. They are read from the broker, which every container shares."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import NamedTuple

from mtaq.broker.port import Broker
from mtaq.broker.retry_queues import RetryQueues, WaitingPlace, find_retry_queues
from mtaq.broker.setup import is_embedded
from mtaq.config import Settings
from mtaq.model.amqp_headers import FAILING_SINCE_HEADER, FAILURE_HEADER
from mtaq.model.errors import BrokerError
from mtaq.model.queue_message import ScannedMessage


class ScriptFailures(NamedTuple):
    """The messages of *queue* that wait for another try.

    Attributes:
        exception: The last exception of one of them; empty if the script holds them all.
        since: The Unix time of that message's first failure, if known.
    """

    queue: str
    messages: int
    exception: str = ""
    since: float | None = None


async def list_retry_queues(settings: Settings, broker: Broker, *, allow_cached: bool = False) -> list[RetryQueues]:
    """Return the retry queues of all scripts. Raises ``BrokerError`` if the registry cannot be read."""
    return find_retry_queues(await broker.list_queues(allow_cached=allow_cached), is_embedded=is_embedded(settings))


async def read_script_failures(broker: Broker, scripts: Iterable[RetryQueues]) -> list[ScriptFailures]:
    """Return the failures of each script that has any. Queues that this broker user may not read are left out."""
    found = []
    for retry_queues in scripts:
        with contextlib.suppress(BrokerError):
            found.append(await _read_failures(broker, retry_queues))
    return [failures for failures in found if failures.messages]


async def _read_failures(broker: Broker, retry_queues: RetryQueues) -> ScriptFailures:
    due_queue = retry_queues.due_queue
    depths = await broker.depths([spec.name for spec in retry_queues.list_specs()])
    counts = {
        place: sum(depth.delayed.values()) if place.delayed else depth.ready
        for place in (*retry_queues.waiting_places, WaitingPlace(due_queue, False))
        if (depth := depths[place.queue]) is not None
    }
    samples: list[ScannedMessage] = []
    for place, count in counts.items():
        if count and not samples:
            await broker.scan(place.queue, samples.append, delayed=place.delayed, limit=1)
    failures = ScriptFailures(retry_queues.queue, sum(counts.values()))
    if not samples:
        return failures
    since_ms = FAILING_SINCE_HEADER.read(samples[0].headers)
    return failures._replace(exception=FAILURE_HEADER.read(samples[0].headers), since=since_ms and since_ms / 1000)
