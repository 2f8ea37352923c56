# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""A fast codec for the hot AMQP 0-9-1 frames: publishes, deliveries, acks and nacks (§2.3, §4.2).

``pamqp`` builds an object per frame, which costs more than the rest of a publish. Encoding raises ``ValueError`` for
names or IDs over 255 bytes; decoding a malformed frame raises ``struct.error`` or ``IndexError``.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

from pamqp.encode import field_table as write_table

from mtaq.model.parcel import Parcel

METHOD: Final = 1
HEADER: Final = 2
BODY: Final = 3
HEARTBEAT: Final = 8
FRAME_TYPES: Final = frozenset((METHOD, HEADER, BODY, HEARTBEAT))

#: The frame header: type, channel and size. ``END`` follows the payload.
FRAME: Final = struct.Struct(">BHI")
END: Final = b"\xce"
HEARTBEAT_FRAME: Final = FRAME.pack(HEARTBEAT, 0, 0) + END

#: The class and method IDs that start a method frame's payload.
BLOCKED: Final = struct.pack(">HH", 10, 60)
UNBLOCKED: Final = struct.pack(">HH", 10, 61)
CHANNEL_OPEN_OK: Final = struct.pack(">HH", 20, 11)
CHANNEL_CLOSE: Final = struct.pack(">HH", 20, 40)
CHANNEL_CLOSE_OK: Final = struct.pack(">HH", 20, 41)
RETURN: Final = struct.pack(">HH", 60, 50)
DELIVER: Final = struct.pack(">HH", 60, 60)
ACK: Final = struct.pack(">HH", 60, 80)
NACK: Final = struct.pack(">HH", 60, 120)

_PUBLISH: Final = struct.pack(">HHH", 60, 40, 0)  # the last field is reserved
_MANDATORY: Final = b"\x01"
_SETTLEMENT: Final = struct.Struct(">BHI4sQBB")  # a whole frame: its 13 bytes are method, delivery tag and flags
_MULTIPLE: Final = 0b01
_REQUEUE: Final = 0b10
_LONGLONG: Final = struct.Struct(">Q")
_LONG: Final = struct.Struct(">I")
_CONTENT: Final = struct.Struct(">HHQH")  # class, weight, size of the body, flags

# Content header flags, in wire order.
_CONTENT_TYPE: Final = 1 << 15
_CONTENT_ENCODING: Final = 1 << 14
_HEADERS: Final = 1 << 13
_DELIVERY_MODE: Final = 1 << 12
_PRIORITY: Final = 1 << 11
_CORRELATION_ID: Final = 1 << 10
_REPLY_TO: Final = 1 << 9
_EXPIRATION: Final = 1 << 8
_MESSAGE_ID: Final = 1 << 7
_TIMESTAMP: Final = 1 << 6
_TYPE: Final = 1 << 5
_APP_ID: Final = 1 << 3
_ALWAYS: Final = _CONTENT_TYPE | _DELIVERY_MODE | _MESSAGE_ID | _TIMESTAMP | _TYPE | _APP_ID


#: Carries the original priority when the AMQP priority has to differ from it.
PRIORITY_HEADER: Final = "priority"
_PRIORITY_FIELD: Final = bytes((len(PRIORITY_HEADER),)) + PRIORITY_HEADER.encode()


class Properties(NamedTuple):
    """The content header fields that mtaq uses.

    Attributes:
        size_bytes: The body size.
        table: The undecoded headers table; empty if absent.
        amqp_priority: The AMQP ``priority``; 0 if absent.
        timestamp: The Unix time of publishing; 0 if absent.
        payload: The raw content header.
    """

    size_bytes: int
    content_encoding: str = ""
    table: bytes = b""
    ordered_by: int = 0
    correlation_id: str = ""
    message_id: str = ""
    type: str = ""
    time_s: int = 0
    payload: bytes = b""

    @property
    def headers(self) -> Mapping[str, str | int | bool]:
        """All scalar headers, including the broker's; empty if the table is malformed."""
        if not self.table:
            return {}
        try:
            found = {name.decode(errors="replace"): plain_value(value) for name, value in read_table(self.table)}
        except ValueError:
            return {}
        return {name: value for name, value in found.items() if value is not None}

    @property
    def priority(self) -> int:
        """The publisher's original priority, which may differ from the AMQP priority."""
        if self.table.find(_PRIORITY_FIELD) >= 0:
            own = self.headers.get(PRIORITY_HEADER)
            if isinstance(own, int) and 0 <= own <= 255:
                return own
        return self.ordered_by


