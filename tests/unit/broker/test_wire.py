"""The AMQP fast path: which frames mtaq handles itself and which it passes to the client library."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, cast

import pytest
from aiormq.channel import Channel
from aiormq.exceptions import ChannelPreconditionFailed
from pamqp import commands, frame
from pamqp.base import Frame
from pamqp.body import ContentBody
from pamqp.commands import Basic
from pamqp.header import ContentHeader
from pamqp.heartbeat import Heartbeat

from mtaq.broker.rabbitmq.confirms import ConfirmChannel
from mtaq.broker.rabbitmq.consume import AckBatcher
from mtaq.broker.rabbitmq.deliveries import DeliveryAssembler
from mtaq.broker.rabbitmq.frames import HEARTBEAT_FRAME, ContentProperties, content_header, publish_method
from mtaq.broker.rabbitmq.holding import ScanChannel
from mtaq.broker.rabbitmq.wire import Wire
from mtaq.model.queue_message import INBOX_TYPE, QueueMessage

pytestmark = pytest.mark.compiled

CHANNEL = 3


class Library(asyncio.Protocol):
    """Stands in for the client library and records the bytes it receives."""

    def __init__(self) -> None:
        self.data = b""

    def data_received(self, data: bytes) -> None:
        """Record the data."""
        self.data += data


class Transport(asyncio.Transport):
    """A transport that records writes."""

    def __init__(self) -> None:
        super().__init__()
        self.protocol: asyncio.BaseProtocol = Library()
        self.sent: list[bytes] = []
        self.closing = False

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the current protocol."""
        return self.protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the protocol."""
        self.protocol = protocol

    def is_closing(self) -> bool:
        """Return the flag that the test set."""
        return self.closing

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        """Record one entry for each call."""
        self.sent.append(b"".join(list_of_data))


class Wired:
    """A wire connected to a fake transport and a fake library."""

    def __init__(self) -> None:
        self.transport = Transport()
        self.library = cast(Library, self.transport.protocol)
        self.wire = Wire(self.transport)

    def receive(self, *marshalled: Any, cut: int = 0) -> None:
        """Receive frames on the channel, in chunks of *cut* bytes."""
        self.receive_bytes(b"".join(frame.marshal(each, CHANNEL) for each in marshalled), cut=cut)

    def receive_bytes(self, data: bytes, cut: int = 0) -> None:
        """Receive bytes in chunks of *cut* bytes."""
        for start in range(0, len(data), cut or len(data)):
            self.wire.data_received(data[start : start + (cut or len(data))])


def delivery(tag: int, *pieces: bytes, redelivered: bool = False) -> list[Any]:
    """Return the frames of a delivery."""
    size = sum(map(len, pieces))
    return [
        Basic.Deliver(consumer_tag="c", delivery_tag=tag, redelivered=redelivered, exchange="", routing_key="queue"),
        ContentHeader(body_size=size, properties=Basic.Properties(message_id=f"m{tag}")),
        *map(ContentBody, pieces),
    ]


@pytest.mark.parametrize("cut", [0, 1, 2, 7, 8, 11])
async def test_amqp_deliveries_are_assembled_in_order_and_bypass_client_library(cut: int) -> None:
    wired = Wired()
    found: list[tuple[int, bool, ContentProperties, bytes]] = []
    wired.wire.set_handler(CHANNEL, DeliveryAssembler(lambda *delivered: found.append(delivered)).handle_frame)
    others = [Basic.ConsumeOk(consumer_tag="c"), Basic.Cancel(consumer_tag="c")]
    frames = [others[0], *delivery(1, b"one"), *delivery(2), *delivery(3, b"th", b"re", b"e", redelivered=True)]
    wired.receive(*frames, others[1], cut=cut)
    assert [(tag, again, properties.message_id, body) for tag, again, properties, body in found] == [
        (1, False, "m1", b"one"), (2, False, "m2", b""), (3, True, "m3", b"three"),
    ]  # fmt: skip
    assert wired.library.data == b"".join(frame.marshal(each, CHANNEL) for each in others)


@pytest.mark.parametrize("cut", [0, 1])
async def test_amqp_frames_of_channels_without_handler_go_to_client_library(cut: int) -> None:
    wired = Wired()
    wired.wire.set_handler(CHANNEL + 1, lambda kind, payload: pytest.fail("another channel"))
    frames: list[Frame | Heartbeat] = [*delivery(1, b"one"), Heartbeat()]
    wired.receive(*frames, cut=cut)
    assert wired.library.data == b"".join(frame.marshal(each, CHANNEL) for each in frames)


@pytest.mark.parametrize("cut", [0, 1])
@pytest.mark.parametrize("noise", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"AMQP\x00\x00\x09\x01", b"\x01" + bytes(40)])
async def test_non_amqp_data_is_passed_to_amqp_client_library(noise: bytes, cut: int) -> None:
    wired = Wired()
    wired.wire.set_handler(CHANNEL, lambda kind, payload: kind == 8)
    wired.receive_bytes(frame.marshal(Basic.ConsumeOk("c"), CHANNEL) + noise + HEARTBEAT_FRAME, cut=cut)
    expected = frame.marshal(Basic.ConsumeOk("c"), CHANNEL) + noise + HEARTBEAT_FRAME
    assert wired.library.data == expected


async def test_amqp_library_gets_heartbeats_while_fast_path_handles_all_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise it would close a busy connection as idle."""
    wired = Wired()
    wired.wire.set_handler(CHANNEL, lambda kind, payload: True)
    wired.receive(*delivery(1, b"one"))
    assert wired.library.data == b""
    loop = asyncio.get_running_loop()
    later = loop.time() + 2.0
    monkeypatch.setattr(loop, "time", lambda: later)
    wired.receive(*delivery(2, b"two"))
    assert wired.library.data == HEARTBEAT_FRAME
    wired.receive(*delivery(3, b"three"))
    assert wired.library.data == HEARTBEAT_FRAME


