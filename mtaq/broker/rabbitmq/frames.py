# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""A fast codec for the most frequent AMQP 0-9-1 frames: publishes, deliveries, acks and nacks (§2.3, §4.2).

``pamqp`` builds an object per frame, which costs more than the rest of a publish. Encoding raises ``ValueError`` for
names or IDs over 255 bytes; decoding a malformed frame raises ``struct.error`` or ``IndexError``.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

from pamqp.encode import field_table as write_table

from mtaq.model.amqp_headers import PRIORITY_HEADER
from mtaq.model.queue_message import QueueMessage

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
_MANDATORY_FLAG: Final = b"\x01"
_ACK_OR_NACK_FRAME: Final = struct.Struct(">BHI4sQBB")  # a whole frame: its 13 bytes are method, delivery tag and flags
_MULTIPLE_FLAG: Final = 0b01
_REQUEUE_FLAG: Final = 0b10
_LONGLONG: Final = struct.Struct(">Q")
_UINT32: Final = struct.Struct(">I")
_CONTENT_HEADER: Final = struct.Struct(">HHQH")  # class, weight, size of the body, flags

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
_DEFAULT_FLAGS: Final = _CONTENT_TYPE | _DELIVERY_MODE | _MESSAGE_ID | _TIMESTAMP | _TYPE | _APP_ID


_PRIORITY_FIELD: Final = bytes((len(PRIORITY_HEADER.name),)) + PRIORITY_HEADER.name.encode()


class ContentProperties(NamedTuple):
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
    amqp_priority: int = 0
    correlation_id: str = ""
    message_id: str = ""
    type: str = ""
    timestamp: int = 0
    payload: bytes = b""

    @property
    def headers(self) -> Mapping[str, str | int | bool]:
        """All scalar headers, including the broker's; empty if the table is malformed."""
        if not self.table:
            return {}
        try:
            decoded_value = {
                name.decode("utf-8", "replace"): decode_scalar(value) for name, value in read_table(self.table)
            }
        except ValueError:
            return {}
        return {name: value for name, value in decoded_value.items() if value is not None}

    @property
    def priority(self) -> int:
        """The publisher's original priority, which may differ from the AMQP priority."""
        if self.table.find(_PRIORITY_FIELD) >= 0:
            original_priority = PRIORITY_HEADER.read(self.headers)
            if original_priority is not None and 0 <= original_priority <= 255:
                return original_priority
        return self.amqp_priority


@lru_cache(maxsize=1024)  # there are few distinct queues
def publish_method(exchange: str, routing_key: str) -> bytes:
    """Encode ``basic.publish`` with the mandatory flag."""
    return b"".join((_PUBLISH, _encode_short_string(exchange), _encode_short_string(routing_key), _MANDATORY_FLAG))


def content_header(
    message: QueueMessage,
    size_bytes: int,
    *,
    message_id: str,
    timestamp: int,
    persistent: bool,
    encoding: str | None,
    amqp_priority: int | None = None,
) -> bytes:
    """Encode a message's content header, without any broker headers from earlier deliveries.

    Args:
        size_bytes: The body size after compression.
        timestamp: Unix time.
        encoding: The ``content_encoding``.
        amqp_priority: Overrides the message's priority, which then moves to a header. 0 is omitted, because RabbitMQ
            4.3 ranks it below no priority.
    """
    flags = _DEFAULT_FLAGS
    parts = [_JSON_CONTENT_TYPE]
    if encoding is not None:
        flags |= _CONTENT_ENCODING
        parts.append(_encode_short_string(encoding))
    headers, priority = message.headers, message.priority if amqp_priority is None else amqp_priority
    if priority != message.priority:
        headers = {**headers, PRIORITY_HEADER.name: message.priority}
    if headers:
        flags |= _HEADERS
        parts.append(encode_headers(headers))
    parts.append(b"\x02" if persistent else b"\x01")
    if priority:
        flags |= _PRIORITY
        parts.append(bytes((priority,)))
    if message.correlation_id:
        flags |= _CORRELATION_ID
        parts.append(_encode_short_string(message.correlation_id))
    parts += (
        _encode_short_string(message_id),
        _LONGLONG.pack(timestamp),
        _encode_short_string(message.type),
        _ENCODED_APP_ID,
    )
    return _CONTENT_HEADER.pack(60, 0, size_bytes, flags) + b"".join(parts)


