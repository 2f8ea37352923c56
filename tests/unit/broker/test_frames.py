"""The AMQP frame codec, compared with pamqp."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pamqp import frame
from pamqp.body import ContentBody
from pamqp.commands import Basic
from pamqp.header import ContentHeader

from mtaq.broker.rabbitmq.content import application_headers
from mtaq.broker.rabbitmq.frames import (
    ContentProperties,
    ack_frame,
    content_header,
    encode_headers,
    publish_frames,
    publish_method,
    read_confirm,
    read_deliver,
    read_properties,
    read_routing_key,
    requeue_frame,
)
from mtaq.model.queue_message import INBOX_TYPE, QueueMessage

pytestmark = pytest.mark.compiled

TIME_S = 1_777_777_777
CHANNEL = 7
SHORT = st.text(st.characters(codec="utf-8"), max_size=60)
TAGS = st.integers(0, 2**63 - 1)
NAMES = st.text(st.characters(codec="utf-8"), max_size=30)  # table keys: pamqp truncates those over 128 bytes
TABLES = st.dictionaries(NAMES, SHORT | st.booleans() | st.integers(-(2**31), 2**31 - 1), max_size=3)
QUEUE_MESSAGES = st.builds(
    QueueMessage,
    body=st.binary(max_size=40),
    type=SHORT.filter(bool),
    correlation_id=SHORT,
    priority=st.integers(0, 255),
    headers=TABLES,
)


def payload(marshalled: Any) -> bytes:
    """Return a frame's payload."""
    return frame.marshal(marshalled, CHANNEL)[7:-1]


def marshal(*frames: Any) -> bytes:
    return b"".join(frame.marshal(each, CHANNEL) for each in frames)


def by_pamqp(queue_message: QueueMessage, method: Basic.Publish, message_id: str, *, persistent: bool,
             encoding: str | None,
             piece_bytes: int) -> bytes:  # fmt: skip
    body = queue_message.body
    properties = Basic.Properties(
        content_type="application/json",
        content_encoding=encoding,
        headers=dict(queue_message.headers) or None,
        delivery_mode=2 if persistent else 1,
        priority=queue_message.priority or None,
        correlation_id=queue_message.correlation_id or None,
        message_id=message_id,
        timestamp=datetime.fromtimestamp(TIME_S, UTC),
        message_type=queue_message.type,
        app_id="mtaq",
    )
    pieces = (body[start : start + piece_bytes] for start in range(0, len(body), piece_bytes))
    return marshal(method, ContentHeader(properties=properties, body_size=len(body)), *map(ContentBody, pieces))


@given(
    queue_message=QUEUE_MESSAGES,
    exchange=st.text("abc.-", max_size=10),
    key=st.text("abcé.", max_size=10),
    message_id=SHORT.filter(bool),
    persistent=st.booleans(),
    encoding=st.none() | st.just("gzip"),
    piece_bytes=st.integers(1, 50),
)
def test_publish_frames_match_pamqp(
    queue_message: QueueMessage,
    exchange: str,
    key: str,
    message_id: str,
    persistent: bool,
    encoding: str | None,
    piece_bytes: int,
) -> None:
    header = content_header(
        queue_message,
        len(queue_message.body),
        message_id=message_id,
        timestamp=TIME_S,
        persistent=persistent,
        encoding=encoding,
    )
    encoded = publish_frames(
        CHANNEL, publish_method(exchange, key), header, queue_message.body, chunk_bytes=piece_bytes
    )
    method = Basic.Publish(exchange=exchange, routing_key=key, mandatory=True)
    assert b"".join(encoded) == by_pamqp(
        queue_message, method, message_id, persistent=persistent, encoding=encoding, piece_bytes=piece_bytes
    )


@pytest.mark.parametrize("amqp_priority", [0, 4])
def test_message_priority_is_preserved_when_amqp_priority_differs(amqp_priority: int) -> None:
    queue_message = QueueMessage(body=b"", type=INBOX_TYPE, priority=9, headers={"a": "b"})
    header = content_header(
        queue_message, 0, message_id="m", timestamp=TIME_S, persistent=True, encoding=None, amqp_priority=amqp_priority
    )
    found = read_properties(header)
    assert (found.amqp_priority, found.priority, application_headers(found.headers)) == (amqp_priority, 9, {"a": "b"})


