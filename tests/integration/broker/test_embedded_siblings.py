"""The embedded queue gives the messages of one submission to one consumer."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path

import pytest

from mtaq.broker.embedded import EmbeddedBroker, store
from mtaq.model.queue_message import QueueMessage
from tests.integration.broker.test_embedded import Collector, open_embedded
from tests.support.waiting import MAX_WAIT_S, until


async def publish(broker: EmbeddedBroker, submission: str, numbers: Iterable[int]) -> None:
    messages = [
        QueueMessage(body=submission.encode(), type="test", correlation_id=f"{submission}.{n}") for n in numbers
    ]
    await asyncio.gather(*(broker.publish("outbox", message, timeout_s=MAX_WAIT_S) for message in messages))


async def test_embedded_queue_gives_all_recipients_of_one_submission_to_the_same_consumer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(store, "_SIBLING_WAIT_S", 3600.0)
    async with open_embedded(tmp_path) as first, open_embedded(tmp_path) as second:
        collectors = [Collector(first, "outbox"), Collector(second, "outbox")]
        for broker in (first, second):
            await broker.depths(["outbox"])  # the consumer is registered by now
        await publish(first, "a", range(1, 21))
        for number in range(21, 27):  # a process sees its own publishes first
            await publish((first, second)[number % 2], "a", [number])
        await until(lambda: sum(len(collector.messages) for collector in collectors) == 26)
        assert sorted(len(collector.messages) for collector in collectors) == [0, 26]


async def test_embedded_queue_gives_remaining_recipients_to_another_consumer_at_prefetch_limit(tmp_path: Path):
    async with open_embedded(tmp_path) as first, open_embedded(tmp_path) as second:
        full = Collector(first, "outbox", prefetch=2)
        await publish(first, "a", range(1, 6))
        await until(lambda: len(full.messages) == 2)
        other = Collector(second, "outbox")
        await until(lambda: len(other.messages) == 3)
