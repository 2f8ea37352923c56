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
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Final, TypeVar

from mtaq.broker.health import BrokerHealth
from mtaq.broker.port import Broker
from mtaq.feedback.incoming import IncomingFeedback
from mtaq.feedback.unverified import UnverifiedLinker
from mtaq.limits.memory import MemoryBudget
from mtaq.localdb.logins import LoginFailureStore
from mtaq.model.errors import StoreError
from mtaq.model.reply import Reply
from mtaq.net.certificates import ServerTls
from mtaq.net.counters import CountTable
from mtaq.net.slots import ConnectionSlots
from mtaq.receive.clients import AbuseTracker, is_abuse
from mtaq.receive.connection import SmtpConnection
from mtaq.receive.domains import DomainCheck
from mtaq.receive.endpoints import normalize_ip
from mtaq.receive.envelope import EnvelopeHandler
from mtaq.receive.incoming import StreamedMessage, store_error_reply
from mtaq.receive.intake import Intake, IntakeOptions
from mtaq.receive.listener import Acceptor, HandshakeOptions
from mtaq.receive.logins import AuthHandler
from mtaq.receive.malformed import log_malformed_commands
from mtaq.receive.policy import PortPolicy
from mtaq.receive.proxy import ProxyHeader
from mtaq.receive.rejected_mail import RejectedMailSaver
from mtaq.receive.senders import SenderGuard
from mtaq.smtp import codes
from mtaq.smtp.content_lines import ContentDecoder
from mtaq.smtp.data import DataContent, IncomingContent
from mtaq.smtp.server_events import MailTransaction
from mtaq.smtp.server_session import ServerSession
from mtaq.state.state import State
from mtaq.store.content import MessageStore
from mtaq.telemetry.event_types import PROXY_REFUSED, SESSION_CLOSED, SESSION_REFUSED, STORE_LOST
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter, gauge
from mtaq.telemetry.tasks import cancel_and_wait

T = TypeVar("T")

SWEEP_INTERVAL_S: Final = 1.0
#: When file descriptors run out, connections idle for this long are closed in batches.
MIN_IDLE_S: Final = 5.0
IDLE_CLOSE_BATCH: Final = 10
#: Replies are batched per event loop iteration when more sessions than this are open.
REPLY_BATCHING_THRESHOLD: Final = 4
#: Maximum connections listed by ``mtaq show``.
MAX_LISTED_CONNECTIONS: Final = 5000

SESSIONS: Final = counter("mtaq_sessions", "SMTP sessions opened by clients.")
SESSIONS_REJECTED: Final = counter("mtaq_sessions_refused", "Connections rejected before the greeting.", ("code",))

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


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerResources:
    """The resources that the SMTP server depends on.

    Attributes:
        broker: The message queues.
        broker_watch: Monitors the broker's health.
        slots: The instance's connection slots.
        state: The runtime rules.
        rates: Messages per minute, by client.
        abuse_counts: Failed logins and abusive sessions, by client.
        login_failures: Failed logins, including those on other hosts.
        domains: Validates envelope domains.
        memory: This process's memory budget for content.
        store: The message store, if it is used for inbound mail.
        senders: Enforces sender permissions and quotas.
        feedback: Handles mail to ``feedback-address``, if that is set.
        linker: Links unverified reports to their messages, if there is a history.
        events: The event log.
        clock: Timezone-aware wall clock.
        now: A clock in seconds that is shared by all processes.
    """

    broker: Broker
    broker_watch: BrokerHealth
    slots: ConnectionSlots
    state: State
    rates: CountTable
    abuse_counts: CountTable
    login_failures: LoginFailureStore
    domains: DomainCheck
    memory: MemoryBudget
    store: MessageStore | None = None
    senders: SenderGuard | None = None
    feedback: IncomingFeedback | None = None
    linker: UnverifiedLinker | None = None
    events: EventLog
    clock: Callable[[], datetime]
    now: Callable[[], float]


