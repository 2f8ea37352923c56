"""Batches: one block for many messages, and what becomes of them when it fails."""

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


async def test_a_batch_is_acknowledged_as_one(address: str, names: dict[str, str]) -> None:
    """Full batches come first, and the rest does not wait until a batch is full."""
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


async def test_one_bad_message_does_not_take_the_others_along(address: str, names: dict[str, str]) -> None:
    """It alone goes to the dead queue, after all its tries; the others are done once."""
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


async def test_a_message_may_be_settled_by_itself(address: str, names: dict[str, str]) -> None:
    """What was acked in a block that fails afterwards does not come again."""
    async with operator(address, names) as broker:
        for number in range(2):
            await put(broker, names["inbox"], inbox_json(number=number))
        async with connect(address) as queues, asyncio.timeout(MAX_WAIT_S):
            batch = await anext(queues.consume(names["inbox"], batch=2, pauses_s=[]))
            async with batch:
                batch[0].ack()
                raise ValueError("for the test")
        (left,) = await take(broker, names["inbox"])
        assert (orjson.loads(left.body)["number"], left.headers["tries"]) == (1, 1)


async def test_an_interrupted_batch_goes_back(address: str, names: dict[str, str]) -> None:
    """Cancelling is not the messages' fault: no try is counted."""
    async with operator(address, names) as broker:
        for number in range(3):
            await put(broker, names["inbox"], inbox_json(number=number))
        async with connect(address) as queues, asyncio.timeout(MAX_WAIT_S):
            batch = await anext(queues.consume(names["inbox"], batch=3))
            with pytest.raises(asyncio.CancelledError):
                async with batch:
                    raise asyncio.CancelledError
        assert [message.headers for message in await take(broker, names["inbox"], 3)] == [{}, {}, {}]


async def test_a_stop_gives_the_halves_back(address: str, names: dict[str, str]) -> None:
    """A script that ends after a failed batch leaves all of it to the next one."""
    async with operator(address, names) as broker:
        for number in range(4):
            await put(broker, names["inbox"], inbox_json(number=number))
        async with connect(address) as queues, asyncio.timeout(MAX_WAIT_S):
            async for batch in queues.consume(names["inbox"], batch=4):
                queues.stop()
                async with batch:
                    raise ValueError("for the test")
            left = await take(broker, names["inbox"], 4)
        assert sorted(orjson.loads(message.body)["number"] for message in left) == [0, 1, 2, 3]


async def test_a_missing_queue_ends_the_script(address: str, names: dict[str, str]) -> None:
    """A publish that is refused for a whole batch is refused for each message, and the script says so."""
    async with operator(address, names) as broker:
        for number in range(4):
            await put(broker, names["inbox"], inbox_json(number=number))
        async with connect(address) as queues, asyncio.timeout(MAX_WAIT_S):

            async def work() -> None:
                async for batch in queues.consume(names["inbox"], batch=4):
                    async with batch:
                        await queues.publish("missing", batch[0])

            with pytest.raises(UnconfirmedPublish):
                await work()
        assert len(await take(broker, names["inbox"], 4)) == 4


async def test_batches_without_async(address: str, names: dict[str, str]) -> None:
    """for, with and halves in a plain script."""

    def work() -> list[list[int]]:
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
        assert await asyncio.to_thread(work) == [[0, 1, 2, 3], [0, 1], [2, 3]]
        assert len(await take(broker, names["outbox"], 2)) == 2