async def test_connection_blocked_is_tracked_and_forwarded() -> None:
    wired = Wired()
    notifications: list[Frame] = [commands.Connection.Blocked("memory"), commands.Connection.Unblocked()]
    for each, blocked in zip(notifications, (True, False), strict=True):
        wired.receive_bytes(frame.marshal(each, 0))
        assert wired.wire.is_blocked is blocked
    assert wired.library.data == b"".join(frame.marshal(each, 0) for each in notifications)
    wired.receive_bytes(frame.marshal(notifications[0], 0))
    wired.wire.connection_lost(None)
    assert not wired.wire.is_blocked


async def test_writes_in_one_loop_iteration_are_coalesced() -> None:
    wired = Wired()
    wired.wire.write(b"a", b"b")
    wired.wire.write(b"c")
    assert wired.transport.sent == []
    await asyncio.sleep(0)
    assert wired.transport.sent == [b"abc"]
    wired.wire.write(b"d")
    wired.wire.flush()
    await asyncio.sleep(0)
    assert wired.transport.sent == [b"abc", b"d"]
    wired.transport.closing = True
    wired.wire.write(b"e")
    await asyncio.sleep(0)
    assert wired.transport.sent == [b"abc", b"d"]


class LibraryChannel:
    """The parts of the library's channel that a confirm channel uses."""

    def __init__(self) -> None:
        self.number = CHANNEL
        self.max_content_size = 100
        self.is_closed = False
        self.closing: asyncio.Future[None] = asyncio.get_running_loop().create_future()


CLOSE = commands.Channel.Close(reply_code=406, reply_text="PRECONDITION_FAILED", class_id=60, method_id=80)


def acks(sent: Iterable[bytes]) -> list[int]:
    """Return the delivery tags of the acks in *sent*."""
    tags, rest = [], b"".join(sent)
    while rest:
        size, _, method = frame.unmarshal(rest)
        tags.append(method.delivery_tag)
        rest = rest[size:]
    return tags