def publish_frames(
    channel: int, method: bytes, header: bytes, body: bytes, *, chunk_bytes: int
) -> list[bytes | memoryview]:
    """Return the frames of a publish as buffers, with at most *chunk_bytes* per body frame."""
    prefix = FRAME.pack(METHOD, channel, len(method)) + method + END + FRAME.pack(HEADER, channel, len(header)) + header
    if 0 < len(body) <= chunk_bytes:
        return [prefix + END + FRAME.pack(BODY, channel, len(body)), body, END]
    parts: list[bytes | memoryview] = [prefix]
    for offset in range(0, len(body), chunk_bytes):
        chunk = memoryview(body)[offset : offset + chunk_bytes]
        parts += (END + FRAME.pack(BODY, channel, len(chunk)), chunk)
    return [*parts, END]


def ack_frame(channel: int, delivery_tag: int, *, multiple: bool) -> bytes:
    """Encode ``basic.ack``."""
    return _ACK_OR_NACK_FRAME.pack(METHOD, channel, 13, ACK, delivery_tag, _MULTIPLE_FLAG if multiple else 0, END[0])


def requeue_frame(channel: int, delivery_tag: int) -> bytes:
    """Encode a ``basic.nack`` that requeues one delivery."""
    return _ACK_OR_NACK_FRAME.pack(METHOD, channel, 13, NACK, delivery_tag, _REQUEUE_FLAG, END[0])


def read_confirm(payload: bytes) -> tuple[int, bool]:
    """Return the delivery tag and ``multiple`` flag of a ``basic.ack`` or ``basic.nack``."""
    return _LONGLONG.unpack_from(payload, 4)[0], bool(payload[12] & _MULTIPLE_FLAG)


def read_deliver(payload: bytes) -> tuple[int, bool]:
    """Return the delivery tag and ``redelivered`` flag of a ``basic.deliver``."""
    offset = 5 + payload[4]  # skip the consumer tag
    return _LONGLONG.unpack_from(payload, offset)[0], bool(payload[offset + 8] & 1)


def read_routing_key(payload: bytes) -> str:
    """Return the routing key of a ``basic.deliver``."""
    offset = 5 + payload[4] + 9  # skip the consumer tag, delivery tag and flags
    offset += 1 + payload[offset]  # skip the exchange
    return payload[offset + 1 : offset + 1 + payload[offset]].decode(errors="replace")


def read_properties(payload: bytes) -> ContentProperties:
    """Decode a content header."""
    flags: int
    _, _, size_bytes, flags = _CONTENT_HEADER.unpack_from(payload)
    offset: int = _CONTENT_HEADER.size
    content_encoding = correlation_id = message_id = message_type = ""
    table, priority, timestamp = b"", 0, 0
    if flags & _CONTENT_TYPE:
        offset += 1 + payload[offset]
    if flags & _CONTENT_ENCODING:
        content_encoding, offset = _read_short_string(payload, offset)
    if flags & _HEADERS:
        end = offset + _UINT32.size + _UINT32.unpack_from(payload, offset)[0]
        table, offset = payload[offset:end], end
    if flags & _DELIVERY_MODE:
        offset += 1
    if flags & _PRIORITY:
        priority, offset = payload[offset], offset + 1
    if flags & _CORRELATION_ID:
        correlation_id, offset = _read_short_string(payload, offset)
    if flags & _REPLY_TO:
        offset += 1 + payload[offset]
    if flags & _EXPIRATION:
        offset += 1 + payload[offset]
    if flags & _MESSAGE_ID:
        message_id, offset = _read_short_string(payload, offset)
    if flags & _TIMESTAMP:
        timestamp, offset = _LONGLONG.unpack_from(payload, offset)[0], offset + _LONGLONG.size
    if flags & _TYPE:
        message_type, offset = _read_short_string(payload, offset)
    return ContentProperties(
        size_bytes, content_encoding, table, priority, correlation_id, message_id, message_type, timestamp, payload
    )


