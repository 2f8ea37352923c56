"""The pause before a consumer script retries a message that it failed on."""

from __future__ import annotations

import asyncio
from pathlib import Path

import orjson
import pytest

from mtaq.client import connect
from tests.integration.client.test_client import address, inbox_json, names, operator, put, take
from tests.support.waiting import MAX_WAIT_S

__all__ = ["address", "names"]  # fixtures


async def test_message_waiting_for_retry_does_not_block_later_messages(
    address: str, names: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mtaq.client.consumption._MAX_HOLD_S", 0.05)
    async with operator(address, names) as broker:
        for number in range(3):
            await put(broker, names["inbox"], inbox_json(number=number), publish_id=f"origin {number}")
        seen = []
        async with connect(address) as queues, asyncio.timeout(MAX_WAIT_S):
            async for message in queues.consume(names["inbox"], prefetch=1, pauses_s=[3600]):
                async with message:
                    seen.append(message["number"])
                    if message["number"] == 0:
                        raise ValueError("for the test")
                    if message["number"] == 2:
                        queues.stop()
        assert seen == [0, 1, 2]
        (paused,) = await take(broker, names["inbox"])
        assert (orjson.loads(paused.body)["number"], paused.headers["tries"]) == (0, 1)
        assert paused.publish_id == "origin 0"


async def test_retry_pause_persists_across_script_restart(address: str, names: dict[str, str]) -> None:
    async with operator(address, names) as broker:
        await put(broker, names["inbox"], inbox_json(number=0))
        async with connect(address) as queues, await anext(queues.consume(names["inbox"], pauses_s=[3600])):
            raise ValueError("for the test")
        await put(broker, names["inbox"], inbox_json(number=1))
        async with asyncio.timeout(MAX_WAIT_S), connect(address) as queues:
            message = await anext(queues.consume(names["inbox"]))
            assert message["number"] == 1
            message.ack()
        (paused,) = await take(broker, names["inbox"])
        assert orjson.loads(paused.body)["number"] == 0


async def test_retry_pauses_follow_schedule_and_repeat_last_value(tmp_path: Path, names: dict[str, str]) -> None:
    address = f"embedded://{tmp_path / 'queues'}"
    async with operator(address, names) as broker:
        await put(broker, names["inbox"], inbox_json())
        loop, ended, pauses = asyncio.get_running_loop(), 0.0, []
        async with connect(address) as queues, asyncio.timeout(MAX_WAIT_S):
            async for message in queues.consume(names["inbox"], dead=names["dead"], tries=4, pauses_s=[0.1, 0.5]):
                pauses.append(loop.time() - ended)
                async with message:
                    if message.tries == 3:
                        queues.stop()
                    ended = loop.time()
                    raise ValueError("for the test")
        assert all(pause >= minimum - 0.01 for pause, minimum in zip(pauses[1:], [0.1, 0.5, 0.5], strict=True))