def consuming(wire: Wire, channel: Channel) -> Callable[[int], None]:
    """Return the ack function of a consumer channel."""
    settlements = AckBatcher(channel, wire, prefetch=10, settle_within_s=0.0)
    return lambda tag: settlements.settle(tag, requeue=False)


def sweeping(wire: Wire, channel: Channel) -> Callable[[int], None]:
    """Return the ack function of a queue scan channel."""
    return ScanChannel(channel, wire, 1, lambda *_: None, lambda: None, is_last=False).ack


@pytest.mark.parametrize("writer", [consuming, sweeping])
async def test_no_ack_is_sent_after_channel_closes(writer: Callable[[Wire, Channel], Callable[[int], None]]) -> None:
    """It would close the connection, or acknowledge a message on a channel that reuses the number."""
    wired = Wired()
    ack = writer(wired.wire, cast(Channel, LibraryChannel()))
    ack(1)
    await asyncio.sleep(0.01)
    assert acks(wired.transport.sent) == [1]
    wired.receive(CLOSE)
    ack(2)
    await asyncio.sleep(0.01)
    next_ack = writer(wired.wire, cast(Channel, LibraryChannel()))
    ack(3)
    next_ack(1)
    await asyncio.sleep(0.01)
    assert acks(wired.transport.sent) == [1, 1]


@pytest.mark.parametrize("cut", [0, 1])
async def test_frames_after_channel_close_are_discarded(cut: int) -> None:
    wired = Wired()
    wired.wire.set_handler(CHANNEL, lambda kind, payload: False)
    opened, consuming = commands.Channel.OpenOk(), Basic.ConsumeOk("c")
    wired.receive(CLOSE, *delivery(1, b"late"), commands.Channel.CloseOk(), opened, consuming, cut=cut)
    assert wired.library.data == b"".join(frame.marshal(each, CHANNEL) for each in (CLOSE, opened, consuming))


async def test_nothing_is_written_to_channel_after_rpc_timeout() -> None:
    wired = Wired()
    channel = wired.wire.for_channel(cast(Channel, LibraryChannel()))
    with pytest.raises(TimeoutError):
        async with channel.rpc_timeout(0.0):
            await asyncio.sleep(60)
    channel.write(b"ack")
    channel.flush()
    assert channel.is_closed
    assert wired.transport.sent == []


class Publishing:
    """A confirm channel on a fake connection."""

    def __init__(self) -> None:
        self.wired = Wired()
        self.library = LibraryChannel()
        self.channel = ConfirmChannel(cast(Channel, self.library), self.wired.wire)

    def publish(self, *ids: str) -> list[asyncio.Future[Any]]:
        """Publish a message under each of *ids*."""
        return [self.channel.publish(publish_method("", "q"), self._header(each), b"body", each) for each in ids]

    @staticmethod
    def _header(message_id: str) -> bytes:
        queue_message = QueueMessage(body=b"body", type=INBOX_TYPE, correlation_id="c")
        return content_header(queue_message, 4, message_id=message_id, timestamp=0, persistent=True, encoding=None)


def returned(message_id: str, *pieces: bytes) -> list[Any]:
    """Return the frames of a returned (unroutable) message."""
    size = sum(map(len, pieces))
    method = Basic.Return(reply_code=312, reply_text="NO_ROUTE", exchange="", routing_key="q")
    header = ContentHeader(body_size=size, properties=Basic.Properties(message_id=message_id))
    return [method, header, *map(ContentBody, pieces)]


def outcomes(confirms: Iterable[asyncio.Future[Any]]) -> list[Any]:
    """Return each confirm's result, or ``None`` if it is pending."""
    return [confirm.result() if confirm.done() else None for confirm in confirms]