def _read_short_string(payload: bytes, offset: int) -> tuple[str, int]:
    """Return the string at *offset*, and the offset after it."""
    end = offset + 1 + payload[offset]
    return payload[offset + 1 : end].decode("utf-8", "replace"), end


def read_table(table: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield each field's name and raw value, including its type byte.

    Raises:
        ValueError: The table is malformed.
    """
    offset = _UINT32.size
    while offset < len(table):
        name = table[offset + 1 : offset + 1 + table[offset]]
        offset += 1 + table[offset]
        type_code = table[offset : offset + 1]
        size = _VALUE_SIZES.get(type_code)
        if size is None:
            if type_code not in _LENGTH_PREFIXED_TYPES or offset + 5 > len(table):
                raise ValueError(f"invalid AMQP table: unknown type {type_code!r}")
            size = _UINT32.size + _UINT32.unpack_from(table, offset + 1)[0]
        if offset + 1 + size > len(table):
            raise ValueError("invalid AMQP table: the data is truncated")
        yield name, table[offset : offset + 1 + size]
        offset += 1 + size


def decode_scalar(value: bytes) -> str | int | bool | None:
    """Decode a string, integer or boolean from ``read_table``; return ``None`` for other types."""
    if value[:1] == b"S":
        try:
            return value[1 + _UINT32.size :].decode()
        except UnicodeDecodeError:
            return None
    number_format = _NUMBER_FORMATS.get(value[:1])
    decoded_value: int | bool | None = None if number_format is None else number_format.unpack_from(value, 1)[0]
    return decoded_value


def encode_headers(headers: Mapping[str, Any]) -> bytes:
    """Encode *headers* as a table. Values are ``Any`` because mypyc would turn an ``int``-typed ``True`` into 1."""
    fields = b""
    for name in sorted(headers):
        value = headers[name]
        if isinstance(value, str):
            fields += _encode_short_string(name) + b"S" + _encode_long_string(value)
        else:
            fields += write_table({name: value})[_UINT32.size :]
    return _UINT32.pack(len(fields)) + fields


def _encode_long_string(text: str) -> bytes:
    encoded_text = text.encode()
    return _UINT32.pack(len(encoded_text)) + encoded_text


def _encode_short_string(text: str) -> bytes:
    encoded_text = text.encode()
    if len(encoded_text) > 255:
        raise ValueError(f"name or ID of {len(encoded_text)} bytes exceeds the AMQP limit of 255")
    return _SINGLE_BYTES[len(encoded_text)] + encoded_text


#: Formats of integer and boolean table values in RabbitMQ's dialect, then the sizes of the other types.
_NUMBER_FORMATS: Final = {
    type_code.encode(): struct.Struct(f">{format_char}")
    for type_code, format_char in zip("tbBsuIilL", "?bBhHiIqq", strict=True)
}  # fmt: skip
_VALUE_SIZES: Final = {type_code: number.size for type_code, number in _NUMBER_FORMATS.items()} | {
    b"V": 0, b"f": 4, b"D": 5, b"d": 8, b"T": 8,
}  # fmt: skip
_LENGTH_PREFIXED_TYPES: Final = frozenset((b"S", b"x", b"A", b"F"))

_SINGLE_BYTES: Final = [bytes((number,)) for number in range(256)]
_JSON_CONTENT_TYPE: Final = _encode_short_string("application/json")
_ENCODED_APP_ID: Final = _encode_short_string("mtaq")
