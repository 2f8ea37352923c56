"""The little of AMQP 1.0 that is spoken."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mtaq.broker.rabbitmq.amqp1 import BadFrame, Symbol, UnsignedByte, body_size, decode, encode_described, encode_frame

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(0, 2**32 - 1) | st.text() | st.binary(),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(), inner, max_size=5),
    max_leaves=20,
)


@given(VALUES)
def test_what_is_written_is_read_back(value: object) -> None:
    """Every type that requests are made of."""
    assert decode(encode_described(0x77, value)) == {0x77: value}


@given(st.binary(max_size=200))
def test_any_octets_are_values_or_a_bad_frame(octets: bytes) -> None:
    """Nothing else is raised, and nothing takes long."""
    with contextlib.suppress(BadFrame):
        decode(octets)
    with contextlib.suppress(BadFrame):
        decode(b"\0\x53\x77" + octets)


def test_short_forms_and_arrays_are_read() -> None:
    """RabbitMQ chooses the shortest form; replicas are an array of texts."""
    replicas = b"\xe0\x09\x02\xa1\x02r1\x03r22"
    assert decode(b"\0\x53\x77" + replicas) == {0x77: ["r1", "r22"]}
    assert decode(b"\0\x53\x44\xc0\x03\x01\x50\x00") == {0x44: [0]}
    assert decode(b"\0\x53\x10\x45") == {0x10: []}
    assert decode(encode_described(0x10, [Symbol("s"), UnsignedByte(7)])) == {0x10: ["s", 7]}


def test_a_frame_says_its_size() -> None:
    """Too large a frame, and something that is none, are refused."""
    whole = encode_frame(b"abc", sasl=True)
    assert body_size(whole[:8], max_bytes=100) == 3
    for header, most in ((whole[:8], 10), (b"HTTP/1.1", 2**32), (b"\0\0\0\x07\x02\0\0\0", 100)):
        with pytest.raises(BadFrame):
            body_size(header, max_bytes=most)
