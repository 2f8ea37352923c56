# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""An inbound SMTP connection: feed bytes to the session, pass messages to ``Intake.accept``, and write replies.

Protocol rules live in ``mtaq.protocols.smtp.server_session``, access control in ``receive.envelope`` and
``receive.policy``, and message handling in ``receive.intake``. At most one task runs per connection. Meanwhile input is
buffered up to a limit, after which reading pauses.

The server owns that task, so it completes even if the client disconnects. Unexpected errors get a transient reply.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Final, cast

from mtaq.limits.memory import MemoryLease
from mtaq.model.errors import StoreError, describe_error
from mtaq.model.message import ConnectionInfo
from mtaq.model.reply import Reply
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.data import IncomingContent
from mtaq.protocols.smtp.server_events import (
    Command,
    Event,
    Mail,
    MailTransaction,
    MessageComplete,
    PasswordLogin,
    Rcpt,
    ScramFinished,
    ScramKeysRequest,
    StartTls,
)
from mtaq.protocols.smtp.server_options import SessionOptions
from mtaq.protocols.smtp.server_session import ServerSession
from mtaq.receive.connection_services import ConnectionServices
from mtaq.receive.decisions import call_command_hook
from mtaq.receive.endpoints import Endpoints, get_endpoints
from mtaq.receive.incoming import StreamedMessage
from mtaq.receive.listener import is_tls_established
from mtaq.receive.message import SessionContext, merge_recipients
from mtaq.receive.policy import PortPolicy
from mtaq.receive.progress import ConnectionTimers
from mtaq.receive.proxy import ProxyHeader

#: Input buffered while a reply is pending; beyond this, reading pauses.
MAX_BUFFERED_BYTES: Final = 256 * 1024

#: How long a message waits for memory (``smtp-memory``) before a transient rejection.
MEMORY_WAIT_S: Final = 10.0

#: Cap on the memory reserved from a declared SIZE (about one read), so that a client cannot starve others by declaring
#: a large message and sending nothing.
MAX_INITIAL_RESERVATION_BYTES: Final = 256 * 1024

#: Replies are batched per event loop iteration when more sessions than this are open.
REPLY_BATCHING_THRESHOLD: Final = 4


