"""A self-reconnecting AMQP connection, and translation of client library errors.

``aio_pika.RobustConnection`` retries every second, rotating through the nodes. Channels are opened on the underlying
``aiormq`` connection and are not restored, so their users must reopen them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import quote

from aio_pika import RobustConnection
from aio_pika.exceptions import CONNECTION_EXCEPTIONS
from aiormq.abc import AbstractConnection
from aiormq.channel import Channel
from aiormq.connection import (
    TCPTransportFactory,
    TLSTransportFactory,
    TransportFactory,
)
from aiormq.exceptions import InvalidFrameError
from yarl import URL

from mtaq.broker.address import RabbitMQAddress
from mtaq.broker.options import BrokerOptions
from mtaq.broker.rabbitmq.log_filter import short_url
from mtaq.broker.rabbitmq.wire import Wire
from mtaq.model.errors import BrokerUnavailable, describe_error
from mtaq.version import __version__

_LOG = logging.getLogger(__name__)

#: Timeout for an AMQP RPC. A quorum queue's leader election can take seconds.
RPC_TIMEOUT_S = 20.0

_RECONNECT_DELAY_S = 1
_POLL_INTERVAL_S = 0.05
_CLOSE_TIMEOUT_S = 5.0


@contextlib.contextmanager
def translate_errors(action: str) -> Iterator[None]:
    """Convert client library exceptions to ``BrokerUnavailable``, prefixed with *action*."""
    try:
        yield
    except TimeoutError as error:
        raise BrokerUnavailable(f"{action}: {str(error) or 'the broker is not responding'}") from error
    except CONNECTION_EXCEPTIONS as error:
        raise BrokerUnavailable(f"{action}: {describe_error(error)}") from error
    except asyncio.CancelledError as error:
        # aiormq raises CancelledError in waiters when the connection drops, so check for a real cancellation.
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise
        raise BrokerUnavailable(f"{action}: connection lost") from error


class AmqpLink:
    """A publishing or consuming connection, opened on first use."""

    def __init__(self, address: RabbitMQAddress, options: BrokerOptions, purpose: str) -> None:
        self._address = address
        self._url = connection_url(address, options)
        self._nodes = _NodeRotation(address, options.connect_timeout_s)
        self._timeout_s = options.connect_timeout_s
        self._properties = {
            "connection_name": f"{options.name} {purpose}",
            "product": "mtaq",
            "version": __version__,
            "information": "",
        }
        self._connection: RobustConnection | None = None
        self._open_lock = asyncio.Lock()

    @property
    def is_open(self) -> bool:
        """Whether the link has been opened, even if it is currently down."""
        return self._connection is not None

    @property
    def is_up(self) -> bool:
        """Whether the link is currently connected."""
        return self._get_active_connection() is not None

    @property
    def is_blocked(self) -> bool:
        """Whether the broker has sent ``connection.blocked``."""
        wire = self._nodes.wire
        return wire is not None and wire.is_blocked

    @property
    def blocked_reason(self) -> str:
        """The broker's reason for blocking the connection."""
        wire = self._nodes.wire
        return wire.blocked_reason if wire is not None else ""

    @property
    def nodes(self) -> tuple[tuple[str, int], ...]:
        """The node of the current or most recent connection; all configured nodes if there has been none yet."""
        return self._address.nodes if self._nodes.current is None else (self._nodes.current,)

    @property
    def server_version(self) -> tuple[int, ...]:
        """The broker's version, such as ``(3, 10, 8)``; empty when unknown."""
        connection = self._get_active_connection()
        version_text = str(connection.server_properties.get("version", "")) if connection is not None else ""
        return tuple(int(part) for part in version_text.split(".") if part.isdigit())

    @property
    def server_product(self) -> str:
        """The broker's product name; empty when unknown."""
        connection = self._get_active_connection()
        return str(connection.server_properties.get("product", "")) if connection is not None else ""

    async def open(self) -> None:
        """Connect if not already open. The link then reconnects automatically.

        Raises:
            BrokerUnavailable: No node responded in time, or authentication failed.
        """
        async with self._open_lock:
            if self._connection is None:
                self._connection = await self._connect()

    async def wait_until_up(self) -> None:
        """Wait indefinitely for a connection."""
        while not self.is_up:  # noqa: ASYNC110  # aio_pika's event stays set briefly after a disconnect
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def channel(self, *, confirms: bool) -> Channel:
        """Open a channel on the current connection.

        Raises:
            BrokerUnavailable: The connection is down or unresponsive.
        """
        channel, _ = await self.channel_with_wire(confirms=confirms)
        return channel

    async def channel_with_wire(self, *, confirms: bool) -> tuple[Channel, Wire]:
        """Open a channel and return it with its connection's ``Wire``."""
        connection, wire = self._get_active_connection(), self._nodes.wire
        if connection is None or wire is None:
            raise BrokerUnavailable(f"not connected to {self._address}")
        with translate_errors("cannot open a channel"):
            # Avoid aiormq's timeout: it uses wait_for, which can swallow a cancellation before Python 3.12.
            async with asyncio.timeout(RPC_TIMEOUT_S):
                channel = await connection.channel(publisher_confirms=confirms, on_return_raises=False)
        assert isinstance(channel, Channel)
        return channel, wire

    async def close(self) -> None:
        """Close the connection within a few seconds. Never raises."""
        connection, self._connection = self._connection, None
        if connection is not None:
            with contextlib.suppress(*CONNECTION_EXCEPTIONS):
                async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                    await connection.close()

    def _get_active_connection(self) -> AbstractConnection | None:
        robust_connection = self._connection
        if robust_connection is None or robust_connection.transport is None or not robust_connection.connected.is_set():
            return None
        connection = robust_connection.transport.connection
        return connection if connection.is_opened else None

    async def _connect(self) -> RobustConnection:
        connection = _Connection(self._url, self._nodes, self._properties)
        with translate_errors(f"cannot connect to {self._address}"):
            try:
                await connection.connect(timeout=self._timeout_s)
            except BaseException as error:
                await connection.close()
                if isinstance(error, InvalidFrameError) and "Connection.OpenOk" in str(error):
                    # aiormq discards the broker's reason, so list the likely causes.
                    raise BrokerUnavailable(
                        f"cannot connect to {self._address}: access denied to vhost {self._address.vhost!r}; it "
                        "does not exist (rabbitmqctl add_vhost), or the user has no permissions for it "
                        "(set_permissions -p)"
                    ) from error
                raise
        return connection


