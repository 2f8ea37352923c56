# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""What the SMTP connections of one process share: admission, the command handlers, memory, tasks and the log."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from mtaq.broker.health import BrokerHealth
from mtaq.broker.port import Broker
from mtaq.feedback.incoming import IncomingFeedback
from mtaq.feedback.unverified import UnverifiedLinker
from mtaq.limits.counters import CountTable
from mtaq.limits.memory import MemoryBudget
from mtaq.limits.slots import ConnectionSlots
from mtaq.model.errors import StoreError
from mtaq.model.message import ConnectionInfo
from mtaq.model.reply import Reply
from mtaq.net.certificates import ServerTls
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.content_lines import ContentDecoder
from mtaq.protocols.smtp.data import DataContent, IncomingContent
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.protocols.smtp.server_session import ServerSession
from mtaq.receive.clients import AbuseTracker, is_abuse
from mtaq.receive.domains import DomainCheck
from mtaq.receive.envelope import EnvelopeHandler
from mtaq.receive.incoming import StreamedMessage, store_error_reply
from mtaq.receive.intake import Intake, IntakeOptions
from mtaq.receive.logins import AuthHandler
from mtaq.receive.malformed import log_malformed_commands
from mtaq.receive.policy import PortPolicy
from mtaq.receive.rejected_mail import RejectedMailSaver
from mtaq.receive.senders import SenderGuard
from mtaq.rules.state import State
from mtaq.storage.content.store import MessageStore
from mtaq.storage.logins.local import LoginFailureStore
from mtaq.telemetry.event_types import SESSION_CLOSED, SESSION_REFUSED, STORE_LOST
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter

SESSIONS_REJECTED: Final = counter("mtaq_sessions_refused", "Connections rejected before the greeting.", ("code",))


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


class ConnectionServices:
    """Admits connections, and gives them the objects that handle their commands.

    Attributes:
        envelopes: Handles MAIL and RCPT.
        logins: Handles AUTH.
        intake: Handles complete messages.
        memory: The memory budget for content.
        store_threshold: Incoming content beyond this many bytes is streamed to the message store.
        events: The event log.
        tasks: Tasks that may outlive their connection.
    """

    def __init__(self, options: IntakeOptions, resources: ServerResources) -> None:
        self.loop = asyncio.get_running_loop()
        self.stopping = False
        self.memory = resources.memory
        self.store_threshold = options.store_threshold
        self._store = resources.store
        self._broker_health = resources.broker_watch
        self._slots = resources.slots
        self._state = resources.state
        self.events = resources.events
        self._abuse_tracker = AbuseTracker(
            counts=resources.abuse_counts,
            state=resources.state,
            now=resources.now,
            failures=resources.login_failures,
        )
        self.logins = AuthHandler(abuse_tracker=self._abuse_tracker, events=resources.events)
        rejected_mail = RejectedMailSaver(
            options.refused, broker=resources.broker, track_task=self.track_task, server_id=options.server_id,
            clock=resources.clock,
        )  # fmt: skip
        self.envelopes = EnvelopeHandler(
            state=resources.state,
            rates=resources.rates,
            domains=resources.domains,
            rejected_mail=rejected_mail,
            senders=resources.senders,
            feedback=resources.feedback,
            events=resources.events,
            now=resources.now,
        )
        self.intake = Intake(
            options,
            broker=resources.broker,
            state=resources.state,
            rejected_mail=rejected_mail,
            store=resources.store,
            senders=resources.senders,
            feedback=resources.feedback,
            linker=resources.linker,
            events=resources.events,
            clock=resources.clock,
        )
        self.tls_by_port: dict[int, ServerTls] = {}
        self.tasks: set[asyncio.Task[Any]] = set()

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
        return self.tls_by_port[policy.port]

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

    def track_task(self, task: asyncio.Task[None]) -> None:
        """Keep *task* running even when its connection is gone."""
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    def release_slot(self, slot: int) -> None:
        """Free a connection slot."""
        self._slots.release(slot)

    def on_rejected(self, session_id: str, info: ConnectionInfo, reply: Reply) -> None:
        """Log and count a connection that was rejected before the greeting."""
        SESSIONS_REJECTED.labels(str(reply.code)).inc()
        self.events.write(
            SESSION_REFUSED,
            session_id=session_id,
            peer_ip=info.remote_ip,
            peer_port=info.remote_port,
            proxy_ip=info.proxy[0] if info.proxy else None,
            local_ip=info.local_ip,
            local_port=info.local_port,
            reply_code=reply.code,
            enhanced_code=reply.status,
            reason=reply.text,
        )

    def on_closed(
        self,
        session_id: str,
        info: ConnectionInfo,
        session: ServerSession,
        policy: PortPolicy,
        *,
        messages: int,
        opened_at: float,
        reason: str | None,
    ) -> None:
        """Count any abuse by a closed connection, and log its summary. *opened_at* is an event loop time."""
        final_reply = session.final_reply
        if final_reply is not None and not final_reply.is_positive and is_abuse(final_reply, info):
            block = policy.options.smtp_protection
            self.track_task(self.loop.create_task(self._abuse_tracker.record_abuse(info.remote_ip, block=block)))
        if session.rejected_commands:
            log_malformed_commands(session.rejected_commands, session_id, info, self.events)
        self.events.write(
            SESSION_CLOSED,
            session_id=session_id,
            peer_ip=info.remote_ip,
            peer_port=info.remote_port,
            proxy_ip=info.proxy[0] if info.proxy else None,
            local_ip=info.local_ip,
            local_port=info.local_port,
            helo=info.helo,
            tls_version=info.tls.version if info.tls else None,
            session_messages=messages,
            duration_ms=int((self.loop.time() - opened_at) * 1000),
            reason=reason,
        )
