# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""One client, from accept to close: octets in, commands, a finished transaction to ``Intake.take``, the reply out.

Decides nothing: syntax and order are the session's (``mtaq.smtp.server_session``), permission is that of
``receive.envelope`` and ``receive.policy``, what happens to a message is ``receive.intake``'s. Either the session is
worked on, or one task finds the answer to its last question or waits for room, and what comes meanwhile piles up, to a
bound beyond which the client is not read.

A client that goes away in the middle of a transaction loses nothing but its reply: the task is the service's and runs
on. Whatever surprises, the client is told to try again.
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

#: Input kept while an answer is awaited; beyond it the client is not read.
MAX_WAITING_BYTES: Final = 256 * 1024

#: How long content waits for room in memory before it is refused for now (``smtp-memory``).
ROOM_WAIT_S: Final = 10.0

#: Most that a declared size reserves before content begins, about what one read brings: whoever declares much and
#: sends nothing must not keep others out.
FIRST_BYTES: Final = 256 * 1024


class SmtpConnection(asyncio.Protocol):
    """What the event loop, and the service, call for one client.

    Attributes:
        session: The SMTP session.
        policy: What holds on its port.
        progress: When the client did what.
        transport: ``None`` once the client is gone.
        messages: How many were accepted.
        close_reason: Why we closed it; empty when the client did.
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
        self._known: tuple[Any, ...] = ()  # what the facts were made of
        self._hook = policy.hook.for_session() if policy.hook is not None else None
        self._lease = Lease(service.memory)
        self._incoming: IncomingMail | None = None  # what goes to the message store while it comes
        self._task: asyncio.Task[None] | None = None
        self._farewell: Reply | None = None  # what is said once the task is over
        self._read_paused = False
        self._write_paused = False
        self._half_closed = False

    # A client comes.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Greet, or refuse, whoever connected; after STARTTLS only note the new transport."""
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
        """Say *refusal* in place of the greeting, and close."""
        self._service.refused(self, refusal)
        self.session.refuse(refusal)
        self._work()

    # It speaks.

    def data_received(self, data: bytes) -> None:
        """Hand the client's octets to the session, and do what it says."""
        self.progress.heard_at = self._loop.time()
        if self._greeting is not None:
            self._turn_away(codes.EARLY_TALKER)
            return
        self.session.receive_data(data)
        if self.session.state == "content":
            self.progress.content_bytes += len(data)
        self._work()

    def _work(self) -> None:
        """Obey what has come until somebody has to be waited for, and send the replies."""
        session, transport = self.session, self.transport
        if transport is None or transport.is_closing():
            return  # whoever is gone never learns what became of commands not yet looked at, and repeats them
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
        """Answer what the session asks, at once or by a task that finds out."""
        answer: Reply | Coroutine[Any, Any, Reply | None]
        if isinstance(event, MessageComplete):
            assert self._facts is not None
            answer = self._take(event, self._facts)
        elif isinstance(event, Rcpt):
            assert self.session.transaction is not None
            assert self._facts is not None
            answer = self._service.envelopes.recipient(event, self.session.transaction, self._facts)
        elif isinstance(event, Mail):
            answer = self._service.envelopes.sender(event, self._session_facts())  # which hold for the transaction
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
        """Write the replies that wait."""
        if self.session.has_replies and self.transport is not None and not self.transport.is_closing():
            self.transport.write(self.session.data_to_send())
            progress = self.progress
            progress.heard_at = progress.replied_at = self._loop.time()
            progress.content_bytes = 0

    # What takes time: one task for each connection, in which everything else waits.

    def _start(self, work: Coroutine[Any, Any, Reply | None]) -> None:
        self._task = self._loop.create_task(self._settle(work))
        self._service.tasks.add(self._task)

    async def _settle(self, work: Coroutine[Any, Any, Reply | None]) -> None:
        """Do *work*, answer what the session asked with its result, and go on."""
        session, answer = self.session, None
        try:
            answer = await work
        except Exception as error:  # the top of a command: a bug may delay mail, never lose it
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
        """Hand over a transaction, once there is room for its content, and return what is answered to it."""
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

    # Content for the message store (``storage-threshold``): nothing more is read while it is written.

    async def _store_some(self, content: IncomingContent, transaction: MailTransaction) -> None:
        """Move what has come of *content* to the message store."""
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
        """As ``_take``, for content that is in the message store but for its end."""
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
        assert back_ends is not None  # else no mechanism is offered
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
        """Say that TLS may begin, and shake hands; a handshake that fails ends the connection."""
        plain = self.transport
        if plain is None:
            return
        # Nothing of the handshake may be read here, and nothing sent in clear after STARTTLS may survive it.
        plain.pause_reading()
        self._read_paused = False  # not for back pressure, which would let it go on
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
                raise ConnectionResetError("the client went away")
        except Exception as error:  # whatever it was, this connection ends here
            self.close_reason = f"TLS handshake failed: {error}"
            plain.abort()
            self.connection_lost(error)  # inside a handshake the loop tells nobody
            return
        if self.transport is not None:  # else lost since
            self.transport = cast(asyncio.Transport, secured)
            self._note_tls()
            self.session.reconfigure(self._session_options())

    # Room for content (``smtp-memory``): it begins when there is room for the first of it, and goes on as long as there
    # is room for what has come. What finds none in time is refused for now, at its end at the latest.

    def _lacks_room(self) -> bool:
        """Is content next, and nothing reserved for it?"""
        session, transaction = self.session, self.session.transaction
        if transaction is None or not transaction.forward_paths or transaction.refusal is not None:
            return False
        return session.state != "content" and not self._lease.held_bytes

    def _hold_content(self) -> None:
        """Hold as much as the session does; without content at most what was reserved for it."""
        session, lease = self.session, self._lease
        if self._incoming is not None and self._incoming.transaction is not session.transaction:
            self._forget_incoming()  # the session has refused it, or the client thought better of it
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

    # It stops reading, or speaking, or is gone.

    def pause_writing(self) -> None:
        """The client does not read our replies: work on none of its commands until it does."""
        self._write_paused = True

    def resume_writing(self) -> None:
        """The client reads again."""
        self._write_paused = False
        self._work()

    def eof_received(self) -> bool:
        """The client sends no more; what it sent before is still answered."""
        if self._task is None and not self._write_paused:
            self.send_replies()
            return False
        self._half_closed = True
        return not is_secured(self.transport)  # TLS has no half-closed connection

    def connection_lost(self, error: Exception | None) -> None:
        """Forget the connection; its task, if any, runs on. May be called twice."""
        self.transport = None
        if self._greeting is not None:
            self._greeting.cancel()
        self._service.closed(self, error)
        self._let_go()

    def _let_go(self) -> None:
        """Free memory and slot, once nothing of the connection is left: a content being stored is like a client."""
        if self._task is None and self.transport is None:
            self._lease.release()
            self._forget_incoming()
            if self._slot is not None:
                self._service.release(self._slot)
                self._slot = None

    # What the service asks and wants.

    @property
    def is_busy(self) -> bool:
        """Is a message being received or stored?"""
        return self._task is not None or self.session.state == "content"

    def finish(self, reply: Reply) -> None:
        """Say *reply* (a 421) and close; a message under way is answered first."""
        if self._task is not None:
            self._farewell = reply
        else:
            self.session.refuse(reply)
            self._work()

    def abort(self) -> None:
        """Close without a word."""
        if self.transport is not None:
            self.transport.abort()

    def check_deadlines(self, now: float) -> None:
        """Cut a client that takes too long."""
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
        """Return what the JSON and the logs say of this connection."""
        assert self._ends is not None
        return self._ends.facts(self.session.helo)

    def shown(self, now: float) -> dict[str, Any]:
        """Return what operators are shown of it; *now* is the loop's time."""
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
        """Return what decisions and messages need to know of the session; made anew when something has changed."""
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