class SmtpServer:
    """Accepts mail on a set of ports until stopped.

    Attributes:
        envelopes: Handles MAIL and RCPT.
        logins: Handles AUTH.
        intake: Handles complete messages.
        memory: The memory budget for content.
        store_threshold: Incoming content beyond this many bytes is streamed to the message store.
        events: The event log.
        tasks: Tasks that may outlive their connection.
    """

    def __init__(self, options: IntakeOptions, resources: ServerResources, *, slot_wait_s: float) -> None:
        shared_resources = resources
        self.loop = asyncio.get_running_loop()
        self.stopping = False
        self.memory = shared_resources.memory
        self.store_threshold = options.store_threshold
        self._store = shared_resources.store
        self._broker_health = shared_resources.broker_watch
        self._slots = shared_resources.slots
        self._state = shared_resources.state
        self._slot_wait_s = slot_wait_s
        self.events = shared_resources.events
        self._abuse_tracker = AbuseTracker(
            counts=shared_resources.abuse_counts,
            state=shared_resources.state,
            now=shared_resources.now,
            failures=shared_resources.login_failures,
        )
        self.logins = AuthHandler(abuse_tracker=self._abuse_tracker, events=shared_resources.events)
        rejected_mail = RejectedMailSaver(
            options.refused, broker=shared_resources.broker, track_task=self.track_task, server_id=options.server_id,
            clock=shared_resources.clock,
        )  # fmt: skip
        self.envelopes = EnvelopeHandler(
            state=shared_resources.state,
            rates=shared_resources.rates,
            domains=shared_resources.domains,
            rejected_mail=rejected_mail,
            senders=shared_resources.senders,
            feedback=shared_resources.feedback,
            events=shared_resources.events,
            now=shared_resources.now,
        )
        self.intake = Intake(
            options,
            broker=shared_resources.broker,
            state=shared_resources.state,
            rejected_mail=rejected_mail,
            store=shared_resources.store,
            senders=shared_resources.senders,
            feedback=shared_resources.feedback,
            linker=shared_resources.linker,
            events=shared_resources.events,
            clock=shared_resources.clock,
        )
        self._acceptors: list[Acceptor] = []
        self._policies: dict[int, PortPolicy] = {}
        self._tls_by_port: dict[int, ServerTls] = {}
        self._connections: set[SmtpConnection] = set()
        self.tasks: set[asyncio.Task[Any]] = set()
        self._session_numbers = itertools.count(1)
        self._session_prefix = f"{int(shared_resources.clock().timestamp()):x}"
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._new_session_count = 0
        self._connections_with_replies: list[SmtpConnection] = []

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
        self._tls_by_port.update(tls)

    async def stop(self, grace_s: float) -> None:
        """Stop accepting, give running transactions *grace_s* seconds to finish, and send other clients a 421."""
        self.stopping = True
        for acceptor in self._acceptors:
            acceptor.stop()
        for connection in list(self._connections):
            if not connection.is_busy:
                connection.finish(codes.SHUTTING_DOWN)
        deadline = self.loop.time() + grace_s
        while any(connection.is_busy for connection in self._connections) or self.tasks:
            if self.loop.time() >= deadline:
                break
            await asyncio.sleep(0.05)
        for connection in list(self._connections):
            connection.finish(codes.SHUTTING_DOWN)
        await asyncio.sleep(0)
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        for connection in list(self._connections):
            connection.abort()
        await cancel_and_wait(*self.tasks)
        self._update_metrics()

    def show(self, topic: str) -> list[dict[str, Any]]:
        """Return this process's rows for ``mtaq show connections``, or an empty list for any other topic."""
        if topic != "connections":
            return []
        now = self.loop.time()
        return [
            connection.status_row(now) for connection in itertools.islice(self._connections, MAX_LISTED_CONNECTIONS)
        ]

    def _is_proxy(self, port: int, peer_ip: str) -> bool:
        proxies = self._policies[port].options.smtp_proxy
        return bool(proxies) and proxies.contains(peer_ip)

    def _is_allowed(self, port: int, remote_ip: str, slot: int) -> bool:
        """Return whether the client may start an implicit TLS handshake."""
        return self.check_connection(self._policies[port], normalize_ip(remote_ip), slot) is None

    def _close_idle_connections(self) -> None:
        """Close the longest-idle connections to free file descriptors."""
        cutoff = self.loop.time() - MIN_IDLE_S
        idle_connections = [
            candidate
            for candidate in self._connections
            if not candidate.is_busy and candidate.progress.last_activity_at < cutoff
        ]
        for connection in heapq.nsmallest(
            IDLE_CLOSE_BATCH, idle_connections, key=lambda candidate: candidate.progress.last_activity_at
        ):
            connection.close_reason = "out of file descriptors"
            connection.finish(codes.TIMEOUT)

    def _get_handshake_options(self, port: int) -> HandshakeOptions:
        return HandshakeOptions(self._tls_by_port[port].context, self._policies[port].handshake_timeout_s)

    def _create_connection(
        self, port: int, slot: int | None, header: ProxyHeader | None, early_talker: bool
    ) -> SmtpConnection:
        session_id = f"{self._session_prefix}-{next(self._session_numbers)}"
        return SmtpConnection(self, self._policies[port], slot, session_id, header, early_talker=early_talker)

    def _on_bad_proxy_header(self, peer_ip: str, peer_port: int, reason: str) -> None:
        PROXY_HEADERS_REJECTED.inc()
        self.events.write(PROXY_REFUSED, peer_ip=normalize_ip(peer_ip), peer_port=peer_port, reason=reason)

    def _sweep_connections(self) -> None:
        now = self.loop.time()
        for connection in list(self._connections):
            connection.check_deadlines(now)
        self._update_metrics()
        self._sweep_timer = self.loop.call_later(SWEEP_INTERVAL_S, self._sweep_connections)

    def _update_metrics(self) -> None:
        """Update the session metrics in a batch, which is cheaper than once per session."""
        if self._new_session_count:
            SESSIONS.inc(self._new_session_count)
            self._new_session_count = 0
        SESSIONS_OPEN.set(len(self._connections))

    # Services for connections.

    def check_connection(
        self, policy: PortPolicy, remote_ip: str, slot: int | None, *, is_proxy: bool = False
    ) -> Reply | None:
        """Return a rejection if the client may not connect, otherwise ``None``.

        docs/guide/access-control.md gives the order of the checks.

        Args:
            policy: The port's policy.
            remote_ip: The client's IP, not its proxy's.
            slot: The connection slot, or ``None`` if none was free.
            is_proxy: Whether this is a trusted proxy's own connection, which is exempt from ``smtp-range``.
        """
        if self.stopping:
            return codes.SHUTTING_DOWN
        if slot is None:
            return codes.TOO_MANY_CONNECTIONS
        if not self._slots.claim(slot, remote_ip, policy.options.smtp_connections_per_ip):
            return codes.TOO_MANY_FROM_CLIENT
        block = self._state.find_block(remote_ip)
        return policy.check_connection(remote_ip, self._broker_health.state, block=block, skip_range_check=is_proxy)

    def tls(self, policy: PortPolicy) -> ServerTls:
        """Return the TLS setup of a port that has a certificate."""
        return self._tls_by_port[policy.port]

    def start_streaming(
        self, session: ServerSession, content: IncomingContent, transaction: MailTransaction
    ) -> StreamedMessage:
        """Start streaming incoming content to the message store."""
        assert self._store is not None
        decoder = ContentDecoder(
            session.options.repairs,
            dot_stuffed=isinstance(content, DataContent),
            binary=transaction.body == "binarymime",
        )
        return StreamedMessage(
            transaction, self._store.open_writer(), decoder, max_size_bytes=session.options.max_size_bytes
        )

    def handle_store_error(self, error: StoreError, session_id: str) -> Reply:
        """Log a message store failure and return the reply for the client."""
        self.events.write(STORE_LOST, session_id=session_id, reason=str(error))
        return store_error_reply(error)

    def send_replies(self, connection: SmtpConnection) -> None:
        """Send a connection's replies; under load, defer them to the end of the event loop iteration.

        Interleaving writes with command processing would thrash the CPU caches.
        """
        if len(self._connections) <= REPLY_BATCHING_THRESHOLD:
            connection.send_replies()
            return
        if not self._connections_with_replies:
            self.loop.call_soon(self._send_all_replies)
        self._connections_with_replies.append(connection)

    def _send_all_replies(self) -> None:
        connections, self._connections_with_replies = self._connections_with_replies, []
        for connection in connections:
            connection.send_replies()

    def track_task(self, task: asyncio.Task[None]) -> None:
        """Keep *task* running even when its connection is gone."""
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    def release_slot(self, slot: int) -> None:
        """Free a connection slot."""
        self._slots.release(slot)

    # Connection events.

    def on_opened(self, connection: SmtpConnection) -> None:
        """Register a new connection."""
        self._new_session_count += 1
        self._connections.add(connection)

    def on_rejected(self, connection: SmtpConnection, reply: Reply) -> None:
        """Log and count a connection that was rejected before the greeting."""
        SESSIONS_REJECTED.labels(str(reply.code)).inc()
        info = connection.info()
        self.events.write(
            SESSION_REFUSED,
            session_id=connection.session_id,
            peer_ip=info.remote_ip,
            peer_port=info.remote_port,
            proxy_ip=info.proxy[0] if info.proxy else None,
            local_ip=info.local_ip,
            local_port=info.local_port,
            reply_code=reply.code,
            enhanced_code=reply.status,
            reason=reply.text,
        )

    def on_closed(self, connection: SmtpConnection, error: Exception | None) -> None:
        """Unregister a closed connection and log its summary."""
        if connection not in self._connections:
            return
        self._connections.discard(connection)
        info = connection.info()
        final_reply = connection.session.final_reply
        if final_reply is not None and not final_reply.is_positive and is_abuse(final_reply, info):
            block = connection.policy.options.smtp_protection
            self.track_task(self.loop.create_task(self._abuse_tracker.record_abuse(info.remote_ip, block=block)))
        if connection.session.rejected_commands:
            log_malformed_commands(connection.session.rejected_commands, connection.session_id, info, self.events)
        self.events.write(
            SESSION_CLOSED,
            session_id=connection.session_id,
            peer_ip=info.remote_ip,
            peer_port=info.remote_port,
            proxy_ip=info.proxy[0] if info.proxy else None,
            local_ip=info.local_ip,
            local_port=info.local_port,
            helo=info.helo,
            tls_version=info.tls.version if info.tls else None,
            session_messages=connection.messages,
            duration_ms=int((self.loop.time() - connection.progress.opened_at) * 1000),
            reason=connection.close_reason or (str(error) if error else None),
        )
