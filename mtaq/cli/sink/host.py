"""The state that all connections to one sink address share: profile, faults and limits."""

from __future__ import annotations

import ssl
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from typing import Any

from mtaq.cli.sink.addresses import SinkAddress
from mtaq.cli.sink.faults import FaultInjector
from mtaq.cli.sink.profile import Profile
from mtaq.cli.sink.record import SinkRecorder, SinkSessionInfo
from mtaq.model.ip import parse_unmapped_ip
from mtaq.model.reply import Reply, reply
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.server_events import MessageComplete
from mtaq.protocols.smtp.server_options import SessionOptions

MINUTE_S = 60.0

TOO_MANY_CONNECTIONS = reply(421, "4.7.0", "too many connections from your address")
TOO_MANY_MESSAGES = reply(421, "4.7.0", "too many messages on this connection")
RATE_LIMITED = reply(451, "4.7.1", "too many messages in a minute from your address")


class ClientLimits:
    """Enforces the connection and message limits of one listening address.

    ``accepted`` is the total number of connections so far. ``open`` counts each client's open connections.
    """

    def __init__(self, profile: Profile) -> None:
        self.accepted = 0
        self.open: Counter[str] = Counter()
        self._profile = profile
        self._start_times: defaultdict[str, deque[float]] = defaultdict(deque)

    def on_connect(self, client_ip: str) -> Reply | None:
        """Count a new connection, and return a rejection reply if the client has too many open.

        The caller must call ``on_disconnect`` later, even if the connection was rejected.
        """
        self.accepted += 1
        self.open[client_ip] += 1
        limit = self._profile.connections
        return TOO_MANY_CONNECTIONS if limit is not None and self.open[client_ip] > limit else None

    def on_disconnect(self, client_ip: str) -> None:
        """Count a connection as closed."""
        self.open[client_ip] -= 1
        if not self.open[client_ip]:
            del self.open[client_ip]

    def on_transaction(self, client_ip: str, message_number: int, now: float) -> Reply | None:
        """Count a new transaction, or return a rejection if it exceeds a limit. Rejected ones are not counted.

        Args:
            message_number: The number of the transaction on its connection, from 1.
            now: The monotonic time in seconds.
        """
        profile = self._profile
        if profile.messages is not None and message_number > profile.messages:
            return TOO_MANY_MESSAGES
        if profile.rate is None:
            return None
        start_times = self._start_times[client_ip]
        while start_times and start_times[0] <= now - MINUTE_S:
            start_times.popleft()
        if len(start_times) >= profile.rate:
            return RATE_LIMITED
        start_times.append(now)
        return None


class SinkHost:
    """The simulated mail server at one listening address.

    Attributes:
        connections: The shutdown callback of each open connection.
    """

    def __init__(
        self,
        record: SinkRecorder,
        profile: Profile,
        faults: FaultInjector,
        context: ssl.SSLContext | None,
        *,
        implicit_tls: bool,
    ) -> None:
        """Set up the simulated server.

        TLS is offered only if *context* is given. It uses STARTTLS unless *implicit_tls* is true.
        """
        self.record = record
        self.profile = profile
        self.faults = faults
        self.context = context
        self.implicit_tls = implicit_tls
        self.options = _build_session_options(profile, offers_tls=context is not None)
        self.limits = ClientLimits(profile)
        self.connections: set[Callable[[], None]] = set()

    @property
    def is_plain(self) -> bool:
        """Whether the fast path can be used: no TLS, faults, limits or detailed logging."""
        return not self.faults and self.profile.is_plain and not self.record.log_all and self.context is None

    def accept_message(self, get_info: Callable[[], SinkSessionInfo], message: MessageComplete) -> Reply:
        """Store the message and return the reply. If it cannot be written, the client is told to retry."""
        try:
            file_name = self.record.store_message(get_info, message.transaction, message.content)
        except OSError as error:
            print(f"not stored: {error}", file=sys.stderr)
            return codes.TRY_LATER
        return reply(250, "2.6.0", f"trial mail stored as {file_name}") if self.record.is_trial else codes.ACCEPTED


def _build_session_options(profile: Profile, *, offers_tls: bool) -> SessionOptions:
    return SessionOptions(
        hostname=profile.hostname,
        max_size_bytes=profile.max_size_bytes,
        max_recipients=profile.max_recipients,
        strict_addresses=False,
        starttls=offers_tls and "STARTTLS" not in profile.without,
        auth_mechanisms=("PLAIN", "LOGIN") if profile.logins is not None else (),
        dsn="DSN" not in profile.without,
        requiretls=offers_tls and "REQUIRETLS" not in profile.without,
    )


def build_session_info(connection: str, sockname: Any, peername: Any) -> SinkSessionInfo:
    """Describe a connection by its socket addresses. *peername* is ``None`` if the client has already left."""
    (local_ip, local_port), (remote_ip, remote_port) = to_socket_address(sockname), to_socket_address(peername)
    return SinkSessionInfo(
        connection=connection, local_ip=local_ip, local_port=local_port, remote_ip=remote_ip, remote_port=remote_port
    )


def to_socket_address(sockaddr: Any) -> SinkAddress:
    """Convert a socket name to an address, unwrapping IPv4-mapped IPv6 addresses."""
    return SinkAddress(str(parse_unmapped_ip(sockaddr[0])), sockaddr[1]) if sockaddr else SinkAddress("", 0)