@pytest.mark.parametrize(
    "changes", [{"correlation_id": "é" * 128}, {"type": "t" * 256}, {"priority": 256}, {"headers": {"n" * 256: "v"}}]
)
def test_values_beyond_amqp_limits_raise(changes: dict[str, Any]) -> None:
    queue_message = QueueMessage(**{"body": b"", "type": INBOX_TYPE, "correlation_id": "c", **changes})
    with pytest.raises(ValueError, match="256"):
        content_header(queue_message, 0, message_id="m", timestamp=TIME_S, persistent=True, encoding=None)


@given(tag=TAGS, multiple=st.booleans())
def test_ack_nack_and_confirm_frames_match_pamqp(tag: int, multiple: bool) -> None:
    ack = Basic.Ack(delivery_tag=tag, multiple=multiple)
    assert ack_frame(CHANNEL, tag, multiple=multiple) == frame.marshal(ack, CHANNEL)
    assert requeue_frame(CHANNEL, tag) == frame.marshal(Basic.Nack(delivery_tag=tag, requeue=True), CHANNEL)
    assert read_confirm(payload(ack)) == (tag, multiple)
    assert read_confirm(payload(Basic.Nack(delivery_tag=tag, multiple=multiple))) == (tag, multiple)


@given(consumer_tag=SHORT, tag=TAGS, redelivered=st.booleans())
def test_reads_delivery_tag_and_redelivered_flag(consumer_tag: str, tag: int, redelivered: bool) -> None:
    method = Basic.Deliver(
        consumer_tag=consumer_tag, delivery_tag=tag, redelivered=redelivered, exchange="e", routing_key="k"
    )
    assert read_deliver(payload(method)) == (tag, redelivered)


@given(
    size_bytes=st.integers(0, 2**40),
    known=st.fixed_dictionaries(
        {},
        optional={
            "content_encoding": SHORT,
            "headers": TABLES,
            "priority": st.integers(0, 255),
            "correlation_id": SHORT,
            "message_id": SHORT,
            "message_type": SHORT,
        },
    ),
    others=st.fixed_dictionaries(
        {},
        optional={
            "content_type": SHORT,
            "delivery_mode": st.sampled_from([1, 2]),
            "reply_to": SHORT,
            "expiration": SHORT,
            "timestamp": st.just(datetime.fromtimestamp(TIME_S, UTC)),
            "user_id": SHORT,
            "app_id": SHORT,
        },
    ),
)
def test_reads_any_combination_of_properties(size_bytes: int, known: dict[str, Any], others: dict[str, Any]) -> None:
    header = ContentHeader(body_size=size_bytes, properties=Basic.Properties(**known, **others))
    found = read_properties(payload(header))
    assert found.headers == known.pop("headers", {})
    if "message_type" in known:
        known["type"] = known.pop("message_type")
    if "priority" in known:
        known["amqp_priority"] = known.pop("priority")
    if "timestamp" in others:
        known["timestamp"] = TIME_S
    assert found._replace(table=b"", payload=b"") == ContentProperties(size_bytes=size_bytes, **known)


@given(consumer=SHORT, exchange=st.sampled_from(["", "outbox.delay.3"]), key=SHORT, tag=TAGS)
def test_reads_routing_key_of_delivery(consumer: str, exchange: str, key: str, tag: int) -> None:
    deliver = Basic.Deliver(consumer_tag=consumer, delivery_tag=tag, exchange=exchange, routing_key=key)
    assert read_routing_key(payload(deliver)) == key


def test_boolean_headers_are_not_converted_to_integers() -> None:
    found = application_headers(
        ContentProperties(0, table=encode_headers({"no": False, "one": 1, "yes": True})).headers
    )
    assert [type(value) for value in found.values()] == [bool, int, bool]