class SmtpConnection(asyncio.Protocol):
    """The asyncio protocol for one SMTP client.

    Attributes:
        session: The SMTP session.
        policy: The listening port's policy.
        progress: Activity timestamps for timeouts.
        transport: ``None`` after disconnection.
        messages: Number of messages accepted.
        close_reason: Why we closed the connection; empty if the client did.
    """

    def __init__(
        self,
        services: ConnectionServices,
        connections: OpenConnections,
        policy: PortPolicy,
        slot: int | None,
        session_id: str,
        proxy_header: ProxyHeader | None = None,
        *,
        early_talker: bool = False,
    ) -> None:
        self.session: ServerSession
        self.session_id = session_id
        self.policy = policy
        self.progress = ConnectionTimers(services.loop.time())
        self.transport: asyncio.Transport | None = None
        self.messages = 0
        self.close_reason = ""
        self._loop = services.loop
        self._services = services
        self._connections = connections
        self._slot = slot
        self._proxy_header = proxy_header
        self._is_early_talker = early_talker
        self._greeting_timer: asyncio.TimerHandle | None = None
        self._endpoints: Endpoints | None = None
        self._context: SessionContext | None = None
        self._context_key: tuple[Any, ...] = ()  # inputs of the cached context
        self._hook = policy.hook.for_session() if policy.hook is not None else None
        self._memory_lease = MemoryLease(services.memory)
        self._incoming_message: StreamedMessage | None = None  # content being streamed to the message store
        self._task: asyncio.Task[None] | None = None
        self._final_reply: Reply | None = None  # sent when the running task finishes
        self._read_paused = False
        self._write_paused = False
        self._half_closed = False

    # Connection setup.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Greet or reject a new client. After STARTTLS, only switch to the new transport."""
        self.transport = cast(asyncio.Transport, transport)
        if self._endpoints is not None:
            return
        endpoints = self._endpoints = get_endpoints(transport)
        if endpoints is None:
            transport.close()
            return
        self._record_tls()
        if self._proxy_header is not None:
            endpoints.apply_proxy_header(self._proxy_header)
        self.session = ServerSession(self._get_session_options(), secure=endpoints.tls is not None)
        self._connections.add(self)
        is_proxy = self._proxy_header is not None and self._proxy_header.is_local
        rejection = self._services.check_connection(self.policy, endpoints.remote[0], self._slot, is_proxy=is_proxy)
        if rejection is not None or self._is_early_talker:
            self._reject_connection(rejection or codes.EARLY_TALKER)
        elif self.policy.options.smtp_greeting_delay and endpoints.tls is None and self._proxy_header is None:
            self._greeting_timer = self._loop.call_later(self.policy.options.smtp_greeting_delay, self._greet)
        else:
            self._greet()

    def _greet(self) -> None:
        self._greeting_timer = None
        self.session.greet()
        self._process_input()

    def _reject_connection(self, rejection: Reply) -> None:
        """Send a rejection instead of the greeting, and close."""
        self._services.on_rejected(self.session_id, self.info(), rejection)
        self.session.reject(rejection)
        self._process_input()

    # Command processing.

    def data_received(self, data: bytes) -> None:
        """Feed input to the session and process its events."""
        self.progress.last_activity_at = self._loop.time()
        if self._greeting_timer is not None:
            self._reject_connection(codes.EARLY_TALKER)
            return
        self.session.receive_data(data)
        if self.session.state == "content":
            self.progress.content_bytes += len(data)
        self._process_input()

    def _process_input(self) -> None:
        """Process buffered commands until one has to wait, then send the replies."""
        session, transport = self.session, self.transport
        if transport is None or transport.is_closing():
            return  # the client cannot see further replies and will retry
        while self._task is None and not self._write_paused:
            if self._services.memory.is_full and self._needs_reservation():
                assert session.transaction is not None
                self._start_task(
                    self._wait_for_memory(min(session.transaction.size_bytes or 1, MAX_INITIAL_RESERVATION_BYTES))
                )
            elif (event := session.next_event()) is not None:
                self._handle_event(event)
            elif session.must_send and not transport.is_closing():
                self.send_replies()
            else:
                break
        if session.replies:
            self._connections.send_replies(self)
        if self._task is None and (session.content is not None or self._memory_lease.held_bytes):
            self._reserve_memory()
        if self._task is None and (session.state == "finished" or (self._half_closed and not self._write_paused)):
            self.send_replies()
            transport.close()
            return
        should_pause_reading = (
            self._task is not None or self._write_paused
        ) and session.buffered_bytes > MAX_BUFFERED_BYTES
        if should_pause_reading != self._read_paused:
            self._read_paused = should_pause_reading
            (transport.pause_reading if should_pause_reading else transport.resume_reading)()

    def _handle_event(self, event: Event) -> None:
        """Answer a session event immediately, or start a task that will."""
        reply: Reply | Coroutine[Any, Any, Reply | None]
        if isinstance(event, MessageComplete):
            assert self._context is not None
            reply = self._accept_message(event, self._context)
        elif isinstance(event, Rcpt):
            assert self.session.transaction is not None
            assert self._context is not None
            reply = self._services.envelopes.handle_rcpt(event, self.session.transaction, self._context)
        elif isinstance(event, Mail):
            # The session context is fixed from here on.
            reply = self._services.envelopes.handle_mail(event, self._get_session_context())
        elif isinstance(event, Command):
            reply = call_command_hook(event, self._get_session_context())
        elif isinstance(event, StartTls):
            reply = self._start_tls()
        else:
            reply = self._handle_auth(event)
        if isinstance(reply, Reply):
            self.session.answer(reply)
        else:
            self._start_task(reply)

    def send_replies(self) -> None:
        """Write the pending replies."""
        if self.session.replies and self.transport is not None and not self.transport.is_closing():
            self.transport.write(self.session.data_to_send())
            progress = self.progress
            progress.last_activity_at = progress.replied_at = self._loop.time()
            progress.content_bytes = 0

    # Asynchronous commands: one task per connection, during which input is only buffered.

    def _start_task(self, coroutine: Coroutine[Any, Any, Reply | None]) -> None:
        self._task = self._loop.create_task(self._run_task(coroutine))
        self._services.tasks.add(self._task)

    async def _run_task(self, coroutine: Coroutine[Any, Any, Reply | None]) -> None:
        """Await *coroutine*, give its reply to the session, and resume processing."""
        session, reply = self.session, None
        try:
            reply = await coroutine
        except Exception as error:  # top-level handler: a bug may delay mail but must not lose it
            self._services.events.bug(error, session_id=self.session_id)
        finally:
            self._services.tasks.discard(self._task)
            self._task = None
            if session.pending_event is not None:
                session.answer(reply or codes.TRY_LATER)
            if self._services.stopping and session.state != "content":
                self._final_reply = self._final_reply or codes.SHUTTING_DOWN
            if self._final_reply is not None:
                session.reject(self._final_reply)
            self._process_input()
            self._release_resources()

    async def _accept_message(self, event: MessageComplete, context: SessionContext) -> Reply:
        """Reserve memory for a complete message, pass it to intake, and return the reply."""
        if len(event.transaction.forward_paths) > 1:
            merge_recipients(event.transaction)
        if self._incoming_message is not None and self._incoming_message.transaction is event.transaction:
            return await self._accept_stored_message(event, context)
        size_bytes = len(event.content)
        try:
            if not self._memory_lease.try_reserve(size_bytes) and not await self._memory_lease.reserve(
                size_bytes, timeout_s=MEMORY_WAIT_S
            ):
                return codes.NO_MEMORY
            reply = await self._services.intake.accept(event.transaction, event.take_content(), context)
            self.messages += reply.is_positive
            return reply
        finally:
            self._memory_lease.release()

    # Streaming to the message store (``storage-threshold``). Input is not processed during a write.

    async def _stream_to_store(self, content: IncomingContent, transaction: MailTransaction) -> None:
        """Move the content received so far to the message store."""
        if self._incoming_message is None or self._incoming_message.transaction is not transaction:
            self._abort_incoming()
            self._incoming_message = self._services.start_streaming(self.session, content, transaction)
        try:
            rejection = await self._incoming_message.write_chunk(content.drain())
        except StoreError as error:
            rejection = self._services.handle_store_error(error, self.session_id)
        if rejection is not None:
            self._abort_incoming()
            self.session.abandon_content(rejection)

    async def _accept_stored_message(self, event: MessageComplete, context: SessionContext) -> Reply:
        """Write the last chunk of a streamed message, pass it to intake, and return the reply."""
        incoming_message = self._incoming_message
        assert incoming_message is not None
        try:
            store_result = await incoming_message.finish(event.content)
        except StoreError as error:
            store_result = self._services.handle_store_error(error, self.session_id)
        if isinstance(store_result, Reply):
            self._abort_incoming()
            return store_result
        self._incoming_message = None
        reply = await self._services.intake.accept(event.transaction, store_result.header, context, store_result.key)
        self.messages += reply.is_positive
        self._memory_lease.release()
        return reply

    def _abort_incoming(self) -> None:
        incoming_message, self._incoming_message = self._incoming_message, None
        if incoming_message is not None:
            self._services.track_task(self._loop.create_task(incoming_message.abort()))

    async def _handle_auth(self, event: PasswordLogin | ScramKeysRequest | ScramFinished) -> None:
        authenticator, endpoints = self.policy.authenticator, self._endpoints
        assert authenticator is not None  # otherwise AUTH is not advertised
        assert endpoints is not None
        reply = await self._services.logins.respond(event, authenticator, self._get_session_context())
        if isinstance(reply, Reply):
            self.session.answer(reply)
        else:
            self.session.provide_scram_keys(reply)
        if self.session.user is not None:
            endpoints.user = self.session.user
            self.session.reconfigure(self._get_session_options())

    async def _start_tls(self) -> None:
        """Reply to STARTTLS and perform the handshake; a failure closes the connection."""
        plain_transport = self.transport
        if plain_transport is None:
            return
        # Don't read handshake bytes here, and discard any plaintext pipelined after STARTTLS.
        plain_transport.pause_reading()
        self._read_paused = False  # keep flow control from resuming the read
        self.session.answer(codes.START_TLS)
        self.send_replies()
        self.session.reset_for_tls()
        try:
            tls_transport = await self._loop.start_tls(
                plain_transport,
                self,
                self._services.tls(self.policy).context,
                server_side=True,
                ssl_handshake_timeout=self.policy.handshake_timeout_s,
            )
            if not is_tls_established(tls_transport):
                raise ConnectionResetError("the client disconnected")
        except Exception as error:  # any failure closes the connection
            self.close_reason = f"TLS handshake failed: {describe_error(error)}"
            plain_transport.abort()
            self.connection_lost(error)  # the event loop does not call this during a handshake
            return
        if self.transport is not None:  # still connected
            self.transport = cast(asyncio.Transport, tls_transport)
            self._record_tls()
            self.session.reconfigure(self._get_session_options())

    # Memory budget (``smtp-memory``). A message needs an initial reservation, which grows as content arrives. If memory
    # is not available in time, the message gets a transient rejection.

    def _needs_reservation(self) -> bool:
        """Return whether the client may send message content next and no memory has been reserved for it yet."""
        session, transaction = self.session, self.session.transaction
        if transaction is None or not transaction.forward_paths or transaction.rejection is not None:
            return False
        return session.state != "content" and not self._memory_lease.held_bytes

    def _reserve_memory(self) -> None:
        """Adjust the memory reservation to the size of the buffered content.

        Content above the size threshold is moved to the message store.
        """
        session, lease = self.session, self._memory_lease
        if self._incoming_message is not None and self._incoming_message.transaction is not session.transaction:
            self._abort_incoming()  # the transaction was rejected or reset
        size_bytes = 0 if session.content is None else session.content.size_bytes
        if (
            size_bytes > self._services.store_threshold
            and session.transaction is not None
            and not self.policy.needs_body
        ):
            assert session.content is not None
            self._start_task(self._stream_to_store(session.content, session.transaction))
        elif not lease.try_reserve(size_bytes):
            self._start_task(self._wait_for_memory(size_bytes))
        elif not size_bytes and (session.transaction is None or lease.held_bytes > MAX_INITIAL_RESERVATION_BYTES):
            lease.release()

    async def _wait_for_memory(self, size_bytes: int) -> None:
        if not await self._memory_lease.reserve(size_bytes, timeout_s=MEMORY_WAIT_S):
            self.session.abandon_content(codes.NO_MEMORY)

    # Flow control and disconnection.

    def pause_writing(self) -> None:
        """Stop processing commands until the client reads our replies."""
        self._write_paused = True

    def resume_writing(self) -> None:
        """Resume processing commands."""
        self._write_paused = False
        self._process_input()

    def eof_received(self) -> bool:
        """Handle a half-close; commands already received are still answered."""
        if self._task is None and not self._write_paused:
            self.send_replies()
            return False
        self._half_closed = True
        return not is_tls_established(self.transport)  # TLS transports do not support half-close

    def connection_lost(self, error: Exception | None) -> None:
        """Unregister the connection, letting any running task finish. Safe to call twice."""
        self.transport = None
        if self._greeting_timer is not None:
            self._greeting_timer.cancel()
        if self in self._connections.all:
            self._connections.all.discard(self)
            self._services.on_closed(
                self.session_id,
                self.info(),
                self.session,
                self.policy,
                messages=self.messages,
                opened_at=self.progress.opened_at,
                reason=self.close_reason or (str(error) if error else None),
            )
        self._release_resources()

    def _release_resources(self) -> None:
        """Release the memory and connection slot once both the transport and the task are gone."""
        if self._task is None and self.transport is None:
            self._memory_lease.release()
            self._abort_incoming()
            if self._slot is not None:
                self._services.release_slot(self._slot)
                self._slot = None

    # Interface for the server.

    @property
    def is_busy(self) -> bool:
        """Whether a message is being received or stored."""
        return self._task is not None or self.session.state == "content"

    def finish(self, reply: Reply) -> None:
        """Send the given 421 reply and close the connection. A message being processed gets its reply first."""
        if self._task is not None:
            self._final_reply = reply
        else:
            self.session.reject(reply)
            self._process_input()

    def abort(self) -> None:
        """Close immediately without a reply."""
        if self.transport is not None:
            self.transport.abort()

    def check_deadlines(self, now: float) -> None:
        """Disconnect the client if a timeout has expired."""
        if self._task is not None or self.transport is None:
            return
        if self.transport.is_closing():
            if self.progress.is_close_overdue(now):
                self.abort()
        elif not self.session.replies and (reason := self.progress.timeout_reason(now, self.policy.options)):
            self.close_reason = reason
            self.progress.last_activity_at = self.progress.replied_at = now
            self.finish(codes.TIMEOUT)

    def info(self) -> ConnectionInfo:
        """Return the connection details for the message JSON and logs."""
        assert self._endpoints is not None
        return self._endpoints.info(self.session.helo)

    def status_row(self, now: float) -> dict[str, Any]:
        """Return the connection's row for ``mtaq show``; *now* is the event loop time."""
        info = self.info()
        return {
            "direction": "in",
            "site": None,
            "remote": info.remote_ip,
            "host": info.helo or None,
            "local": f"{info.local_ip}:{info.local_port}",
            "state": "content" if self.session.state == "content" else "busy" if self.is_busy else "idle",
            "seconds": round(now - self.progress.opened_at, 1),
            "messages": self.messages,
            "tls": info.tls.version if info.tls else None,
        }

    def _get_session_context(self) -> SessionContext:
        """Return the session context, rebuilding it if the session state has changed."""
        session, endpoints = self.session, self._endpoints
        assert endpoints is not None
        context_key = session.helo, session.esmtp, session.options, endpoints.tls, endpoints.user
        context = self._context
        if context is None or context_key != self._context_key:
            self._context_key = context_key
            context = self._context = SessionContext(
                session_id=self.session_id,
                connection=self.info(),
                hostname=session.options.hostname,
                esmtp=session.esmtp,
                policy=self.policy,
                hook=self._hook,
            )
        return context

    def _get_session_options(self) -> SessionOptions:
        endpoints = self._endpoints
        assert endpoints is not None
        return self.policy.session_options(
            endpoints.local[0], endpoints.remote[0], authenticated=endpoints.user is not None
        )

    def _record_tls(self) -> None:
        assert self.transport is not None
        assert self._endpoints is not None
        session = self.transport.get_extra_info("ssl_object")
        if session is not None:
            self._endpoints.record_tls(self._services.tls(self.policy), session)


class OpenConnections:
    """The open connections of one process.

    Attributes:
        new_count: Connections opened since the metrics were last updated.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.all: set[SmtpConnection] = set()
        self.new_count = 0
        self._loop = loop
        self._with_replies: list[SmtpConnection] = []

    def add(self, connection: SmtpConnection) -> None:
        """Register a new connection."""
        self.new_count += 1
        self.all.add(connection)

    def send_replies(self, connection: SmtpConnection) -> None:
        """Send a connection's replies; under load, defer them to the end of the event loop iteration.

        Interleaving writes with command processing would thrash the CPU caches.
        """
        if len(self.all) <= REPLY_BATCHING_THRESHOLD:
            connection.send_replies()
            return
        if not self._with_replies:
            self._loop.call_soon(self._send_all_replies)
        self._with_replies.append(connection)

    def _send_all_replies(self) -> None:
        connections, self._with_replies = self._with_replies, []
        for connection in connections:
            connection.send_replies()
