# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""An inbound SMTP connection: feed bytes to the session, pass messages to ``Intake.accept``, and write replies.

Protocol rules live in ``mtaq.smtp.server_session``, access control in ``receive.envelope`` and ``receive.policy``, and
message handling in ``receive.intake``. At most one task runs per connection. Meanwhile input is buffered up to a limit,
after which reading pauses.

The service owns that task, so it completes even if the client disconnects. Unexpected errors get a transient reply.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Final, cast

from mtaq.limits.memory import Lease
from mtaq.model.errors import StoreError
from mtaq.model.message import ConnectionFacts
from mtaq.model.reply import Reply
from mtaq.receive.decisions import command_decision
from mtaq.receive.endpoints import Endpoints, endpoints_of
from mtaq.receive.incoming import IncomingMail
from mtaq.receive.listener import is_secured
from mtaq.receive.message import SessionFacts, merge_recipients
from mtaq.receive.policy import PortPolicy
from mtaq.receive.progress import Progress
from mtaq.receive.proxy import ProxyHeader
from mtaq.smtp import codes
from mtaq.smtp.data import IncomingContent
from mtaq.smtp.server_events import (
    Command,
    Event,
    LoginProved,
    Mail,
    MailTransaction,
    MessageComplete,
    PasswordLogin,
    Rcpt,
    ScramKeysWanted,
    StartTls,
)
from mtaq.smtp.server_options import SessionOptions
from mtaq.smtp.server_session import ServerSession

if TYPE_CHECKING:
    from mtaq.receive.service import ReceptionService

#: Input buffered while a reply is pending; beyond this, reading pauses.
MAX_WAITING_BYTES: Final = 256 * 1024

#: How long a message waits for memory (``smtp-memory``) before a transient rejection.
ROOM_WAIT_S: Final = 10.0

