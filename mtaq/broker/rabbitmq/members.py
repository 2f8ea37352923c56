"""Query quorum queue membership over AMQP 1.0, which RabbitMQ 4 serves on the same port.

AMQP 0-9-1 does not expose it. Requests such as ``GET /queues/NAME`` go to the ``/management`` address over a link pair.
Failures give an incomplete result rather than an error.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import quote

from mtaq.broker.address import RabbitMQAddress
from mtaq.broker.rabbitmq.amqp1 import (
    HEADER_BYTES,
    BadFrame,
    Symbol,
    UnsignedByte,
    body_size,
    decode,
    encode_described,
    encode_frame,
)
from mtaq.broker.rabbitmq.link import AmqpLink

_TIMEOUT_S = 10.0
_MAX_FRAME_BYTES = 65_536
_LINK_CREDIT = 100_000  # more than any realistic number of queues

# Performatives and sections by descriptor (AMQP 1.0 §2.7, §3.2, §3.5, §5.3.3).
_OPEN, _BEGIN, _ATTACH, _FLOW, _TRANSFER, _DETACH, _END, _CLOSE = 0x10, 0x11, 0x12, 0x13, 0x14, 0x16, 0x17, 0x18
_SOURCE, _TARGET, _SASL_INIT, _SASL_OUTCOME, _PROPERTIES, _VALUE = 0x28, 0x29, 0x41, 0x44, 0x73, 0x77


async def queue_members(
    link: AmqpLink, address: RabbitMQAddress, queues: Sequence[str]
) -> Mapping[str, frozenset[str]]:
    """Return the nodes that replicate each quorum queue, omitting queues whose lookup times out."""
    members: dict[str, frozenset[str]] = {}
    with contextlib.suppress(BadFrame, OSError, EOFError, LookupError, ValueError):  # TimeoutError is an OSError
        async with asyncio.timeout(_TIMEOUT_S):
            reader, writer = await link.open_raw_stream()
            try:
                session = _ManagementSession(reader, writer)
                await session.open(address)
                for queue in queues:
                    info = await session.get(f"/queues/{quote(queue, safe='')}")
                    if isinstance(info, dict) and info["type"] == "quorum":
                        members[queue] = frozenset(info["replicas"])
                await session.close()
            finally:
                writer.transport.abort()
    return members


class _ManagementSession:
    """An AMQP 1.0 connection for management requests, with one session and one pair of links."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._request_count = 0

    async def open(self, address: RabbitMQAddress) -> None:
        """Authenticate and attach the links."""
        await self._exchange_protocol_header(3)  # SASL
        credentials = f"\0{address.user}\0{address.password}".encode()
        self._writer.write(encode_frame(encode_described(_SASL_INIT, [Symbol("PLAIN"), credentials]), sasl=True))
        if (await self._read_until(_SASL_OUTCOME))[_SASL_OUTCOME][0] != 0:
            raise BadFrame("authentication failed")
        await self._exchange_protocol_header(0)
        self._send(_OPEN, "mtaq", f"vhost:{address.vhost}", _MAX_FRAME_BYTES)
        self._send(_BEGIN, None, 0, _LINK_CREDIT, _LINK_CREDIT)
        link_properties = {Symbol("paired"): True}
        for handle, source, target in ((0, "mtaq", "/management"), (1, "/management", "mtaq")):
            source_and_target = encode_described(_SOURCE, [source]), encode_described(_TARGET, [target])
            initial_delivery_count = 0 if handle == 0 else None  # the sender counts deliveries
            self._send(
                _ATTACH,
                "mtaq",
                handle,
                handle == 1,
                UnsignedByte(1),
                UnsignedByte(0),
                *source_and_target,
                None,
                None,
                initial_delivery_count,
                None,
                None,
                None,
                link_properties,
            )
        self._send(_FLOW, None, _LINK_CREDIT, 0, _LINK_CREDIT, 1, None, _LINK_CREDIT)
        await self._read_until(_FLOW)  # wait for link credit

    async def get(self, path: str) -> Any:
        """Return the resource at *path*, or an error string."""
        request_id, self._request_count = self._request_count, self._request_count + 1
        request = encode_described(_PROPERTIES, [request_id, None, path, "GET", "$me"]) + encode_described(_VALUE, None)
        self._send(_TRANSFER, 0, request_id, b"%d" % request_id, 0, True, payload=request)
        return (await self._read_until(_TRANSFER))[_VALUE]

    async def close(self) -> None:
        """Close cleanly, to avoid a warning in RabbitMQ's log."""
        self._send(_CLOSE)
        await self._read_until(_CLOSE)

    async def _exchange_protocol_header(self, protocol: int) -> None:
        header = b"AMQP" + bytes((protocol, 1, 0, 0))
        self._writer.write(header)
        if await self._reader.readexactly(len(header)) != header:
            raise BadFrame("the broker sent an unexpected protocol header")

    def _send(self, performative: int, *fields: object, payload: bytes = b"") -> None:
        self._writer.write(encode_frame(encode_described(performative, list(fields)) + payload))

    async def _read_until(self, performative: int) -> dict[int, Any]:
        """Read frames until the given AMQP performative arrives; return that frame's values, keyed by descriptor."""
        while True:
            size = body_size(await self._reader.readexactly(HEADER_BYTES), max_bytes=_MAX_FRAME_BYTES)
            values_by_descriptor = decode(await self._reader.readexactly(size))
            if performative in values_by_descriptor:
                return values_by_descriptor
            if values_by_descriptor.keys() & {_DETACH, _END, _CLOSE}:
                raise BadFrame("the broker closed the session")
