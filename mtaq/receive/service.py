# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The SMTP server of one process: listening ports, open connections, timeouts and shutdown.

A single sweep per second enforces all timeouts, so commands need no timers. On shutdown, running transactions finish
and other clients get a 421.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from mtaq.net.certificates import ServerTls
from mtaq.protocols.smtp import codes
from mtaq.receive.connection import OpenConnections, SmtpConnection
from mtaq.receive.connection_services import ConnectionServices, ServerResources
from mtaq.receive.endpoints import normalize_ip
from mtaq.receive.intake import IntakeOptions
from mtaq.receive.listener import Acceptor, HandshakeOptions
from mtaq.receive.policy import PortPolicy
from mtaq.receive.proxy import ProxyHeader
from mtaq.runtime.tasks import cancel_and_wait
from mtaq.telemetry.event_types import PROXY_REFUSED
from mtaq.telemetry.metrics import counter, gauge

SWEEP_INTERVAL_S: Final = 1.0
#: When file descriptors run out, connections idle for this long are closed in batches.
MIN_IDLE_S: Final = 5.0
IDLE_CLOSE_BATCH: Final = 10
#: Maximum connections listed by ``mtaq show``.
MAX_LISTED_CONNECTIONS: Final = 5000

SESSIONS: Final = counter("mtaq_sessions", "SMTP sessions opened by clients.")
PROXY_HEADERS_REJECTED: Final = counter(
    "mtaq_proxy_headers_refused", "Proxy connections closed for a missing or invalid PROXY header."
)
SESSIONS_OPEN: Final = gauge("mtaq_sessions_open", "Currently open SMTP sessions.")


@dataclass(frozen=True, slots=True, kw_only=True)
class ListeningPort:
    """An inherited listening socket and its configuration.

    Attributes:
        sock: Bound, listening and non-blocking.
        number: The port number.
        policy: The policy for its connections.
        tls: The TLS setup, if the port has a certificate.
        implicit_tls: Whether TLS starts before the greeting.
    """

    sock: socket.socket
    number: int
    policy: PortPolicy
    tls: ServerTls | None
    implicit_tls: bool


class SmtpServer:
    """Accepts mail on a set of ports until stopped.

    Attributes:
        services: Shared by all connections.
        connections: The open connections.
    """

    def __init__(self, options: IntakeOptions, resources: ServerResources, *, slot_wait_s: float) -> None:
        self.loop = asyncio.get_running_loop()
        self.services = ConnectionServices(options, resources)
        self.connections = OpenConnections(self.loop)
        self._slots = resources.slots
        self._slot_wait_s = slot_wait_s
        self._acceptors: list[Acceptor] = []
        self._policies: dict[int, PortPolicy] = {}
        self._session_numbers = itertools.count(1)
        self._session_prefix = f"{int(resources.clock().timestamp()):x}"
        self._sweep_timer: asyncio.TimerHandle | None = None

    # Lifecycle.

    def start(self, ports: list[ListeningPort]) -> None:
        """Accept connections on *ports*."""
        self.configure(
            {port.number: port.policy for port in ports}, {port.number: port.tls for port in ports if port.tls}
        )
        for port in ports:
            acceptor = Acceptor(
                port.sock,
                partial(self._create_connection, port.number),
                slots=self._slots,
                is_proxy=partial(self._is_proxy, port.number),
                is_allowed=partial(self._is_allowed, port.number),
                on_bad_header=self._on_bad_proxy_header,
                handshake=partial(self._get_handshake_options, port.number) if port.implicit_tls else None,
                wait_s=self._slot_wait_s,
                close_idle=self._close_idle_connections,
            )
            acceptor.start()
            self._acceptors.append(acceptor)
        self._sweep_connections()

    def configure(self, policies: Mapping[int, PortPolicy], tls: Mapping[int, ServerTls]) -> None:
        """Apply new policies and certificates to future connections."""
        self._policies.update(policies)
        self.services.tls_by_port.update(tls)

    async def stop(self, grace_s: float) -> None:
        """Stop accepting, give running transactions *grace_s* seconds to finish, and send other clients a 421."""
        self.services.stopping = True
        for acceptor in self._acceptors:
            acceptor.stop()
        for connection in list(self.connections.all):
            if not connection.is_busy:
                connection.finish(codes.SHUTTING_DOWN)
        deadline = self.loop.time() + grace_s
        while any(connection.is_busy for connection in self.connections.all) or self.services.tasks:
            if self.loop.time() >= deadline:
                break
            await asyncio.sleep(0.05)
        for connection in list(self.connections.all):
            connection.finish(codes.SHUTTING_DOWN)
        await asyncio.sleep(0)
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        for connection in list(self.connections.all):
            connection.abort()
        await cancel_and_wait(*self.services.tasks)
        self._update_metrics()

    def show(self, topic: str) -> list[dict[str, Any]]:
        """Return this process's rows for ``mtaq show connections``, or an empty list for any other topic."""
        if topic != "connections":
            return []
        now = self.loop.time()
        return [
            connection.status_row(now) for connection in itertools.islice(self.connections.all, MAX_LISTED_CONNECTIONS)
        ]

    def _is_proxy(self, port: int, peer_ip: str) -> bool:
        proxies = self._policies[port].options.smtp_proxy
        return bool(proxies) and proxies.contains(peer_ip)

    def _is_allowed(self, port: int, remote_ip: str, slot: int) -> bool:
        """Return whether the client may start an implicit TLS handshake."""
        return self.services.check_connection(self._policies[port], normalize_ip(remote_ip), slot) is None

    def _close_idle_connections(self) -> None:
        """Close the longest-idle connections to free file descriptors."""
        cutoff = self.loop.time() - MIN_IDLE_S
        idle_connections = [
            candidate
            for candidate in self.connections.all
            if not candidate.is_busy and candidate.progress.last_activity_at < cutoff
        ]
        for connection in heapq.nsmallest(
            IDLE_CLOSE_BATCH, idle_connections, key=lambda candidate: candidate.progress.last_activity_at
        ):
            connection.close_reason = "out of file descriptors"
            connection.finish(codes.TIMEOUT)

    def _get_handshake_options(self, port: int) -> HandshakeOptions:
        return HandshakeOptions(self.services.tls_by_port[port].context, self._policies[port].handshake_timeout_s)

    def _create_connection(
        self, port: int, slot: int | None, header: ProxyHeader | None, early_talker: bool
    ) -> SmtpConnection:
        session_id = f"{self._session_prefix}-{next(self._session_numbers)}"
        return SmtpConnection(
            self.services, self.connections, self._policies[port], slot, session_id, header, early_talker=early_talker
        )

    def _on_bad_proxy_header(self, peer_ip: str, peer_port: int, reason: str) -> None:
        PROXY_HEADERS_REJECTED.inc()
        self.services.events.write(PROXY_REFUSED, peer_ip=normalize_ip(peer_ip), peer_port=peer_port, reason=reason)

    def _sweep_connections(self) -> None:
        now = self.loop.time()
        for connection in list(self.connections.all):
            connection.check_deadlines(now)
        self._update_metrics()
        self._sweep_timer = self.loop.call_later(SWEEP_INTERVAL_S, self._sweep_connections)

    def _update_metrics(self) -> None:
        """Update the session metrics in a batch, which is cheaper than once per session."""
        if self.connections.new_count:
            SESSIONS.inc(self.connections.new_count)
            self.connections.new_count = 0
        SESSIONS_OPEN.set(len(self.connections.all))
