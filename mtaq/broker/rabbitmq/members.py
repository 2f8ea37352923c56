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
from mtaq.broker.rabbitmq.amqp1 import HEADER, BadFrame, Octet, Symbol, body_size, decode, described, frame
from mtaq.broker.rabbitmq.link import Link

_TIMEOUT_S = 10.0
_LARGEST_FRAME = 65_536
_PLENTY = 100_000  # more than any realistic number of queues

# Performatives and sections by descriptor (AMQP 1.0 §2.7, §3.2, §3.5, §5.3.3).
_OPEN, _BEGIN, _ATTACH, _FLOW, _TRANSFER, _DETACH, _END, _CLOSE = 0x10, 0x11, 0x12, 0x13, 0x14, 0x16, 0x17, 0x18
_SOURCE, _TARGET, _SASL_INIT, _SASL_OUTCOME, _PROPERTIES, _VALUE = 0x28, 0x29, 0x41, 0x44, 0x73, 0x77


async def queue_members(link: Link, address: RabbitMQAddress, queues: Sequence[str]) -> Mapping[str, frozenset[str]]:
    """Return the nodes that replicate each quorum queue, omitting any not known within the timeout."""
    found: dict[str, frozenset[str]] = {}
    with contextlib.suppress(BadFrame, OSError, EOFError, LookupError, ValueError):  # TimeoutError is an OSError
        async with asyncio.timeout(_TIMEOUT_S):
            reader, writer = await link.bare_stream()
            try:
                asking = _Asking(reader, writer)
                await asking.begin(address)
                for queue in queues:
                    told = await asking.get(f"/queues/{quote(queue, safe='')}")
                    if isinstance(told, dict) and told["type"] == "quorum":
                        found[queue] = frozenset(told["replicas"])
                await asking.end()
            finally:
                writer.transport.abort()
    return found


class _Asking:
    """A connection with one session and one pair of links."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._asked = 0

    async def begin(self, address: RabbitMQAddress) -> None:
        """Authenticate and attach the links."""
        await self._agree(3)  # SASL
        login = f"\0{address.user}\0{address.password}".encode()
        self._writer.write(frame(described(_SASL_INIT, [Symbol("PLAIN"), login]), sasl=True))
        if (await self._next(_SASL_OUTCOME))[_SASL_OUTCOME][0] != 0:
            raise BadFrame("authentication failed")
        await self._agree(0)
        self._send(_OPEN, "mtaq", f"vhost:{address.vhost}", _LARGEST_FRAME)
        self._send(_BEGIN, None, 0, _PLENTY, _PLENTY)
        paired = {Symbol("paired"): True}
        for handle, source, target in ((0, "mtaq", "/management"), (1, "/management", "mtaq")):
            ends = described(_SOURCE, [source]), described(_TARGET, [target])
            first = 0 if handle == 0 else None  # the sender counts deliveries
            self._send(
                _ATTACH,
                "mtaq",
                handle,
                handle == 1,
                Octet(1),
                Octet(0),
                *ends,
                None,
                None,
                first,
                None,
                None,
                None,
                paired,
            )
        self._send(_FLOW, None, _PLENTY, 0, _PLENTY, 1, None, _PLENTY)
        await self._next(_FLOW)  # wait for link credit

    async def get(self, path: str) -> Any:
        """Return the resource at *path*, or an error string."""
        number, self._asked = self._asked, self._asked + 1
        request = described(_PROPERTIES, [number, None, path, "GET", "$me"]) + described(_VALUE, None)
        self._send(_TRANSFER, 0, number, b"%d" % number, 0, True, payload=request)
        return (await self._next(_TRANSFER))[_VALUE]

    async def end(self) -> None:
        """Close cleanly, to avoid a warning in RabbitMQ's log."""
        self._send(_CLOSE)
        await self._next(_CLOSE)

    async def _agree(self, protocol: int) -> None:
        header = b"AMQP" + bytes((protocol, 1, 0, 0))
        self._writer.write(header)
        if await self._reader.readexactly(len(header)) != header:
            raise BadFrame("unexpected protocol header")

    def _send(self, performative: int, *fields: object, payload: bytes = b"") -> None:
        self._writer.write(frame(described(performative, list(fields)) + payload))

    async def _next(self, wanted: int) -> dict[int, Any]:
        """Read frames until *performative* arrives; return its fields and sections by descriptor."""
        while True:
            size = body_size(await self._reader.readexactly(HEADER), most=_LARGEST_FRAME)
            parts = decode(await self._reader.readexactly(size))
            if wanted in parts:
                return parts
            if parts.keys() & {_DETACH, _END, _CLOSE}:
                raise BadFrame("the broker closed the session")