@lru_cache(maxsize=1024)  # there are few distinct queues
def publish_method(exchange: str, key: str) -> bytes:
    """Encode ``basic.publish`` with the mandatory flag."""
    return b"".join((_PUBLISH, _short(exchange), _short(key), _MANDATORY))


def content_header(
    parcel: Parcel,
    size_bytes: int,
    *,
    message_id: str,
    time_s: int,
    persistent: bool,
    encoding: str | None,
    ordered_by: int | None = None,
) -> bytes:
    """Encode a message's content header, without any broker headers from earlier deliveries.

    Args:
        size_bytes: The body size after compression.
        timestamp: Unix time.
        encoding: The ``content_encoding``.
        amqp_priority: Overrides the message's priority, which then moves to a header. 0 is omitted, because RabbitMQ
            4.3 ranks it below no priority.
    """
    flags = _ALWAYS
    parts = [_JSON]
    if encoding is not None:
        flags |= _CONTENT_ENCODING
        parts.append(_short(encoding))
    headers, priority = parcel.headers, parcel.priority if ordered_by is None else ordered_by
    if priority != parcel.priority:
        headers = {**headers, PRIORITY_HEADER: parcel.priority}
    if headers:
        flags |= _HEADERS
        parts.append(write_headers(headers))
    parts.append(b"\x02" if persistent else b"\x01")
    if priority:
        flags |= _PRIORITY
        parts.append(bytes((priority,)))
    if parcel.correlation_id:
        flags |= _CORRELATION_ID
        parts.append(_short(parcel.correlation_id))
    parts += (_short(message_id), _LONGLONG.pack(time_s), _short(parcel.type), _APP)
    return _CONTENT.pack(60, 0, size_bytes, flags) + b"".join(parts)


def publish_frames(
    channel: int, method: bytes, header: bytes, body: bytes, *, piece_bytes: int
) -> list[bytes | memoryview]:
    """Return the frames of a publish as buffers, with at most *chunk_bytes* per body frame."""
    begin = FRAME.pack(METHOD, channel, len(method)) + method + END + FRAME.pack(HEADER, channel, len(header)) + header
    if 0 < len(body) <= piece_bytes:
        return [begin + END + FRAME.pack(BODY, channel, len(body)), body, END]
    parts: list[bytes | memoryview] = [begin]
    for at in range(0, len(body), piece_bytes):
        piece = memoryview(body)[at : at + piece_bytes]
        parts += (END + FRAME.pack(BODY, channel, len(piece)), piece)
    return [*parts, END]


def ack_frame(channel: int, delivery_tag: int, *, multiple: bool) -> bytes:
    """Encode ``basic.ack``."""
    return _SETTLEMENT.pack(METHOD, channel, 13, ACK, delivery_tag, _MULTIPLE if multiple else 0, END[0])


def requeue_frame(channel: int, delivery_tag: int) -> bytes:
    """Encode a ``basic.nack`` that requeues one delivery."""
    return _SETTLEMENT.pack(METHOD, channel, 13, NACK, delivery_tag, _REQUEUE, END[0])


def read_confirm(payload: bytes) -> tuple[int, bool]:
    """Return the delivery tag and ``multiple`` flag of a ``basic.ack`` or ``basic.nack``."""
    return _LONGLONG.unpack_from(payload, 4)[0], bool(payload[12] & _MULTIPLE)


def read_deliver(payload: bytes) -> tuple[int, bool]:
    """Return the delivery tag and ``redelivered`` flag of a ``basic.deliver``."""
    at = 5 + payload[4]  # skip the consumer tag
    return _LONGLONG.unpack_from(payload, at)[0], bool(payload[at + 8] & 1)


def read_routing_key(payload: bytes) -> str:
    """Return the routing key of a ``basic.deliver``."""
    at = 5 + payload[4] + 9  # skip the consumer tag, delivery tag and flags
    at += 1 + payload[at]  # skip the exchange
    return payload[at + 1 : at + 1 + payload[at]].decode(errors="replace")


