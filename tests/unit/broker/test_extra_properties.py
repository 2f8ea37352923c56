"""Properties and headers of other programs: what is kept of them, octet for octet."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.broker.rabbitmq.content import application_headers
from mtaq.broker.rabbitmq.extra_properties import extract_extra_properties, merge_extra_properties
from mtaq.broker.rabbitmq.frames import content_header, read_properties
from mtaq.model.queue_message import QueueMessage


def long(octets: bytes) -> bytes:
    return struct.pack(">I", len(octets)) + octets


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
    """The content header of a message of another program: all fourteen properties, but the encoding gzip."""
    texts = [bytes((len(text),)) + text for text in (b"text/x", b"utf-8", b"corr", b"answers", b"60000", b"id")]
    content_type, encoding, correlation_id, reply_to, expiration, message_id = texts
    parts = (
        content_type, encoding, table(values), b"\x02", b"\x07", correlation_id, reply_to, expiration, message_id,
        struct.pack(">Q", 1_700_000_000), b"\x05order", b"\x05guest", b"\x04shop", b"\x01c",
    )  # fmt: skip
    return struct.pack(">HHQH", 60, 0, 3, 0xFFFC) + b"".join(parts)


def written(others: bytes, *, delayed: bool = False, **changes: object) -> bytes:
    """What mtaq publishes of that message after reading it."""
    headers = {**application_headers(read_properties(foreign(VALUES)).headers), **changes}
    parcel = QueueMessage(body=b"abc", type="order", correlation_id="corr", priority=7, headers=headers)  # type: ignore[arg-type]  # plain values
    header = content_header(parcel, 3, message_id="id", timestamp=1, persistent=True, encoding=None)
    return merge_extra_properties(header, others, delayed=delayed)


def test_everything_is_kept() -> None:
    """Only the name of the user is not, which RabbitMQ does not take from others."""
    came = foreign(VALUES)
    again = written(extract_extra_properties(read_properties(came)))
    assert again == struct.pack(">HHQH", 60, 0, 3, 0xFFFC - 16) + came[14:].replace(b"\x05guest", b"")


def test_what_has_changed_since() -> None:
    """A header that was set anew stands, and the times of a delayed message begin anew."""
    others = extract_extra_properties(read_properties(foreign(VALUES)))
    assert read_properties(written(others, int64=6)).headers["int64"] == 6
    delayed = written(others, delayed=True)
    assert read_properties(delayed).timestamp == 1
    assert b"60000" not in delayed


def test_nothing_is_kept_of_our_own() -> None:
    """What mtaq would write itself, and what a broker added, costs nothing."""
    parcel = QueueMessage(body=b"", type="t", priority=9, headers={"a": "b", "n": 5, "x-delivery-count": 1})
    header = content_header(parcel, 0, message_id="i", timestamp=1, persistent=True, encoding="gzip", amqp_priority=0)
    assert extract_extra_properties(read_properties(header)) == b""


@given(octets=st.binary(max_size=60), at=st.integers(14, 200), cut=st.integers(14, 250))
def test_what_is_no_header(octets: bytes, at: int, cut: int) -> None:
    """Reading never fails, and writing says what is wrong."""
    came = foreign(VALUES)
    broken = (came[:at] + octets + came[at + len(octets) :])[:cut]
    extract_extra_properties(read_properties(came)._replace(payload=broken))
    for each in (broken, octets):
        try:
            written(each)
        except ValueError:
            continue


@pytest.mark.parametrize("others", [b"x", foreign({})[:-1], foreign({}) + b"x", foreign({b"a": b"?"})])
def test_what_is_refused(others: bytes) -> None:
    """A header that RabbitMQ would close the connection for."""
    with pytest.raises(ValueError, match=r"AMQP|not"):
        written(others)
