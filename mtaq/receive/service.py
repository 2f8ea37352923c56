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

from mtaq.broker.health import BrokerWatch
from mtaq.broker.port import Broker
from mtaq.limits.memory import MemoryBudget
from mtaq.model.errors import StoreError
from mtaq.model.reply import Reply
from mtaq.net.certificates import ServerTls
from mtaq.net.counters import CountTable
from mtaq.net.slots import Slots
from mtaq.receive.clients import Misdeeds, is_abuse
from mtaq.receive.connection import SmtpConnection
from mtaq.receive.domains import DomainCheck
from mtaq.receive.endpoints import plain_ip
from mtaq.receive.envelope import EnvelopeDesk
from mtaq.receive.evidence import Evidence
from mtaq.receive.incoming import IncomingMail, not_kept
from mtaq.receive.intake import Intake, IntakeOptions
from mtaq.receive.listener import Acceptor, Handshake
from mtaq.receive.logins import LoginDesk
from mtaq.receive.malformed import tell_malformed
from mtaq.receive.policy import PortPolicy
from mtaq.receive.proxy import ProxyHeader
from mtaq.smtp import codes
from mtaq.smtp.content_lines import ContentLines
from mtaq.smtp.data import DataContent, IncomingContent
from mtaq.smtp.server_events import MailTransaction
from mtaq.smtp.server_session import ServerSession
from mtaq.state.state import State
from mtaq.store.content import MessageStore
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter, gauge
from mtaq.telemetry.vocabulary import PROXY_REFUSED, SESSION_CLOSED, SESSION_REFUSED, STORE_LOST

T = TypeVar("T")

SWEEP_S: Final = 1.0
#: When file descriptors run out, connections idle for this long are closed in batches.
IDLE_S: Final = 5.0
AT_ONCE: Final = 10
#: Replies are batched per event loop iteration when more sessions than this are open.
FEW_SESSIONS: Final = 4
#: Maximum connections listed by ``mtaq show``.
MOST_SHOWN: Final = 5000

SESSIONS: Final = counter("mtaq_sessions", "SMTP sessions opened by clients.")
SESSIONS_REFUSED: Final = counter("mtaq_sessions_refused", "Connections rejected before the greeting.", ("code",))

PROXY_HEADERS_REFUSED: Final = counter(
    "mtaq_proxy_headers_refused", "Proxy connections closed for a missing or invalid PROXY header."
)
SESSIONS_OPEN: Final = gauge("mtaq_sessions_open", "Currently open SMTP sessions.")


@dataclass(frozen=True, slots=True, kw_only=True)
class Port:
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
class Facilities:
    """The resources that the SMTP server depends on.

    Attributes:
        broker: The message queues.
        watch: Monitors the broker's health.
        slots: The instance's connection slots.
        state: The runtime rules.
        rates: Messages per minute, by client.
        counts: Failed logins and abusive sessions, by client.
        domains: Validates envelope domains.
        memory: This process's memory budget for content.
        store: The message store, if it is used for inbound mail.
        events: The event log.
        clock: Timezone-aware wall clock.
        now: A clock in seconds that is shared by all processes.
    """

    broker: Broker
    watch: BrokerWatch
    slots: Slots
    state: State
    rates: CountTable
    counts: CountTable
    domains: DomainCheck
    memory: MemoryBudget
    store: MessageStore | None = None
    events: EventLog
    clock: Callable[[], datetime]
    now: Callable[[], float]


