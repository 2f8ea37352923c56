"""Consuming messages in batches, and isolating the bad message when a batch fails."""

from __future__ import annotations

import asyncio

import orjson
import pytest

from mtaq.client import connect
from mtaq.client import sync as plain
from mtaq.client.queues import ConsumeOptions
from mtaq.model.errors import UnconfirmedPublish
from tests.integration.client.test_client import address, inbox_json, names, operator, put, take
from tests.support.waiting import MAX_WAIT_S

__all__ = ["address", "names"]  # fixtures


async def test_full_batches_and_final_partial_batch_are_acknowledged(address: str, names: dict[str, str]) -> None:
    async with operator(address, names) as broker:
        for number in range(25):
            await put(broker, names["inbox"], inbox_json(number=number))
        sizes, numbers = [], []
        async with connect(address) as queues, asyncio.timeout(MAX_WAIT_S):
            async for batch in queues.consume(names["inbox"], batch=10, prefetch=1, batch_wait_s=2):
                async with batch:
                    sizes.append(len(batch))
                    numbers += [message["number"] for message in batch]
                    if len(numbers) == 25:
                        queues.stop()
        assert (sizes, numbers) == ([10, 10, 5], list(range(25)))
        await put(broker, names["inbox"], b"{}")
        assert [message.body for message in await take(broker, names["inbox"])] == [b"{}"]


async def test_only_the_bad_message_in_a_failing_batch_is_dead_lettered(address: str, names: dict[str, str]) -> None:
    async with operator(address, names) as broker:
        for number in range(20):
            await put(broker, names["inbox"], inbox_json(number=number), publish_id=f"origin {number}")
        done: list[int] = []
        fresh = set()
        async with connect(address) as queues, asyncio.timeout(MAX_WAIT_S):
            options: ConsumeOptions = {"tries": 2, "dead": names["dead"], "pauses_s": [0.1]}
            async for batch in queues.consume(names["inbox"], batch=20, **options):
                async with batch:
                    fresh |= {message["number"] for message in batch if not message.redelivered}
                    assert not any("scribbled" in message for message in batch)
                    if len(done) == 19 and batch[0].tries:
                        queues.stop()
                    for message in batch:
                        message["scribbled"] = True
                        if message["number"] == 13:
                            raise ValueError("for the test")
                    done += [message["number"] for message in batch]
        assert sorted(done) == [number for number in range(20) if number != 13]
        assert fresh == set(range(20))
        (dead,) = await take(broker, names["dead"])
        assert orjson.loads(dead.body) == inbox_json(number=13)
        assert dead.headers["reason"] == "ValueError: for the test"
        await put(broker, names["inbox"], b"{}")
        assert [message.body for message in await take(broker, names["inbox"])] == [b"{}"]


async def test_message_acknowledged_inside_failing_batch_is_not_redelivered(
    address: str, names: dict[str, str]
) -> None:
    async with operator(address, names) as broker:
        for number in range(2):
            await put(broker, names["inbox"], inbox_json(number=number))
        async with connect(address) as queues, asyncio.timeout(MAX_WAIT_S):
            batch = await anext(queues.consume(names["inbox"], batch=2, pauses_s=[]))
            async with batch:
                batch[0].ack()
                raise ValueError("for the test")
        (remaining,) = await take(broker, names["inbox"])
        assert (orjson.loads(remaining.body)["number"], remaining.headers["tries"]) == (1, 1)


async def test_cancelling_batch_handler_requeues_messages_without_counting_a_failed_attempt(
    address: str, names: dict[str, str]
) -> None:
    async with operator(address, names) as broker:
        for number in range(3):
            await put(broker, names["inbox"], inbox_json(number=number))
        async with connect(address) as queues, asyncio.timeout(MAX_WAIT_S):
            batch = await anext(queues.consume(names["inbox"], batch=3))
            with pytest.raises(asyncio.CancelledError):
                async with batch:
                    raise asyncio.CancelledError
        assert [message.headers for message in await take(broker, names["inbox"], 3)] == [{}, {}, {}]


async def test_stopping_after_failed_batch_requeues_all_its_messages(address: str, names: dict[str, str]) -> None:
    async with operator(address, names) as broker:
        for number in range(4):
            await put(broker, names["inbox"], inbox_json(number=number))
        async with connect(address) as queues, asyncio.timeout(MAX_WAIT_S):
            async for batch in queues.consume(names["inbox"], batch=4):
                queues.stop()
                async with batch:
                    raise ValueError("for the test")
            remaining = await take(broker, names["inbox"], 4)
        assert sorted(orjson.loads(message.body)["number"] for message in remaining) == [0, 1, 2, 3]


async def test_batch_publish_to_missing_queue_raises_and_keeps_messages(address: str, names: dict[str, str]) -> None:
    async with operator(address, names) as broker:
        for number in range(4):
            await put(broker, names["inbox"], inbox_json(number=number))
        async with connect(address) as queues, asyncio.timeout(MAX_WAIT_S):

            async def script() -> None:
                async for batch in queues.consume(names["inbox"], batch=4):
                    async with batch:
                        await queues.publish("missing", batch[0])

            with pytest.raises(UnconfirmedPublish):
                await script()
        assert len(await take(broker, names["inbox"], 4)) == 4


async def test_sync_client_retries_failed_batch_in_halves(address: str, names: dict[str, str]) -> None:
    def script() -> list[list[int]]:
        seen = []
        with plain.connect(address) as queues:
            for batch in queues.consume(names["inbox"], batch=4):
                with batch:
                    seen.append([message["number"] for message in batch])
                    if len(seen) == 1:
                        raise ValueError("for the test")
                    queues.publish(names["outbox"], batch[0])
                    if len(seen) == 3:
                        queues.stop()
        return seen

    async with operator(address, names) as broker:
        for number in range(4):
            await put(broker, names["inbox"], inbox_json(number=number))
        assert await asyncio.to_thread(script) == [[0, 1, 2, 3], [0, 1], [2, 3]]
        assert len(await take(broker, names["outbox"], 2)) == 2
