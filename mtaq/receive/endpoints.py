# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The addresses, TLS state and authenticated user of an inbound connection.

A trusted proxy's PROXY header overrides the socket's addresses and TLS state. A client certificate from a CA that the
port trusts authenticates the client.
"""

from __future__ import annotations

import asyncio
import ssl
from functools import lru_cache

from mtaq.model.ip import parse_unmapped_ip
from mtaq.model.message import ConnectionInfo, TlsInfo
from mtaq.net.certificates import ServerTls
from mtaq.receive.proxy import ProxyHeader


class Endpoints:
    """The endpoints of one connection.

    Attributes:
        remote: The client's IP and port.
        local: The IP and port that the client connected to.
        proxy: The proxy's IP and port, if any.
        tls: The client's TLS details, if TLS is active.
        user: The authenticated user, if any.
    """

    __slots__ = ("local", "proxy", "remote", "tls", "user")

    def __init__(self, remote_address: tuple[str, int], local_address: tuple[str, int]) -> None:
        self.remote = remote_address
        self.local = local_address
        self.proxy: tuple[str, int] | None = None
        self.tls: TlsInfo | None = None
        self.user: str | None = None

    def record_tls(self, tls: ServerTls, session: ssl.SSLObject) -> None:
        """Record the negotiated TLS parameters and the user named by the client certificate."""
        self.tls = tls.session_info(session)
        self.user = tls.peer_user(session)

    def apply_proxy_header(self, header: ProxyHeader) -> None:
        """Adopt the client details from a trusted proxy's header."""
        self.proxy = self.remote
        self.remote = header.source or self.remote
        self.local = header.destination or self.local
        self.tls = header.tls or self.tls

    def info(self, helo: str) -> ConnectionInfo:
        """Return the connection details for the message JSON and logs."""
        return ConnectionInfo(
            local_ip=self.local[0],
            local_port=self.local[1],
            remote_ip=self.remote[0],
            remote_port=self.remote[1],
            helo=helo,
            tls=self.tls,
            user=self.user,
            proxy=self.proxy,
        )


def get_endpoints(transport: asyncio.BaseTransport) -> Endpoints | None:
    """Return the endpoints of *transport*, or ``None`` if the client has already disconnected."""
    remote_address, local_address = transport.get_extra_info("peername"), transport.get_extra_info("sockname")
    if not remote_address or not local_address:
        return None
    return Endpoints(
        (normalize_ip(remote_address[0]), remote_address[1]), (normalize_ip(local_address[0]), local_address[1])
    )


@lru_cache(maxsize=1024)  # the same clients reconnect often
def normalize_ip(address: str) -> str:
    """Normalize an IP address: unwrap IPv4-mapped IPv6 and strip the zone."""
    return str(parse_unmapped_ip(address.partition("%")[0]))