class ReceptionService:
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

    def __init__(self, options: IntakeOptions, facilities: Facilities, *, slot_wait_s: float) -> None:
        given = facilities
        self.loop = asyncio.get_running_loop()
        self.stopping = False
        self.memory = given.memory
        self.most_held_bytes = options.store_above
        self._store = given.store
        self._broker_watch = given.watch
        self._slots = given.slots
        self._state = given.state
        self._slot_wait_s = slot_wait_s
        self.events = given.events
        self._misdeeds = Misdeeds(counts=given.counts, state=given.state, now=given.now)
        self.logins = LoginDesk(misdeeds=self._misdeeds, events=given.events)
        evidence = Evidence(
            options.refused, broker=given.broker, watch=self.watch, server_id=options.server_id,
            clock=given.clock,
        )  # fmt: skip
        self.envelopes = EnvelopeDesk(
            addresses=given.state,
            rates=given.rates,
            domains=given.domains,
            evidence=evidence,
            events=given.events,
            now=given.now,
        )
        self.intake = Intake(
            options,
            broker=given.broker,
            addresses=given.state,
            evidence=evidence,
            store=given.store,
            events=given.events,
            clock=given.clock,
        )
        self._acceptors: list[Acceptor] = []
        self._policies: dict[int, PortPolicy] = {}
        self._tls: dict[int, ServerTls] = {}
        self._connections: set[SmtpConnection] = set()
        self.tasks: set[asyncio.Task[Any]] = set()
        self._session_numbers = itertools.count(1)
        self._session_prefix = f"{int(given.clock().timestamp()):x}"
        self._sweeper: asyncio.TimerHandle | None = None
        self._new_sessions = 0
        self._replying: list[SmtpConnection] = []

    # Lifecycle.

    def start(self, ports: list[Port]) -> None:
        """Accept connections on *ports*."""
        self.configure({port.number: port.policy for port in ports}, {p.number: p.tls for p in ports if p.tls})
        for port in ports:
            acceptor = Acceptor(
                port.sock,
                partial(self._connection, port.number),
                slots=self._slots,
                is_proxy=partial(self._is_proxy, port.number),
                admits=partial(self._admits, port.number),
                header_refused=self._header_refused,
                handshake=partial(self._handshake, port.number) if port.implicit_tls else None,
                wait_s=self._slot_wait_s,
                make_room=self._close_idle,
            )
            acceptor.start()
            self._acceptors.append(acceptor)
        self._sweep()

    def configure(self, policies: Mapping[int, PortPolicy], tls: Mapping[int, ServerTls]) -> None:
        """Apply new policies and certificates to future connections."""
        self._policies.update(policies)
        self._tls.update(tls)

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
        if self._sweeper is not None:
            self._sweeper.cancel()
        for connection in list(self._connections):
            connection.abort()
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        self._count()

    def show(self, what: str) -> list[dict[str, Any]]:
        """Return this process's rows for ``connections``; other topics have none."""
        if what != "connections":
            return []
        now = self.loop.time()
        return [connection.shown(now) for connection in itertools.islice(self._connections, MOST_SHOWN)]

    def _is_proxy(self, port: int, peer_ip: str) -> bool:
        proxies = self._policies[port].options.smtp_proxy
        return bool(proxies) and proxies.contains(peer_ip)

    def _admits(self, port: int, remote_ip: str, slot: int) -> bool:
        """Return whether the client may start an implicit TLS handshake."""
        return self.refuse_connection(self._policies[port], plain_ip(remote_ip), slot) is None

    def _close_idle(self) -> None:
        """Close the longest-idle connections to free file descriptors."""
        longest = self.loop.time() - IDLE_S
        idle = [each for each in self._connections if not each.is_busy and each.progress.heard_at < longest]
        for connection in heapq.nsmallest(AT_ONCE, idle, key=lambda each: each.progress.heard_at):
            connection.close_reason = "out of descriptors"
            connection.finish(codes.TIMEOUT)

    def _handshake(self, port: int) -> Handshake:
        return Handshake(self._tls[port].context, self._policies[port].handshake_timeout_s)

    def _connection(self, port: int, slot: int | None, header: ProxyHeader | None, spoke_early: bool) -> SmtpConnection:
        session_id = f"{self._session_prefix}-{next(self._session_numbers)}"
        return SmtpConnection(self, self._policies[port], slot, session_id, header, spoke_early=spoke_early)

    def _header_refused(self, peer_ip: str, peer_port: int, reason: str) -> None:
        PROXY_HEADERS_REFUSED.inc()
        self.events.write(PROXY_REFUSED, peer_ip=plain_ip(peer_ip), peer_port=peer_port, reason=reason)

    def _sweep(self) -> None:
        now = self.loop.time()
        for connection in list(self._connections):
            connection.check_deadlines(now)
        self._count()
        self._sweeper = self.loop.call_later(SWEEP_S, self._sweep)

    def _count(self) -> None:
        """Update the session metrics in a batch, which is cheaper than once per session."""
        if self._new_sessions:
            SESSIONS.inc(self._new_sessions)
            self._new_sessions = 0
        SESSIONS_OPEN.set(len(self._connections))

    # Services for connections.

    def refuse_connection(
        self, policy: PortPolicy, remote_ip: str, slot: int | None, *, is_proxy: bool = False
    ) -> Reply | None:
        """Return a rejection if the client may not connect, otherwise ``None``. The order of checks is documented.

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
        blocked = self._state.block_for(remote_ip) is not None
        return policy.refuse_connection(remote_ip, self._broker_watch.state, blocked=blocked, any_ip=is_proxy)

    def tls(self, policy: PortPolicy) -> ServerTls:
        """Return the TLS setup of a port that has a certificate."""
        return self._tls[policy.port]

    def store_incoming(
        self, session: ServerSession, content: IncomingContent, transaction: MailTransaction
    ) -> IncomingMail:
        """Start streaming incoming content to the message store."""
        assert self._store is not None
        lines = ContentLines(
            session.options.repairs,
            dotted=isinstance(content, DataContent),
            binary=transaction.body == "binarymime",
        )
        return IncomingMail(transaction, self._store.begin(), lines, max_size_bytes=session.options.max_size_bytes)

    def not_stored(self, error: StoreError, session_id: str) -> Reply:
        """Log a message store failure and return the reply for the client."""
        self.events.write(STORE_LOST, session_id=session_id, reason=str(error))
        return not_kept(error)

    def send_replies(self, connection: SmtpConnection) -> None:
        """Send a connection's replies; under load, defer them to the end of the event loop iteration.

        Interleaving writes with command processing would thrash the CPU caches.
        """
        if len(self._connections) <= FEW_SESSIONS:
            connection.send_replies()
            return
        if not self._replying:
            self.loop.call_soon(self._send_all_replies)
        self._replying.append(connection)

    def _send_all_replies(self) -> None:
        replying, self._replying = self._replying, []
        for connection in replying:
            connection.send_replies()

    def watch(self, task: asyncio.Task[None]) -> None:
        """Keep *task* running even when its connection is gone."""
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    def release(self, slot: int) -> None:
        """Free a connection slot."""
        self._slots.release(slot)

    # Connection events.

    def opened(self, connection: SmtpConnection) -> None:
        """Register a new connection."""
        self._new_sessions += 1
        self._connections.add(connection)

    def refused(self, connection: SmtpConnection, reply: Reply) -> None:
        """Log and count a connection that was rejected before the greeting."""
        SESSIONS_REFUSED.labels(str(reply.code)).inc()
        facts = connection.facts()
        self.events.write(
            SESSION_REFUSED,
            session_id=connection.session_id,
            peer_ip=facts.remote_ip,
            peer_port=facts.remote_port,
            proxy_ip=facts.proxy[0] if facts.proxy else None,
            local_ip=facts.local_ip,
            local_port=facts.local_port,
            reply_code=reply.code,
            enhanced_code=reply.status,
            reason=reply.text,
        )

    def closed(self, connection: SmtpConnection, error: Exception | None) -> None:
        """Unregister a closed connection and log its summary."""
        if connection not in self._connections:
            return
        self._connections.discard(connection)
        facts = connection.facts()
        farewell = connection.session.farewell
        if farewell is not None and not farewell.is_positive and is_abuse(farewell, facts):
            block = connection.policy.options.smtp_protection
            self.watch(self.loop.create_task(self._misdeeds.abused(facts.remote_ip, block=block)))
        if connection.session.refused:
            tell_malformed(connection.session.refused, connection.session_id, facts, self.events)
        self.events.write(
            SESSION_CLOSED,
            session_id=connection.session_id,
            peer_ip=facts.remote_ip,
            peer_port=facts.remote_port,
            proxy_ip=facts.proxy[0] if facts.proxy else None,
            local_ip=facts.local_ip,
            local_port=facts.local_port,
            helo=facts.helo,
            tls_version=facts.tls.version if facts.tls else None,
            session_messages=connection.messages,
            duration_ms=int((self.loop.time() - connection.progress.opened_at) * 1000),
            reason=connection.close_reason or (str(error) if error else None),
        )
