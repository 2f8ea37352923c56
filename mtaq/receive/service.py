# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Reception in one process: its ports, its open connections, its deadlines, its end.

Knows every connection; one sweep a second looks after all time-outs, so a command costs no timer. Stopping lets
transactions under way finish and answers everybody else 421.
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
#: Who has been silent for so long may be closed for the sake of others, and how many are at a time.
IDLE_S: Final = 5.0
AT_ONCE: Final = 10
#: With more sessions than this, several usually get a reply in one turn of the event loop.
FEW_SESSIONS: Final = 4
#: Connections shown at once.
MOST_SHOWN: Final = 5000

SESSIONS: Final = counter("mtaq_sessions", "SMTP sessions opened by clients.")
SESSIONS_REFUSED: Final = counter("mtaq_sessions_refused", "Connections answered with a refusal at once.", ("code",))

PROXY_HEADERS_REFUSED: Final = counter(
    "mtaq_proxy_headers_refused", "Proxies closed for a missing or wrong PROXY header."
)
SESSIONS_OPEN: Final = gauge("mtaq_sessions_open", "SMTP sessions open now.")


@dataclass(frozen=True, slots=True, kw_only=True)
class Port:
    """One listening socket, handed down by whoever bound it.

    Attributes:
        sock: Bound and listening, non-blocking.
        number: The port.
        policy: What holds for connections accepted here.
        tls: Its certificate; ``None`` when it has none.
        implicit_tls: TLS from the first byte.
    """

    sock: socket.socket
    number: int
    policy: PortPolicy
    tls: ServerTls | None
    implicit_tls: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Facilities:
    """What reception is given: adapters, and what the processes of an instance share.

    Attributes:
        broker: Where messages go.
        watch: How it is.
        slots: The caps on connections.
        state: What operators change while we run.
        rates: Messages per minute, by client.
        counts: Misdeeds, by client.
        domains: Judge of the domains in envelopes.
        memory: The budget of content in this process.
        store: The message store, if received content goes there.
        events: The log.
        clock: Timezone-aware.
        now: Seconds, the same clock in all processes of the instance.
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
    """Accepts mail on some ports until stopped.

    Attributes:
        envelopes: Answers MAIL and RCPT.
        logins: Answers AUTH.
        intake: Answers content.
        memory: The budget of content.
        most_held_bytes: Of a content that is still coming; more goes to the message store.
        events: The log.
        tasks: What runs on when its connection is gone.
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

    # Life.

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
        """Use these from the next connection on; those that are open keep what they began with."""
        self._policies.update(policies)
        self._tls.update(tls)

    async def stop(self, grace_s: float) -> None:
        """Accept nothing more, let transactions under way finish for *grace_s* seconds, answer everybody else 421."""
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
        """Return what this process has to say of ``connections``; of anything else nothing."""
        if what != "connections":
            return []
        now = self.loop.time()
        return [connection.shown(now) for connection in itertools.islice(self._connections, MOST_SHOWN)]

    def _is_proxy(self, port: int, peer_ip: str) -> bool:
        proxies = self._policies[port].options.smtp_proxy
        return bool(proxies) and proxies.contains(peer_ip)

    def _admits(self, port: int, remote_ip: str, slot: int) -> bool:
        """May this client begin a handshake? It can be told nothing before."""
        return self.refuse_connection(self._policies[port], plain_ip(remote_ip), slot) is None

    def _close_idle(self) -> None:
        """Somebody cannot be accepted for want of descriptors: those go who have been silent longest between mails."""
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
        """Write the numbers of sessions to where metrics are read; too dear to be done for each of them."""
        if self._new_sessions:
            SESSIONS.inc(self._new_sessions)
            self._new_sessions = 0
        SESSIONS_OPEN.set(len(self._connections))

    # What connections ask.

    def refuse_connection(
        self, policy: PortPolicy, remote_ip: str, slot: int | None, *, is_proxy: bool = False
    ) -> Reply | None:
        """
        Return why a client is turned away before its greeting; the order is the contract's.

        Args:
            policy: Of the port.
            remote_ip: The client's address, not its proxy's.
            slot: Its slot; ``None`` when there was none.
            is_proxy: It is a trusted proxy that speaks for itself; the range is for its clients.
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
        """Return the TLS of a port that has it."""
        return self._tls[policy.port]

    def store_incoming(
        self, session: ServerSession, content: IncomingContent, transaction: MailTransaction
    ) -> IncomingMail:
        """Begin to store a content that is coming in."""
        assert self._store is not None
        lines = ContentLines(
            session.options.repairs,
            dotted=isinstance(content, DataContent),
            binary=transaction.body == "binarymime",
        )
        return IncomingMail(transaction, self._store.begin(), lines, max_size_bytes=session.options.max_size_bytes)

    def not_stored(self, error: StoreError, session_id: str) -> Reply:
        """Log that the message store did not take a content, and return what its client hears."""
        self.events.write(STORE_LOST, session_id=session_id, reason=str(error))
        return not_kept(error)

    def send_replies(self, connection: SmtpConnection) -> None:
        """Have the replies of *connection* written; among many sessions, behind the work of this turn of the loop.

        A write is a long way through the kernel, and wakes the client. Between two commands it would push what both
        need out of the processor's caches.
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

    # What connections report.

    def opened(self, connection: SmtpConnection) -> None:
        """A client connected."""
        self._new_sessions += 1
        self._connections.add(connection)

    def refused(self, connection: SmtpConnection, reply: Reply) -> None:
        """A client was turned away before its greeting."""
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
        """A connection is gone; one line tells its story."""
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