def read_properties(payload: bytes) -> Properties:
    """Decode a content header."""
    _, _, size_bytes, flags = _CONTENT.unpack_from(payload)
    at = _CONTENT.size
    texts: dict[int, str] = {}
    table, priority, time_s = b"", 0, 0
    for flag in _READ:
        if not flags & flag:
            continue
        if flag == _HEADERS:
            end = at + _LONG.size + _LONG.unpack_from(payload, at)[0]
            table = payload[at:end]
        elif flag == _DELIVERY_MODE:
            end = at + 1
        elif flag == _PRIORITY:
            end = at + 1
            priority = payload[at]
        elif flag == _TIMESTAMP:
            end = at + _LONGLONG.size
            time_s = _LONGLONG.unpack_from(payload, at)[0]
        else:
            end = at + 1 + payload[at]
            texts[flag] = payload[at + 1 : end].decode(errors="replace")
        at = end
    text = texts.get
    return Properties(
        size_bytes=size_bytes,
        content_encoding=text(_CONTENT_ENCODING, ""),
        table=table,
        ordered_by=priority,
        correlation_id=text(_CORRELATION_ID, ""),
        message_id=text(_MESSAGE_ID, ""),
        type=text(_TYPE, ""),
        time_s=time_s,
        payload=payload,
    )


#: The properties we need, plus the earlier ones that must be skipped.
_READ: Final = (
    _CONTENT_TYPE, _CONTENT_ENCODING, _HEADERS, _DELIVERY_MODE, _PRIORITY, _CORRELATION_ID, _REPLY_TO, _EXPIRATION,
    _MESSAGE_ID, _TIMESTAMP, _TYPE,
)  # fmt: skip


def read_table(table: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield each field's name and raw value, including its type byte.

    Raises:
        ValueError: The table is malformed.
    """
    at = _LONG.size
    while at < len(table):
        name = table[at + 1 : at + 1 + table[at]]
        at += 1 + table[at]
        kind = table[at : at + 1]
        size = _VALUE_SIZES.get(kind)
        if size is None:
            if kind not in _WITH_LENGTH or at + 5 > len(table):
                raise ValueError(f"not an AMQP table: unknown type {kind!r}")
            size = _LONG.size + _LONG.unpack_from(table, at + 1)[0]
        if at + 1 + size > len(table):
            raise ValueError("not an AMQP table: truncated")
        yield name, table[at : at + 1 + size]
        at += 1 + size


def plain_value(value: bytes) -> str | int | bool | None:
    """Decode a string, integer or boolean from ``read_table``; return ``None`` for other types."""
    if value[:1] == b"S":
        try:
            return value[1 + _LONG.size :].decode()
        except UnicodeDecodeError:
            return None
    number = _NUMBERS.get(value[:1])
    found: int | bool | None = None if number is None else number.unpack_from(value, 1)[0]
    return found


def write_headers(headers: Mapping[str, Any]) -> bytes:
    """Encode *headers* as a table. Values are ``Any`` because mypyc would turn an ``int``-typed ``True`` into 1."""
    fields = b"".join(
        _short(name) + b"S" + _long(value) if isinstance(value, str) else write_table({name: value})[_LONG.size :]
        for name, value in sorted(headers.items())
    )
    return _LONG.pack(len(fields)) + fields


def _long(text: str) -> bytes:
    encoded = text.encode()
    return _LONG.pack(len(encoded)) + encoded


def _short(text: str) -> bytes:
    encoded = text.encode()
    if len(encoded) > 255:
        raise ValueError(f"name or ID of {len(encoded)} bytes exceeds the AMQP limit of 255")
    return _OCTETS[len(encoded)] + encoded


#: Formats of integer and boolean table values in RabbitMQ's dialect, then the sizes of the other types.
_NUMBERS: Final = {
    kind.encode(): struct.Struct(f">{form}")
    for kind, form in zip("tbBsuIilL", "?bBhHiIqq", strict=True)
}  # fmt: skip
_VALUE_SIZES: Final = {kind: number.size for kind, number in _NUMBERS.items()} | {
    b"V": 0, b"f": 4, b"D": 5, b"d": 8, b"T": 8,
}  # fmt: skip
_WITH_LENGTH: Final = frozenset((b"S", b"x", b"A", b"F"))

_OCTETS: Final = [bytes((number,)) for number in range(256)]
_JSON: Final = _short("application/json")
_APP: Final = _short("mtaq")
