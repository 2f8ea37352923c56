"""Preserve AMQP properties and headers that mtaq does not model.

Export, import and move keep them byte for byte, encoded as a content header (AMQP 0-9-1 §4.2.6.1); for most messages
there are none. Extraction never fails, but merging raises ``ValueError`` on malformed input.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping

from mtaq.broker.rabbitmq.content import BROKERS_OWN, GZIP
from mtaq.broker.rabbitmq.frames import PRIORITY_HEADER, Properties, plain_value, read_table, write_headers

_CONTENT = struct.Struct(">HHQH")  # class, weight, size of the body, flags
_LONG = struct.Struct(">I")

# Content header flags, in wire order.
_CONTENT_TYPE, _CONTENT_ENCODING, _HEADERS, _DELIVERY_MODE, _PRIORITY = (1 << bit for bit in range(15, 10, -1))
_EXPIRATION, _TIMESTAMP, _APP_ID = 1 << 8, 1 << 6, 1 << 3
_FLAGS = tuple(1 << bit for bit in range(15, 1, -1))
_SIZES = {_DELIVERY_MODE: 1, _PRIORITY: 1, _TIMESTAMP: 8}
_NONE = bytes(4)

#: Properties that ``QueueMessage`` models or the publisher sets. RabbitMQ rejects another user's ``user_id``.
_NAMED = {_DELIVERY_MODE, _PRIORITY, 1 << 10, 1 << 7, 1 << 5, 1 << 4}
#: Properties dropped from delayed messages, whose timing starts afresh.
_OF_ITS_TIME = {_EXPIRATION, _TIMESTAMP}
_OURS = {_CONTENT_TYPE: b"\x10application/json", _APP_ID: b"\x04mtaq"}


def others_of(properties: Properties) -> bytes:
    """Return the properties and headers that mtaq would not reproduce itself; empty if there are none."""
    try:
        parts = dict(_parts(properties.payload))
        headers = dict(read_table(parts.pop(_HEADERS, _NONE)))
    except ValueError:  # another publisher may have sent a malformed table
        return b""
    if parts.get(_CONTENT_ENCODING) == bytes((len(GZIP),)) + GZIP.encode():
        del parts[_CONTENT_ENCODING]  # the body has been decompressed
    left = {flag: value for flag, value in parts.items() if flag not in _NAMED and _OURS.get(flag) != value}
    odd = {
        name: value
        for name, value in headers.items()
        if not name.startswith(tuple(each.encode() for each in BROKERS_OWN)) and not _is_known(name, value)
    }
    if odd:
        left[_HEADERS] = _table(odd)
    return _header(0, left) if left.keys() - {_TIMESTAMP} else b""


def with_others(header: bytes, others: bytes, *, delayed: bool) -> bytes:
    """Merge extra properties into a content header. Headers changed since extraction keep their new value."""
    parts, more = dict(_parts(header)), dict(_parts(others))
    headers = dict(read_table(parts.get(_HEADERS, _NONE)))
    for name, value in read_table(more.pop(_HEADERS, _NONE)):
        if name not in headers or plain_value(headers[name]) == plain_value(value):  # keep the original type
            headers[name] = value
    if headers:
        parts[_HEADERS] = _table(headers)
    if _CONTENT_ENCODING in parts:
        more.pop(_CONTENT_ENCODING, None)
    parts |= {flag: value for flag, value in more.items() if not (delayed and flag in _OF_ITS_TIME)}
    return _header(_CONTENT.unpack_from(header)[2], parts)


def _is_known(name: bytes, value: bytes) -> bool:
    """Return whether decoding and re-encoding the header reproduces it."""
    text, plain = name.decode(errors="replace"), plain_value(value)
    if text == PRIORITY_HEADER and isinstance(plain, int):
        return True
    return text.encode() == name and plain is not None and write_headers({text: plain}) == _table({name: value})


def _parts(payload: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the flag and raw value of each property in a content header."""
    if len(payload) < _CONTENT.size:
        raise ValueError("not AMQP properties: too short")
    flags, at = _CONTENT.unpack_from(payload)[3], _CONTENT.size
    for flag in _FLAGS:
        if not flags & flag:
            continue
        size = _SIZES.get(flag, 0)
        if flag == _HEADERS:
            size = _LONG.size + int.from_bytes(payload[at : at + _LONG.size], "big")
        elif not size:
            size = 1 + int.from_bytes(payload[at : at + 1], "big")
        if at + size > len(payload):
            raise ValueError("not AMQP properties: truncated")
        yield flag, payload[at : at + size]
        at += size
    if at != len(payload):
        raise ValueError("not AMQP properties: trailing data")


def _table(headers: Mapping[bytes, bytes]) -> bytes:
    fields = b"".join(bytes((len(name),)) + name + value for name, value in sorted(headers.items()))
    return _LONG.pack(len(fields)) + fields


def _header(size_bytes: int, parts: Mapping[int, bytes]) -> bytes:
    written = [parts[flag] for flag in _FLAGS if flag in parts]
    return _CONTENT.pack(60, 0, size_bytes, sum(parts)) + b"".join(written)