#: Cap on the memory reserved from a declared SIZE (about one read), so that a client cannot starve others by declaring
#: a large message and sending nothing.
FIRST_BYTES: Final = 256 * 1024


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
        service: ReceptionService,
        policy: PortPolicy,
        slot: int | None,
        session_id: str,
        header: ProxyHeader | None = None,
        *,
        spoke_early: bool = False,
    ) -> None:
        self.session: ServerSession
        self.session_id = session_id
        self.policy = policy
        self.progress = Progress(service.loop.time())
        self.transport: asyncio.Transport | None = None
        self.messages = 0
        self.close_reason = ""
        self._loop = service.loop
        self._service = service
        self._slot = slot
        self._header = header
        self._spoke_early = spoke_early
        self._greeting: asyncio.TimerHandle | None = None
        self._ends: Endpoints | None = None
        self._facts: SessionFacts | None = None
        self._known: tuple[Any, ...] = ()  # inputs of the cached context
        self._hook = policy.hook.for_session() if policy.hook is not None else None
        self._lease = Lease(service.memory)
        self._incoming: IncomingMail | None = None  # content being streamed to the message store
        self._task: asyncio.Task[None] | None = None
        self._farewell: Reply | None = None  # sent when the running task finishes
        self._read_paused = False
        self._write_paused = False
        self._half_closed = False

    # Connection setup.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Greet or reject a new client. After STARTTLS, only switch to the new transport."""
        self.transport = cast(asyncio.Transport, transport)
        if self._ends is not None:
            return
        ends = self._ends = endpoints_of(transport)
        if ends is None:
            transport.close()
            return
        self._note_tls()
        if self._header is not None:
            ends.believe(self._header)
        self.session = ServerSession(self._session_options(), secure=ends.tls is not None)
        self._service.opened(self)
        is_proxy = self._header is not None and self._header.is_local
        refusal = self._service.refuse_connection(self.policy, ends.remote[0], self._slot, is_proxy=is_proxy)
        if refusal is not None or self._spoke_early:
            self._turn_away(refusal or codes.EARLY_TALKER)
        elif self.policy.options.smtp_greeting_delay and ends.tls is None and self._header is None:
            self._greeting = self._loop.call_later(self.policy.options.smtp_greeting_delay, self._greet)
        else:
            self._greet()

    def _greet(self) -> None:
        self._greeting = None
        self.session.greet()
        self._work()

    def _turn_away(self, refusal: Reply) -> None:
        """Send a rejection instead of the greeting, and close."""
        self._service.refused(self, refusal)
        self.session.refuse(refusal)
        self._work()

    # Command processing.

    def data_received(self, data: bytes) -> None:
        """Feed input to the session and process its events."""
        self.progress.heard_at = self._loop.time()
        if self._greeting is not None:
            self._turn_away(codes.EARLY_TALKER)
            return
        self.session.receive_data(data)
        if self.session.state == "content":
            self.progress.content_bytes += len(data)
        self._work()

    def _work(self) -> None:
        """Process buffered commands until one has to wait, then send the replies."""
        session, transport = self.session, self.transport
        if transport is None or transport.is_closing():
            return  # the client cannot see further replies and will retry
        while self._task is None and not self._write_paused:
            if self._service.memory.is_full and self._lacks_room():
                assert session.transaction is not None
                self._start(self._wait_for_room(min(session.transaction.size_bytes or 1, FIRST_BYTES)))
            elif (event := session.next_event()) is not None:
                self._answer(event)
            elif session.must_send and not transport.is_closing():
                self.send_replies()
            else:
                break
        if session.has_replies:
            self._service.send_replies(self)
        if self._task is None and (session.content is not None or self._lease.held_bytes):
            self._hold_content()
        if self._task is None and (session.state == "finished" or (self._half_closed and not self._write_paused)):
            self.send_replies()
            transport.close()
            return
        is_full = (self._task is not None or self._write_paused) and session.buffered_bytes > MAX_WAITING_BYTES
        if is_full != self._read_paused:
            self._read_paused = is_full
            (transport.pause_reading if is_full else transport.resume_reading)()

    def _answer(self, event: Event) -> None:
        """Answer a session event immediately, or start a task that will."""
        answer: Reply | Coroutine[Any, Any, Reply | None]
        if isinstance(event, MessageComplete):
            assert self._facts is not None
            answer = self._take(event, self._facts)
        elif isinstance(event, Rcpt):
            assert self.session.transaction is not None
            assert self._facts is not None
            answer = self._service.envelopes.recipient(event, self.session.transaction, self._facts)
        elif isinstance(event, Mail):
            answer = self._service.envelopes.sender(event, self._session_facts())  # context is fixed from here
        elif isinstance(event, Command):
            answer = command_decision(event, self._session_facts())
        elif isinstance(event, StartTls):
            answer = self._start_tls()
        else:
            answer = self._log_in(event)
        if isinstance(answer, Reply):
            self.session.answer(answer)
        else:
            self._start(answer)

    def send_replies(self) -> None:
        """Write the pending replies."""
        if self.session.has_replies and self.transport is not None and not self.transport.is_closing():
            self.transport.write(self.session.data_to_send())
            progress = self.progress
            progress.heard_at = progress.replied_at = self._loop.time()
            progress.content_bytes = 0

    # Asynchronous commands: one task per connection, during which input is only buffered.

    def _start(self, work: Coroutine[Any, Any, Reply | None]) -> None:
        self._task = self._loop.create_task(self._settle(work))
        self._service.tasks.add(self._task)

    async def _settle(self, work: Coroutine[Any, Any, Reply | None]) -> None:
        """Await *work*, give its reply to the session, and resume processing."""
        session, answer = self.session, None
        try:
            answer = await work
        except Exception as error:  # top-level handler: a bug may delay mail but must not lose it
            self._service.events.bug(error, session_id=self.session_id)
        finally:
            self._service.tasks.discard(self._task)
            self._task = None
            if session.question is not None:
                session.answer(answer or codes.TRY_LATER)
            if self._service.stopping and session.state != "content":
                self._farewell = self._farewell or codes.SHUTTING_DOWN
            if self._farewell is not None:
                session.refuse(self._farewell)
            self._work()
            self._let_go()

    async def _take(self, event: MessageComplete, facts: SessionFacts) -> Reply:
        """Reserve memory for a complete message, pass it to intake, and return the reply."""
        if len(event.transaction.forward_paths) > 1:
            merge_recipients(event.transaction)
        if self._incoming is not None and self._incoming.transaction is event.transaction:
            return await self._take_stored(event, facts)
        size_bytes = len(event.content)
        try:
            if not self._lease.hold(size_bytes) and not await self._lease.wait(size_bytes, timeout_s=ROOM_WAIT_S):
                return codes.NO_MEMORY
            answer = await self._service.intake.take(event.transaction, event.take_content(), facts)
            self.messages += answer.is_positive
            return answer
        finally:
            self._lease.release()

    # Streaming to the message store (``storage-threshold``). Input is not processed during a write.

    async def _store_some(self, content: IncomingContent, transaction: MailTransaction) -> None:
        """Move the content received so far to the message store."""
        if self._incoming is None or self._incoming.transaction is not transaction:
            self._forget_incoming()
            self._incoming = self._service.store_incoming(self.session, content, transaction)
        try:
            fault = await self._incoming.add(content.drain())
        except StoreError as error:
            fault = self._service.not_stored(error, self.session_id)
        if fault is not None:
            self._forget_incoming()
            self.session.abandon_content(fault)

    async def _take_stored(self, event: MessageComplete, facts: SessionFacts) -> Reply:
        """Write the last chunk of a streamed message, pass it to intake, and return the reply."""
        incoming = self._incoming
        assert incoming is not None
        try:
            stored = await incoming.finish(event.content)
        except StoreError as error:
            stored = self._service.not_stored(error, self.session_id)
        if isinstance(stored, Reply):
            self._forget_incoming()
            return stored
        self._incoming = None
        answer = await self._service.intake.take(event.transaction, stored.header, facts, stored.key)
        self.messages += answer.is_positive
        self._lease.release()
        return answer

    def _forget_incoming(self) -> None:
        incoming, self._incoming = self._incoming, None
        if incoming is not None:
            self._service.watch(self._loop.create_task(incoming.abort()))

    async def _log_in(self, event: PasswordLogin | ScramKeysWanted | LoginProved) -> None:
        back_ends, ends = self.policy.logins, self._ends
        assert back_ends is not None  # otherwise AUTH is not advertised
        assert ends is not None
        answer = await self._service.logins.respond(event, back_ends, self._session_facts())
        if isinstance(answer, Reply):
            self.session.answer(answer)
        else:
            self.session.give_scram_keys(answer)
        if self.session.user is not None:
            ends.user = self.session.user
            self.session.reconfigure(self._session_options())

    async def _start_tls(self) -> None:
        """Reply to STARTTLS and perform the handshake; a failure closes the connection."""
        plain = self.transport
        if plain is None:
            return
        # Don't read handshake bytes here, and discard any plaintext pipelined after STARTTLS.
        plain.pause_reading()
        self._read_paused = False  # keep flow control from resuming the read
        self.session.answer(codes.START_TLS)
        self.send_replies()
        self.session.reset_for_tls()
        try:
            secured = await self._loop.start_tls(
                plain,
                self,
                self._service.tls(self.policy).context,
                server_side=True,
                ssl_handshake_timeout=self.policy.handshake_timeout_s,
            )
            if not is_secured(secured):
                raise ConnectionResetError("the client disconnected")
        except Exception as error:  # any failure closes the connection
            self.close_reason = f"TLS handshake failed: {error}"
            plain.abort()
            self.connection_lost(error)  # the event loop does not call this during a handshake
            return
        if self.transport is not None:  # still connected
            self.transport = cast(asyncio.Transport, secured)
            self._note_tls()
            self.session.reconfigure(self._session_options())

    # Memory budget (``smtp-memory``). A message needs an initial reservation, which grows as content arrives. If memory
    # is not available in time, the message gets a transient rejection.

    def _lacks_room(self) -> bool:
        """Return whether content is about to start with no memory reserved."""
        session, transaction = self.session, self.session.transaction
        if transaction is None or not transaction.forward_paths or transaction.refusal is not None:
            return False
        return session.state != "content" and not self._lease.held_bytes

    def _hold_content(self) -> None:
        """Match the memory reservation to the buffered content, spilling to the store above the threshold."""
        session, lease = self.session, self._lease
        if self._incoming is not None and self._incoming.transaction is not session.transaction:
            self._forget_incoming()  # the transaction was rejected or reset
        size_bytes = 0 if session.content is None else session.content.size_bytes
        if (
            size_bytes > self._service.most_held_bytes
            and session.transaction is not None
            and not self.policy.needs_body
        ):
            assert session.content is not None
            self._start(self._store_some(session.content, session.transaction))
        elif not lease.hold(size_bytes):
            self._start(self._wait_for_room(size_bytes))
        elif not size_bytes and (session.transaction is None or lease.held_bytes > FIRST_BYTES):
            lease.release()

    async def _wait_for_room(self, size_bytes: int) -> None:
        if not await self._lease.wait(size_bytes, timeout_s=ROOM_WAIT_S):
            self.session.abandon_content(codes.NO_MEMORY)

    # Flow control and disconnection.

    def pause_writing(self) -> None:
        """Stop processing commands until the client reads our replies."""
        self._write_paused = True

    def resume_writing(self) -> None:
        """Resume processing commands."""
        self._write_paused = False
        self._work()

    def eof_received(self) -> bool:
        """Handle a half-close; commands already received are still answered."""
        if self._task is None and not self._write_paused:
            self.send_replies()
            return False
        self._half_closed = True
        return not is_secured(self.transport)  # TLS transports do not support half-close

    def connection_lost(self, error: Exception | None) -> None:
        """Unregister the connection, letting any running task finish. Safe to call twice."""
        self.transport = None
        if self._greeting is not None:
            self._greeting.cancel()
        self._service.closed(self, error)
        self._let_go()

    def _let_go(self) -> None:
        """Release the memory and connection slot once both the transport and the task are gone."""
        if self._task is None and self.transport is None:
            self._lease.release()
            self._forget_incoming()
            if self._slot is not None:
                self._service.release(self._slot)
                self._slot = None

    # Interface for the service.

    @property
    def is_busy(self) -> bool:
        """Whether a message is being received or stored."""
        return self._task is not None or self.session.state == "content"

    def finish(self, reply: Reply) -> None:
        """Send *reply* (a 421) and close, after answering any message being processed."""
        if self._task is not None:
            self._farewell = reply
        else:
            self.session.refuse(reply)
            self._work()

    def abort(self) -> None:
        """Close immediately without a reply."""
        if self.transport is not None:
            self.transport.abort()

    def check_deadlines(self, now: float) -> None:
        """Disconnect the client if a timeout has expired."""
        if self._task is not None or self.transport is None:
            return
        if self.transport.is_closing():
            if self.progress.closes_too_slowly(now):
                self.abort()
        elif not self.session.has_replies and (reason := self.progress.overdue(now, self.policy.options)):
            self.close_reason = reason
            self.progress.heard_at = self.progress.replied_at = now
            self.finish(codes.TIMEOUT)

    def facts(self) -> ConnectionFacts:
        """Return the connection details for the message JSON and logs."""
        assert self._ends is not None
        return self._ends.facts(self.session.helo)

    def shown(self, now: float) -> dict[str, Any]:
        """Return the connection's row for ``mtaq show``; *now* is the event loop time."""
        facts = self.facts()
        return {
            "direction": "in",
            "site": None,
            "remote": facts.remote_ip,
            "host": facts.helo or None,
            "local": f"{facts.local_ip}:{facts.local_port}",
            "state": "content" if self.session.state == "content" else "busy" if self.is_busy else "idle",
            "seconds": round(now - self.progress.opened_at, 1),
            "messages": self.messages,
            "tls": facts.tls.version if facts.tls else None,
        }

    def _session_facts(self) -> SessionFacts:
        """Return the session context, rebuilding it if the session state has changed."""
        session, ends = self.session, self._ends
        assert ends is not None
        known = session.helo, session.esmtp, session.options, ends.tls, ends.user
        facts = self._facts
        if facts is None or known != self._known:
            self._known = known
            facts = self._facts = SessionFacts(
                session_id=self.session_id,
                connection=self.facts(),
                hostname=session.options.hostname,
                esmtp=session.esmtp,
                policy=self.policy,
                hook=self._hook,
            )
        return facts

    def _session_options(self) -> SessionOptions:
        ends = self._ends
        assert ends is not None
        return self.policy.session_options(ends.local[0], ends.remote[0], logged_in=ends.user is not None)

    def _note_tls(self) -> None:
        assert self.transport is not None
        assert self._ends is not None
        session = self.transport.get_extra_info("ssl_object")
        if session is not None:
            self._ends.note_tls(self._service.tls(self.policy), session)
