"""``message.forward()``: the original is acknowledged only after its copies are confirmed."""

from __future__ import annotations

import asyncio
import contextlib
import time
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import orjson
import pytest

from mtaq.broker.embedded.broker import EmbeddedMessage
from mtaq.client import BrokerUnavailable, Message, Queues, UnconfirmedPublish, connect, forwarding, prefetch, sync
from mtaq.model.copies import identify_body
from mtaq.model.outbox import decode_outbox
from mtaq.model.queue_message import QueueMessage
from tests.integration.client.test_client import address, inbox_json, names, operator, put, take  # noqa: F401
from tests.support.waiting import MAX_WAIT_S, until

# ruff: noqa: F811 - the imported fixtures are used as arguments


class Gate:
    """Holds back the client's publishes, like a broker that is slow to confirm."""

    def __init__(self, queues: Queues, monkeypatch: pytest.MonkeyPatch) -> None:
        self.opened, self.count, self.errors = asyncio.Event(), 0, list[Exception]()
        publish = queues.publish_encoded

        async def held(queue: str, message: QueueMessage, *, delay_s: float = 0.0) -> None:
            self.count += 1
            await self.opened.wait()
            if self.errors:
                raise self.errors.pop()
            await publish(queue, message, delay_s=delay_s)

        monkeypatch.setattr(queues, "publish_encoded", held)


@pytest.fixture
def embedded(tmp_path: Path) -> str:
    return f"embedded://{tmp_path / 'queues'}"


async def assert_empty(broker: Any, queue: str) -> None:
    await put(broker, queue, b"last")
    assert [message.body for message in await take(broker, queue)] == [b"last"]


@pytest.mark.parametrize("batch", [None, 7])
async def test_sync_client_completes_pending_forwards_after_breaking_out_of_loop(
    address: str, names: dict[str, str], batch: int | None
) -> None:
    def script() -> None:
        with sync.connect(address) as queues:
            count = 0
            for item in queues.consume(names["inbox"], batch=batch):
                with item:
                    for message in item if batch else [item]:
                        message.forward(names["outbox"])
                        count += 1
                if count == 49:
                    break
        queues.stop()  # does nothing once closed

    async with operator(address, names) as broker:
        await asyncio.gather(*(put(broker, names["inbox"], inbox_json(number=number)) for number in range(60)))
        await asyncio.to_thread(script)
        messages = [*await take(broker, names["outbox"], 49), *await take(broker, names["inbox"], 11)]
        assert sorted(orjson.loads(message.body)["number"] for message in messages) == list(range(60))


