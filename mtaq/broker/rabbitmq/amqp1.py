"""A minimal AMQP 1.0 codec, enough to query RabbitMQ 4 for queue members (``members.py``).

It does no I/O. Malformed input raises ``BadFrame``.
"""

from __future__ import annotations

import struct
from typing import Any

#: Size of a frame header (§2.3.1).
HEADER_BYTES = 8

_CONSTANTS_BY_TYPE_CODE: dict[int, Any] = {0x40: None, 0x41: True, 0x42: False, 0x45: []}


class BadFrame(Exception):
    """A malformed or unsupported frame."""


class Symbol(str):
    """The AMQP symbol type, as distinct from a string."""


class UnsignedByte(int):
    """The AMQP unsigned byte type."""


class Described(bytes):
    """An encoded AMQP 1.0 described type, which is a value tagged with a descriptor (§1.2)."""


def encode_described(descriptor: int, value: object) -> Described:
    """Encode *value* as a performative, section or link terminus."""
    return Described(bytes((0x00, 0x53, descriptor)) + _encode(value))


def encode_frame(body: bytes, *, sasl: bool = False) -> bytes:
    """Wrap *body* in a frame on channel 0."""
    return struct.pack(">IBBH", HEADER_BYTES + len(body), 2, int(sasl), 0) + body


def body_size(header: bytes, *, max_bytes: int) -> int:
    """Return the body size from a frame header, rejecting frames over *max_bytes*."""
    size, offset = struct.unpack(">IB", header[:5])
    if offset != 2 or not HEADER_BYTES <= size <= max_bytes:
        raise BadFrame("unexpected header")
    return int(size) - HEADER_BYTES


def decode(body: bytes) -> dict[int, Any]:
    """Decode a frame body and return its values, keyed by AMQP descriptor."""
    values: dict[int, Any] = {}
    offset = 0
    try:
        while offset < len(body):
            if body[offset] != 0:
                raise BadFrame("invalid AMQP 1.0 frame: expected a described type")
            descriptor, offset = _decode(body, offset + 1)
            values[descriptor], offset = _decode(body, offset)
    except (ValueError, LookupError, TypeError, RecursionError) as error:
        raise BadFrame(str(error)) from error
    return values


def _encode(value: object) -> bytes:
    match value:
        case None:
            return b"\x40"
        case bool():
            return b"\x41" if value else b"\x42"
        case UnsignedByte():
            return bytes((0x50, value))
        case int():
            return struct.pack(">BI", 0x70, value)
        case Described():
            return value
        case bytes():
            return struct.pack(">BI", 0xB0, len(value)) + value
        case str():
            utf8_bytes = value.encode()
            return struct.pack(">BI", 0xB3 if isinstance(value, Symbol) else 0xB1, len(utf8_bytes)) + utf8_bytes
        case list():
            items = b"".join(map(_encode, value))
            return struct.pack(">BII", 0xD0, 4 + len(items), len(value)) + items
        case dict():
            items = b"".join(_encode(key) + _encode(entry) for key, entry in value.items())
            return struct.pack(">BII", 0xD1, 4 + len(items), 2 * len(value)) + items
    raise TypeError(f"cannot encode as AMQP: {value!r}")


def _decode(data: bytes, offset: int, code: int | None = None) -> tuple[Any, int]:
    """Decode one value. The code's high nibble gives its width and the low nibble its type (§1.2)."""
    if code is None:
        code, offset = data[offset], offset + 1
    if code == 0:
        _, offset = _decode(data, offset)
        return _decode(data, offset)
    size_class, subtype = divmod(code, 16)
    if size_class < 0xA:
        end = offset + (0, 1, 2, 4, 8, 16)[size_class - 4]
        # Integers are the only fixed-width types we need, so decode all of them as integers.
        return (
            _CONSTANTS_BY_TYPE_CODE[code]
            if code in _CONSTANTS_BY_TYPE_CODE
            else int.from_bytes(data[offset:end], "big")
        ), end
    width = 4 if size_class % 2 else 1
    end = offset + width + int.from_bytes(data[offset : offset + width], "big")
    offset += width
    if end > len(data):
        raise ValueError("an AMQP value extends past the end of the frame")
    if size_class < 0xC:
        return (data[offset:end] if subtype == 0 else data[offset:end].decode()), end
    count, offset = int.from_bytes(data[offset : offset + width], "big"), offset + width
    if count > len(data):
        raise ValueError("an AMQP item count exceeds the frame size")
    item_code = None
    if size_class >= 0xE:
        item_code, offset = data[offset], offset + 1
    items = []
    for _ in range(count):
        item, offset = _decode(data, offset, item_code)
        items.append(item)
    is_map = size_class < 0xE and subtype == 1
    return (dict(zip(items[::2], items[1::2], strict=True)) if is_map else items), end