class _Connection(RobustConnection):
    """An ``aio_pika`` connection that logs the node in use rather than the first configured node."""

    def __init__(self, url: URL, nodes: _NodeRotation, properties: Mapping[str, Any]) -> None:
        super().__init__(url, client_properties=dict(properties), reconnect_interval=_RECONNECT_DELAY_S)
        self.kwargs["transport_factory"] = self._nodes = nodes
        self._was_connected = False

    async def _on_connected(self) -> None:
        if self.transport is not None and self._nodes.current is not None:
            host, port = self._nodes.current
            connection = self.transport.connection
            connection.url = connection.url.with_host(host).with_port(port)
            if self._was_connected:
                _LOG.info("reconnected to %s", short_url(connection))
        self._was_connected = True
        await super()._on_connected()


class _NodeRotation(TransportFactory):
    """Connects to cluster nodes in round-robin order.

    Attributes:
        wire: The ``Wire`` of the latest connection.
        current: That connection's node.
    """

    def __init__(self, address: RabbitMQAddress, timeout_s: float) -> None:
        self.wire: Wire | None = None
        self.current: tuple[str, int] | None = None
        self._nodes = address.nodes
        self._factory = TLSTransportFactory() if address.tls else TCPTransportFactory()
        self._timeout_s = timeout_s / len(address.nodes)
        self._attempt_count = 0

    async def create(self, url: URL, **kwargs: Any) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        failures: dict[str, Exception] = {}
        for _ in self._nodes:
            host, port = self._nodes[self._attempt_count % len(self._nodes)]
            self._attempt_count += 1
            try:
                async with asyncio.timeout(self._timeout_s):
                    reader, writer = await self._factory.create(url.with_host(host).with_port(port), **kwargs)
                self.wire = Wire(writer.transport)
                self.current = host, port
                return reader, writer
            except OSError as error:  # aiormq's connection errors and TimeoutError are OSErrors as well
                failures[f"{host}:{port}"] = error
        if len(failures) == 1:
            raise next(iter(failures.values()))
        summary = "; ".join(f"{node}: {describe_error(error)}" for node, error in failures.items())
        raise ConnectionError(summary) from next(iter(failures.values()))


def connection_url(address: RabbitMQAddress, options: BrokerOptions) -> URL:
    """Return the ``aio_pika`` URL for the first node."""
    host, port = address.nodes[0]
    credentials = f"{quote(address.user, safe='')}:{quote(address.password, safe='')}"
    url = URL(
        f"{'amqps' if address.tls else 'amqp'}://{credentials}@{f'[{host}]' if ':' in host else host}:{port}"
        f"/{quote(address.vhost, safe='')}",
        encoded=True,
    )
    query = dict(address.parameters) | {"heartbeat": str(options.heartbeat_s)}
    return url.with_query(query if options.verify else query | {"no_verify_ssl": "1"})