@pytest.mark.parametrize("cut", [0, 1])
async def test_single_and_multiple_confirms_resolve_publishes(cut: int) -> None:
    publishing = Publishing()
    confirms = publishing.publish("a", "b", "c", "d", "e")
    publishing.wired.receive(Basic.Ack(delivery_tag=2), cut=cut)
    assert outcomes(confirms) == [None, "stored", None, None, None]
    publishing.wired.receive(Basic.Ack(delivery_tag=3, multiple=True), Basic.Nack(delivery_tag=4), cut=cut)
    assert outcomes(confirms) == ["stored", "stored", "stored", "refused", None]
    publishing.wired.receive(Basic.Ack(delivery_tag=1), Basic.Ack(delivery_tag=99), Basic.Ack(delivery_tag=5), cut=cut)
    assert outcomes(confirms)[4] == "stored"
    assert publishing.wired.library.data == b""


@pytest.mark.parametrize("cut", [0, 1])
@pytest.mark.parametrize("pieces", [(), (b"body",), (b"bo", b"dy")])
async def test_message_returned_by_broker_does_not_affect_other_publishes(pieces: tuple[bytes, ...], cut: int) -> None:
    publishing = Publishing()
    confirms = publishing.publish("a", "b", "c")
    publishing.wired.receive(*returned("b", *pieces), Basic.Ack(delivery_tag=3, multiple=True), cut=cut)
    assert outcomes(confirms) == ["stored", "returned", "stored"]


async def test_confirm_for_cancelled_publish_is_ignored() -> None:
    publishing = Publishing()
    first, second, third = publishing.publish("a", "b", "c")
    first.cancel()
    second.cancel()
    publishing.wired.receive(*returned("a", b"body"), *returned("unknown", b"body"))
    publishing.wired.receive(Basic.Ack(delivery_tag=3, multiple=True))
    assert third.result() == "stored"


async def test_message_can_be_republished_while_first_confirm_is_pending() -> None:
    publishing = Publishing()
    (first,) = publishing.publish("a")
    first.cancel()
    (second,) = publishing.publish("a")
    publishing.wired.receive(Basic.Ack(delivery_tag=1), *returned("a", b"body"), Basic.Ack(delivery_tag=2))
    assert second.result() == "returned"


def lost(closing: asyncio.Future[None]) -> None:
    """Close as the library does when the connection is lost."""
    closing.cancel()


def closed(closing: asyncio.Future[None]) -> None:
    """Close as the library does when the broker closes the channel."""
    closing.set_exception(ChannelPreconditionFailed("too large"))


@pytest.mark.parametrize(("close_channel", "error"), [(lost, ConnectionError), (closed, ChannelPreconditionFailed)])
async def test_unconfirmed_publishes_fail_when_channel_closes(
    close_channel: Callable[[asyncio.Future[None]], None], error: type[Exception]
) -> None:
    publishing = Publishing()
    first, second, third = publishing.publish("a", "b", "c")
    publishing.wired.receive(Basic.Ack(delivery_tag=1))
    second.cancel()
    close_channel(publishing.library.closing)
    await asyncio.sleep(0)
    assert first.result() == "stored"
    with pytest.raises(error):
        await third


async def test_channel_is_closed_as_soon_as_broker_close_arrives() -> None:
    publishing = Publishing()
    close = commands.Channel.Close(reply_code=406, reply_text="PRECONDITION_FAILED", class_id=60, method_id=40)
    publishing.wired.receive(close)
    assert publishing.channel.is_closed
    assert publishing.wired.library.data == frame.marshal(close, CHANNEL)


async def test_each_publish_has_its_own_deadline() -> None:
    publishing, now = Publishing(), asyncio.get_running_loop().time()
    prompt, patient, late = (
        publishing.channel.publish(publish_method("", "q"), publishing._header(name), b"body", name, now + wait_s)
        for name, wait_s in (("a", 0.01), ("b", 86400), ("c", 0.05))
    )
    publishing.wired.receive(Basic.Ack(delivery_tag=1))
    with pytest.raises(TimeoutError):
        await late
    publishing.wired.receive(Basic.Ack(delivery_tag=3, multiple=True))
    assert outcomes([prompt, patient]) == ["stored", "stored"]
