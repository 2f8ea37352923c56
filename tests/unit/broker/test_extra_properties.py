"""Preserving the AMQP properties and headers that other programs set."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.broker.rabbitmq.content import application_headers
from mtaq.broker.rabbitmq.extra_properties import extract_extra_properties, merge_extra_properties
from mtaq.broker.rabbitmq.frames import content_header, read_properties
from mtaq.model.queue_message import QueueMessage

pytestmark = pytest.mark.compiled


def long(raw: bytes) -> bytes:
    return struct.pack(">I", len(raw)) + raw


#: A value of each type that RabbitMQ knows, with the letter of the type.
VALUES = {
    b"boolean": b"t\x01", b"int8": b"b\xff", b"uint8": b"B\xff", b"int16": b"s\x00\x05", b"uint16": b"u\xff\xff",
    b"int32": b"I\x00\x00\x00\x05", b"uint32": b"i\xff\xff\xff\xff", b"int64": b"l" + struct.pack(">q", 5),
    b"float": b"f" + struct.pack(">f", 1.1), b"double": b"d" + struct.pack(">d", 3.141592653589793),
    b"decimal": b"D\x02\xff\xff\xff\xfe", b"time": b"T" + struct.pack(">Q", 1 << 62), b"nothing": b"V",
    b"text": b"S" + long("é".encode()), b"latin": b"S" + long(b"\xe9"), b"octets": b"x" + long(b"\0\xff"),
    b"array": b"A" + long(b"V" + b"t\x01"), b"table": b"F" + long(b"\x01aV"),
}  # fmt: skip


def table(values: dict[bytes, bytes]) -> bytes:
    return long(b"".join(bytes((len(name),)) + name + value for name, value in sorted(values.items())))


def foreign(values: dict[bytes, bytes]) -> bytes:
    """Return another program's content header, with all fourteen properties and an encoding other than gzip."""
    texts = [bytes((len(text),)) + text for text in (b"text/x", b"utf-8", b"corr", b"answers", b"60000", b"id")]
    content_type, encoding, correlation_id, reply_to, expiration, message_id = texts
    parts = (
        content_type, encoding, table(values), b"\x02", b"\x07", correlation_id, reply_to, expiration, message_id,
        struct.pack(">Q", 1_700_000_000), b"\x05order", b"\x05guest", b"\x04shop", b"\x01c",
    )  # fmt: skip
    return struct.pack(">HHQH", 60, 0, 3, 0xFFFC) + b"".join(parts)


def republished(others: bytes, *, delayed: bool = False, **changes: object) -> bytes:
    """Return the content header that mtaq publishes after reading that message."""
    headers = {**application_headers(read_properties(foreign(VALUES)).headers), **changes}
    queue_message = QueueMessage(body=b"abc", type="order", correlation_id="corr", priority=7, headers=headers)  # type: ignore[arg-type]  # plain values
    header = content_header(queue_message, 3, message_id="id", timestamp=1, persistent=True, encoding=None)
    return merge_extra_properties(header, others, delayed=delayed)


def test_all_properties_except_user_id_are_preserved() -> None:
    """RabbitMQ rejects a user ID that is not the publisher's."""
    received = foreign(VALUES)
    again = republished(extract_extra_properties(read_properties(received)))
    assert again == struct.pack(">HHQH", 60, 0, 3, 0xFFFC - 16) + received[14:].replace(b"\x05guest", b"")


def test_republishing_overrides_amqp_headers_and_delay_resets_timestamp_and_expiration() -> None:
    others = extract_extra_properties(read_properties(foreign(VALUES)))
    assert read_properties(republished(others, int64=6)).headers["int64"] == 6
    delayed = republished(others, delayed=True)
    assert read_properties(delayed).timestamp == 1
    assert b"60000" not in delayed


def test_amqp_properties_set_by_mtaq_or_broker_are_not_saved_as_extra_properties() -> None:
    queue_message = QueueMessage(body=b"", type="t", priority=9, headers={"a": "b", "n": 5, "x-delivery-count": 1})
    header = content_header(
        queue_message, 0, message_id="i", timestamp=1, persistent=True, encoding="gzip", amqp_priority=0
    )
    assert extract_extra_properties(read_properties(header)) == b""


@given(raw=st.binary(max_size=60), at=st.integers(14, 200), cut=st.integers(14, 250))
def test_corrupt_saved_amqp_properties_raise_only_value_error(raw: bytes, at: int, cut: int) -> None:
    received = foreign(VALUES)
    broken = (received[:at] + raw + received[at + len(raw) :])[:cut]
    extract_extra_properties(read_properties(received)._replace(payload=broken))
    for each in (broken, raw):
        try:
            republished(each)
        except ValueError:
            continue


@pytest.mark.parametrize("others", [b"x", foreign({})[:-1], foreign({}) + b"x", foreign({b"a": b"?"})])
def test_malformed_header_is_rejected_before_publishing(others: bytes) -> None:
    """RabbitMQ would close the connection."""
    with pytest.raises(ValueError, match=r"AMQP|not"):
        republished(others)