async def test_stopping_script_requeues_prefetched_messages_after_its_last_ack(
    embedded: str, names: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A quorum queue can ignore acks that follow many requeues on a closing channel, and redeliver those messages."""
    settled = []
    for method in ("ack", "requeue"):
        settle = getattr(EmbeddedMessage, method)
        monkeypatch.setattr(
            EmbeddedMessage, method, lambda self, settle=settle: (settled.append(settle.__name__), settle(self))
        )
    async with operator(embedded, names) as broker, connect(embedded) as queues:
        await asyncio.gather(*(put(broker, names["inbox"], inbox_json(number=number)) for number in range(5)))
        gate, messages = Gate(queues, monkeypatch), queues.consume(names["inbox"])
        async with await anext(messages) as message:
            message.forward(names["outbox"])
        await until(lambda: messages.has_ready_message)
        asyncio.get_running_loop().call_later(0.2, gate.opened.set)
        await messages.aclose()
    assert settled[settled.index("ack") :].count("requeue") > 0


async def test_consumer_script_gets_no_more_messages_while_unconfirmed_forwards_exceed_byte_limit(
    embedded: str, names: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "MAX_WINDOW_BYTES", 50_000)
    async with operator(embedded, names) as broker:
        for number in range(5):
            await put(broker, names["inbox"], inbox_json(number=number, pad="x" * 10_000))
        async with connect(embedded) as queues:
            gate, messages, acked = Gate(queues, monkeypatch), queues.consume(names["inbox"]), []
            for _ in range(3):
                async with await anext(messages) as message:
                    monkeypatch.setattr(type(message.consumed), "ack", lambda delivery: acked.append(delivery))
                    await message.forward(names["outbox"])
            assert await messages.next(asyncio.get_running_loop().time() + 0.05) is None
            assert (gate.count, acked) == (3, [])
            gate.opened.set()
            assert await messages.next() is not None
        assert len(acked) == 3


async def test_broker_outage_during_forward_redelivers_original_message(
    embedded: str, names: dict[str, str], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("mtaq.client.consumption._RETRY_DELAY_S", 0)
    async with operator(embedded, names) as broker:
        await put(broker, names["inbox"], inbox_json())
        async with connect(embedded) as queues:
            gate, messages = Gate(queues, monkeypatch), queues.consume(names["inbox"])
            gate.errors.append(BrokerUnavailable("disk on fire"))
            gate.opened.set()
            for redelivered in (False, True):
                async with await anext(messages) as message:
                    message.forward(names["outbox"])
                assert (message.redelivered, message.tries) == (redelivered, 0)
        assert "disk on fire" in caplog.text
        await take(broker, names["outbox"])
        await assert_empty(broker, names["inbox"])


@pytest.mark.parametrize("leaves_early", [False, True])
async def test_forward_to_missing_queue_stops_script_and_keeps_messages(
    address: str, names: dict[str, str], leaves_early: bool
) -> None:
    async def script() -> None:
        async with connect(address) as queues:
            async for message in queues.consume(names["inbox"]):
                async with message:
                    message.forward("no-such-queue")
                if leaves_early:
                    break

    async with operator(address, names) as broker:
        for number in range(5):
            await put(broker, names["inbox"], inbox_json(number=number))
        with pytest.raises(UnconfirmedPublish):
            await script()
        kept = await take(broker, names["inbox"], 5)
        assert sorted(message.headers.get("tries", 0) for message in kept) == [0, 0, 0, 0, 1]


async def test_exception_or_requeue_in_handler_cancels_pending_forward(embedded: str, names: dict[str, str]) -> None:
    async with operator(embedded, names) as broker:
        await put(broker, names["inbox"], inbox_json())
        async with connect(embedded) as queues:
            messages = queues.consume(names["inbox"], tries=1, dead=names["dead"])
            message = await anext(messages)
            with pytest.raises(RuntimeError):
                message.forward(names["outbox"])
            async with message:
                message.forward(names["outbox"])
                message.requeue()
            async with await anext(messages) as message:
                message.forward(names["outbox"])
                raise OSError("database down")
        await take(broker, names["dead"])
        await assert_empty(broker, names["outbox"])


async def test_copies_republished_by_retrying_consumer_script_are_recognized_as_duplicates(
    embedded: str, names: dict[str, str]
) -> None:
    """Changes between tries do not make a new message; a different recipient or original does."""
    async with operator(embedded, names) as broker:
        for subject in ("one", "two"):
            await put(broker, names["inbox"], inbox_json(mime=f"Subject: {subject}\r\n\r\n"), publish_id="reused")
        async with connect(embedded) as queues:
            messages = queues.consume(names["inbox"], pauses_s=[], tries=3, dead=names["dead"])
            for attempt in range(6):
                async with await anext(messages) as message:
                    message["attempt"] = attempt
                    await queues.publish(names["outbox"], message)
                    message["recipient"] = "archive@example.net"
                    await queues.publish(names["outbox"], message)
                    raise OSError("database down")
        copies = await take(broker, names["outbox"], 12)
        assert len({identify_body(copy.publish_id, copy.body).key for copy in copies}) == 4


async def test_large_messages_temporarily_reduce_consumer_prefetch(
    address: str, names: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefetch, "MAX_BUFFERED_BYTES", 50_000)
    monkeypatch.setattr(prefetch, "_RESTORE_AFTER_S", 0.05)
    async with operator(address, names) as broker:
        await asyncio.gather(*(put(broker, names["inbox"], inbox_json(n=n, pad="x" * 10_000)) for n in range(40)))
        async with connect(address) as queues:
            counts, consume = [], queues._broker.consume

            def record(queue: str, **options: Any) -> Any:
                counts.append(options["prefetch"])
                return consume(queue, **options)

            monkeypatch.setattr(queues._broker, "consume", record)
            messages = queues.consume(names["inbox"])
            for _ in range(40):
                async with await anext(messages) as message:
                    message.forward(names["outbox"])
                await until(lambda: min(counts) <= 5)
            await until(lambda: counts[-1] == prefetch.DEFAULT_PREFETCH)
        assert {orjson.loads(copy.body)["n"] for copy in await take(broker, names["outbox"], 40)} == set(range(40))


async def test_consumer_script_waits_for_a_batch_of_messages_while_its_forwards_are_unconfirmed(
    embedded: str, names: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefetch, "LINGER_S", 3600)
    async with operator(embedded, names) as broker, connect(embedded) as queues:
        gate = Gate(queues, monkeypatch)
        messages = queues.consume(names["inbox"], prefetch=8)
        await put(broker, names["inbox"], inbox_json(number=0))
        async with await anext(messages) as first:  # an idle script does not wait
            first.forward(names["outbox"])
        following = asyncio.ensure_future(anext(messages))
        for number in range(1, 5):
            await asyncio.sleep(0.1)
            assert not following.done()
            await put(broker, names["inbox"], inbox_json(number=number))
        assert (await following)["number"] == 1
        gate.opened.set()


@pytest.mark.parametrize("stops", [False, True])
async def test_consumer_script_stops_waiting_for_a_batch_of_messages_on_timeout_or_stop(
    embedded: str, names: dict[str, str], monkeypatch: pytest.MonkeyPatch, stops: bool
) -> None:
    if stops:
        monkeypatch.setattr(prefetch, "LINGER_S", 3600)
    async with operator(embedded, names) as broker, connect(embedded) as queues:
        gate = Gate(queues, monkeypatch)
        messages = queues.consume(names["inbox"])
        await put(broker, names["inbox"], inbox_json(number=0))
        async with await anext(messages) as first:
            first.forward(names["outbox"])
        following = asyncio.ensure_future(messages.next())
        await put(broker, names["inbox"], inbox_json(number=1))
        gate.opened.set()
        if stops:
            queues.stop()
            assert await following is None
        else:
            assert (await following)["number"] == 1


async def test_script_can_declare_and_use_its_own_queue(address: str, names: dict[str, str]) -> None:
    async with connect(address) as queues:
        for _ in range(2):
            await queues.declare(names["inbox"], dead=names["dead"])
        await queues.publish(names["inbox"], {"mime": b"Subject: \xff\r\n\r\n", "data": {"sum": Decimal("1.50")}})
        message = await anext(queues.consume(names["inbox"]))
        assert (message.content, message["data"]) == (b"Subject: \xff\r\n\r\n", {"sum": "1.50"})


async def test_client_publishes_large_attachment_through_message_store(embedded: str, tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    (tmp_path / "store" / ".mtaq-store").touch()
    async with connect(embedded, storage=f"dir://{tmp_path / 'store'}") as queues:
        await queues.declare("outbox")
        await queues.send("From: a@example.org\nTo: b@example.net\n\nlater", delay=timedelta(days=1))
        mime = {"text": "x", "attachments": [{"name": "a.bin", "data": bytes(7 << 20)}]}
        await queues.publish("outbox", {"recipient": "b@example.net", "mime": mime})
        message = await anext(queues.consume("outbox"))
    assert len(message.consumed.body) < 1000
    assert decode_outbox(message.consumed.body).template["attachments"][0]["key"]
    assert [path.stat().st_size for path in (tmp_path / "store").glob("??/*")] == [7 << 20]


async def test_client_method_names_of_previous_release_still_work(embedded: str, names: dict[str, str]) -> None:
    async with operator(embedded, names) as broker, connect(embedded) as queues:
        await queues.put(names["inbox"], parcel=QueueMessage(body=b"{}", type=""))
        async with contextlib.aclosing(queues.consume(names["inbox"], dead=names["dead"], make=Message)) as messages:
            copy = messages.afresh(await anext(messages))
            assert (copy.was_handed_out, copy.trace, await messages.next(give_up=0)) == (True, {}, None)
            await messages.refuse(copy, "no")
        assert (await take(broker, names["dead"]))[0].headers["reason"] == "no"


async def test_pending_forwards_complete_even_if_script_blocks_event_loop(address, names, monkeypatch):
    monkeypatch.setattr("mtaq.client.consumption._MAX_CATCH_UP_S", MAX_WAIT_S)
    async with operator(address, names) as broker:
        for number in range(3):
            await put(broker, names["inbox"], inbox_json(number=number), correlation_id=f"srv.{number}")
        async with connect(address) as queues, asyncio.timeout(MAX_WAIT_S):
            messages = queues.consume(names["inbox"])
            first = await anext(messages)
            await until(lambda: len(messages.unacked.snapshot()) == 3)
            async with first:
                time.sleep(0.25)
                first.forward(names["outbox"])
            await anext(messages)
            assert [delivery.correlation_id for delivery in messages.unacked.snapshot()] == ["srv.1", "srv.2"]
