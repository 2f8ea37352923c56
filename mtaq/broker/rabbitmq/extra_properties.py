"""Preserve AMQP properties and headers that mtaq does not model.

Export, import and move keep them byte for byte, encoded as a content header (AMQP 0-9-1 §4.2.6.1); for most messages
there are none. Extraction never fails, but merging raises ``ValueError`` on malformed input.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping

from mtaq.broker.rabbitmq.content import BROKER_HEADER_PREFIXES, GZIP
from mtaq.broker.rabbitmq.frames import ContentProperties, decode_scalar, encode_headers, read_table
from mtaq.model.amqp_headers import PRIORITY_HEADER

_CONTENT_HEADER = struct.Struct(">HHQH")  # class, weight, size of the body, flags
_UINT32 = struct.Struct(">I")

# Content header flags, in wire order.
_CONTENT_TYPE, _CONTENT_ENCODING, _HEADERS, _DELIVERY_MODE, _PRIORITY = (1 << bit for bit in range(15, 10, -1))
_EXPIRATION, _TIMESTAMP, _APP_ID = 1 << 8, 1 << 6, 1 << 3
_PROPERTY_FLAGS = tuple(1 << bit for bit in range(15, 1, -1))
_PROPERTY_SIZES = {_DELIVERY_MODE: 1, _PRIORITY: 1, _TIMESTAMP: 8}
_EMPTY_TABLE = bytes(4)

#: Properties that ``QueueMessage`` models or the publisher sets. RabbitMQ rejects another user's ``user_id``.
_MODELED_FLAGS = {_DELIVERY_MODE, _PRIORITY, 1 << 10, 1 << 7, 1 << 5, 1 << 4}
#: Properties dropped from delayed messages, whose timing starts afresh.
_TIMING_FLAGS = {_EXPIRATION, _TIMESTAMP}
_DEFAULT_VALUES = {_CONTENT_TYPE: b"\x10application/json", _APP_ID: b"\x04mtaq"}


def extract_extra_properties(properties: ContentProperties) -> bytes:
    """Return the properties and headers that mtaq would not reproduce itself; empty if there are none."""
    try:
        values_by_flag = dict(_iter_properties(properties.payload))
        headers = dict(read_table(values_by_flag.pop(_HEADERS, _EMPTY_TABLE)))
    except ValueError:  # another publisher may have sent a malformed table
        return b""
    if values_by_flag.get(_CONTENT_ENCODING) == bytes((len(GZIP),)) + GZIP.encode():
        del values_by_flag[_CONTENT_ENCODING]  # the body has been decompressed
    extra_values = {
        flag: value
        for flag, value in values_by_flag.items()
        if flag not in _MODELED_FLAGS and _DEFAULT_VALUES.get(flag) != value
    }
    extra_headers = {
        name: value
        for name, value in headers.items()
        if not name.startswith(tuple(prefix.encode() for prefix in BROKER_HEADER_PREFIXES))
        and not _survives_round_trip(name, value)
    }
    if extra_headers:
        extra_values[_HEADERS] = _encode_table(extra_headers)
    return _encode_content_header(0, extra_values) if extra_values.keys() - {_TIMESTAMP} else b""


def merge_extra_properties(header: bytes, extra_properties: bytes, *, delayed: bool) -> bytes:
    """Merge extra properties into a content header. Headers changed since extraction keep their new value."""
    values_by_flag, extra_values = dict(_iter_properties(header)), dict(_iter_properties(extra_properties))
    headers = dict(read_table(values_by_flag.get(_HEADERS, _EMPTY_TABLE)))
    for name, value in read_table(extra_values.pop(_HEADERS, _EMPTY_TABLE)):
        if name not in headers or decode_scalar(headers[name]) == decode_scalar(value):  # keep the original type
            headers[name] = value
    if headers:
        values_by_flag[_HEADERS] = _encode_table(headers)
    if _CONTENT_ENCODING in values_by_flag:
        extra_values.pop(_CONTENT_ENCODING, None)
    values_by_flag |= {flag: value for flag, value in extra_values.items() if not (delayed and flag in _TIMING_FLAGS)}
    return _encode_content_header(_CONTENT_HEADER.unpack_from(header)[2], values_by_flag)


def _survives_round_trip(name: bytes, value: bytes) -> bool:
    """Return whether decoding and re-encoding the header reproduces it."""
    text, scalar = name.decode(errors="replace"), decode_scalar(value)
    if text == PRIORITY_HEADER.name and isinstance(scalar, int):
        return True
    return (
        text.encode() == name and scalar is not None and encode_headers({text: scalar}) == _encode_table({name: value})
    )


def _iter_properties(payload: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the flag and raw value of each property in a content header."""
    if len(payload) < _CONTENT_HEADER.size:
        raise ValueError("invalid AMQP properties: the data is too short")
    flags, offset = _CONTENT_HEADER.unpack_from(payload)[3], _CONTENT_HEADER.size
    for flag in _PROPERTY_FLAGS:
        if not flags & flag:
            continue
        size = _PROPERTY_SIZES.get(flag, 0)
        if flag == _HEADERS:
            size = _UINT32.size + int.from_bytes(payload[offset : offset + _UINT32.size], "big")
        elif not size:
            size = 1 + int.from_bytes(payload[offset : offset + 1], "big")
        if offset + size > len(payload):
            raise ValueError("invalid AMQP properties: the data is truncated")
        yield flag, payload[offset : offset + size]
        offset += size
    if offset != len(payload):
        raise ValueError("invalid AMQP properties: trailing data")


def _encode_table(headers: Mapping[bytes, bytes]) -> bytes:
    fields = b"".join(bytes((len(name),)) + name + value for name, value in sorted(headers.items()))
    return _UINT32.pack(len(fields)) + fields


def _encode_content_header(size_bytes: int, values_by_flag: Mapping[int, bytes]) -> bytes:
    values = [values_by_flag[flag] for flag in _PROPERTY_FLAGS if flag in values_by_flag]
    return _CONTENT_HEADER.pack(60, 0, size_bytes, sum(values_by_flag)) + b"".join(values)
