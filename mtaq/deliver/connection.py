# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""One connection to a mail host: carries a ``ClientSession`` over a ``TcpStream`` and keeps every time-out.

A phase's time begins with the answer before it and bounds the whole answer, so a host that sends slow bytes or never
ends its greeting is cut off like a silent one. Which host, which source and what after a failure is decided elsewhere.
``open`` raises ``HostFailure``; ``deliver`` never fails but returns how it ended, and after anything out of order
``usable`` is false.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from datetime import datetime
from typing import Any, Final

from mtaq.config import DeliveryTimeouts
from mtaq.deliver.certificate import read_names
from mtaq.deliver.ending import Ending, HostFailure, PeerFacts, answered, stored_ending
from mtaq.deliver.route import Login
from mtaq.deliver.tls_policy import Check
from mtaq.deliver.tls_session import Objection, TlsSession
from mtaq.model.errors import RemoteProtocolError, StoreError
from mtaq.model.message import StoredBody
from mtaq.model.outcome import ResultWord, State
from mtaq.net.connect import TcpStream
from mtaq.smtp.client_commands import Transaction, objection
from mtaq.smtp.client_session import ClientSession
from mtaq.telemetry.dialogue import MOST_PIECE_BYTES, MOST_PIECES, NOTE, OURS, THEIRS, Piece, Reused

#: Taking leave is a courtesy (RFC 5321 §4.1.1.10); nobody waits long for the answer.
QUIT_TIMEOUT_S: Final = 1.0

_REPEATED: Final = "not logged in; the host's answer repeats the password, and is left out here"
_STATUS: Final[dict[ResultWord, str]] = {"timeout": "4.4.2", "lost": "4.4.2", "invalid": "4.5.0", "error": "4.7.0"}


class Distrusted(HostFailure):
    """A host is encrypted, and not who it should be."""

    def __init__(self, objection: Objection, peer: PeerFacts) -> None:
        text = f"{peer.host} is not trusted: {objection.text}"
        super().__init__(Ending(state="starttls", result="error", status="4.7.5", description=text, peer=peer))
        self.objection = objection


class Connection:
    """An open TCP connection and the session on it.

    Attributes:
        messages: Transactions begun on it.
    """

    def __init__(
        self,
        stream: TcpStream,
        session: ClientSession,
        timeouts: DeliveryTimeouts,
        facts: PeerFacts,
        said: list[Piece] | None = None,
    ) -> None:
        """Take over *stream*; *said* is the dialogue that led to it, and goes on here."""
        self.messages = 0
        self._said = self._opening = [] if said is None else said
        self._stream = stream
        self._session = session
        self._timeouts = timeouts
        self._facts = facts._replace(source=stream.local_ip, destination=stream.remote_ip)
        self._broken = False
        self._now = asyncio.get_running_loop().time

    @property
    def usable(self) -> bool:
        """May another transaction begin?"""
        return self._session.ready and not self._broken

    @property
    def is_busy(self) -> bool:
        """Is a transaction under way?"""
        return not self._session.ready and not self._broken

    @property
    def offers_tls(self) -> bool:
        """Did the host announce STARTTLS?"""
        return self._session.extensions.starttls

    @property
    def promises_tls(self) -> bool:
        """Does the host promise TLS on the rest of the way (REQUIRETLS)?"""
        return self._session.extensions.requiretls

    @property
    def is_secure(self) -> bool:
        """Is it inside TLS?"""
        return self._stream.tls is not None

    async def greet(self, deadline: float) -> None:
        """
        Wait for the greeting and say EHLO.

        Args:
            deadline: The loop's time at which to give up in any case.

        Raises:
            HostFailure: It does not want us, or does not answer properly.
        """
        await self._or_host_failure(deadline)
        session = self._session
        self._facts = self._facts._replace(mta=session.banner_name or None, dsn=session.extensions.dsn)
        if session.refusal is not None:
            raise HostFailure(answered(session.refusal.state, session.refusal.reply, self._peer()))

    @property
    def facts(self) -> PeerFacts:
        """What is known of it by now."""
        return self._facts

    def arrived_by(self, sessions: tuple[TlsSession, ...]) -> None:
        """Note the handshakes on the way to it: each message that goes over it has come this way."""
        self._facts = self._facts._replace(sessions=sessions)

    async def start_tls(self, context: ssl.SSLContext, check: Check, deadline: float, *, today: datetime) -> bool:
        """
        Begin TLS and say EHLO again, unless the host fails *check*.

        Args:
            today: For dates in certificates that *context* does not verify.

        Returns:
            False when the host, having announced STARTTLS, refuses it; the session is still good in clear.

        Raises:
            HostFailure: The connection is of no more use; ``state`` is ``starttls`` when the handshake failed.
            Distrusted: It succeeded, with somebody else.
        """
        self._session.start_tls()
        await self._or_host_failure(deadline)
        reply = self._session.tls_reply
        if reply is None or reply.code != 220:
            if reply is not None and not self._session.ready:
                raise HostFailure(answered("starttls", reply, self._peer()))
            return False
        await self.shake_hands(context, check, deadline, today=today)
        self._session.tls_started()
        await self.greet(deadline)
        return True

    async def shake_hands(self, context: ssl.SSLContext, check: Check, deadline: float, *, today: datetime) -> None:
        """Begin TLS without asking; where a port speaks it from the first octet, before ``greet``. Raises likewise."""
        try:
            async with asyncio.timeout_at(min(deadline, self._now() + self._timeouts.tls)):
                await self._stream.start_tls(context, check.server_name)
        except OSError as error:
            self._broken = True
            raise HostFailure(self._network_ending(error, "starttls"), error) from error
        self._note_tls(verified=False)
        tls = self._stream.tls
        objection = check.objection(tls, today) if tls is not None else None
        if objection is not None:
            self._broken = True
            self._note(f"not trusted: {objection.text}")
            raise Distrusted(objection, self._peer())
        self._note_tls(verified=check.verifies)
        if tls is not None:
            self._note(f"{tls.version()}, {'certificate right' if check.verifies else 'certificate not verified'}")

    async def log_in(self, login: Login, deadline: float) -> None:
        """
        Log in (RFC 4954); the caller makes sure that nobody listens.

        Raises:
            HostFailure: Not accepted. Transient, whatever was answered: credentials are the operator's to mend, and no
                reason to return mail. It never repeats the password, though the host may.
        """
        self._note("logs in; that exchange is not kept")
        if not self._session.log_in(login.user, login.password):
            text = "the mail host offers no way to log in that is known here (PLAIN, LOGIN)"
            ending = Ending(state="auth", result="error", status="4.7.0", description=text, peer=self._peer())
            raise HostFailure(ending)
        try:
            await self._or_host_failure(deadline)
            reply = self._session.login_reply
            assert reply is not None, "without an error the login has been answered"
            if reply.code >= 300:
                raise HostFailure(answered("auth", reply, self._peer()))
        except HostFailure as failure:
            if login.is_told_by(failure.ending.description):
                raise HostFailure(replace(failure.ending, description=_REPEATED)) from None
            raise
        self._facts = self._facts._replace(authentication=self._session.mechanism)

    def _note_tls(self, *, verified: bool) -> None:
        tls = self._stream.tls
        cipher = tls.cipher() if tls is not None else None
        der = tls.getpeercert(binary_form=True) if tls is not None else None
        names = read_names(der) if der else None
        certificate: dict[str, Any] = {"verified": verified}
        if names is not None:
            certificate |= {"subject": names.subject, "issuer": names.issuer, "notafter": names.not_after}
        self._facts = self._facts._replace(
            cipher={"name": cipher[0], "version": cipher[1], "bits": cipher[2]} if cipher else None,
            certificate=certificate,
        )

    async def _or_host_failure(self, deadline: float) -> None:
        try:
            await self._exchange(deadline)
        except (OSError, RemoteProtocolError) as error:
            self._broken = True
            raise HostFailure(self._network_ending(error, self._session.step.state), error) from error

    async def deliver(self, transaction: Transaction, deadline: float) -> Ending:
        """Make one transaction, with one forward-path; return how it ended.

        Args:
            deadline: The loop's time at which to give up, unless the whole content has been sent: the reply to the
                final dot is waited for as long as the timeouts say.
        """
        session = self._session
        if transaction.variant_for is not None:
            try:
                transaction = await transaction.variant_for(transaction, session.extensions)
            except HostFailure as failure:
                return failure.ending
            except StoreError as not_given:
                return stored_ending(not_given)
        refusal = objection(transaction, session.extensions)
        if refusal is not None:
            return replace(answered("mailfrom", refusal, self._peer()), ours=True)
        if self.messages:
            self._said = [(self._now(), NOTE, Reused(self.messages + 1, self._opening))]
        else:
            self._said = self._opening.copy()
        self.messages += 1
        session.begin(transaction)
        failed: Ending | None = None
        try:
            await self._exchange(deadline, transaction.on_content, transaction.stored)
        except (OSError, RemoteProtocolError) as error:
            self._broken = True
            failed = self._network_ending(error, session.step.state)
        except StoreError as not_given:
            self.abort()  # without its end no host takes a message (RFC 5321 §4.1.1.4)
            failed = stored_ending(not_given)
        (heard,) = session.replies
        if heard is None:
            assert failed is not None, "without an error the forward-path has been answered"
            return failed
        stale = heard.reply.code == 421 and self._is_stale(heard.state)
        return answered(heard.state, heard.reply, self._peer(), stale=stale)

    def _is_stale(self, state: State) -> bool:
        return self.messages > 1 and state == "mailfrom"

    async def _exchange(
        self, deadline: float, on_content: Callable[[], None] | None = None, stored: StoredBody | None = None
    ) -> None:
        """Say what the session has to say and take the replies, until none is due.

        Args:
            on_content: Called before the first octet of content goes out.
            stored: What follows the content that the session has.

        Raises:
            StoreError: That cannot be fetched, or is not what was put there.
            TimeoutError: A phase or the attempt took too long.
            OSError: The connection broke.
            RemoteProtocolError: The peer left the protocol.
        """
        session, said = self._session, self._said
        while True:
            if data := session.data_to_send():
                if session.content_bytes_sent:
                    if on_content is not None:
                        on_content()
                        on_content = None
                        said.append((self._now(), NOTE, f"{session.content_bytes} bytes of content"))
                elif session.step.phase != "auth":  # a login is nobody's business
                    said.append((self._now(), OURS, data))
                self._stream.write(data)
                if session.sending_content:
                    await self._send_content(deadline, None if stored is None else stored.stream())
            if not session.awaited:
                return
            phase = session.step.phase
            until = self._now() + getattr(self._timeouts, phase)
            if phase != "dot":  # giving up behind the final dot means sending twice (RFC 5321 §4.5.3.2.6)
                until = min(deadline, until)
            while not session.receive_data(await self._read(until)):
                pass

    async def _send_content(self, deadline: float, stored: AsyncIterator[bytes] | None) -> None:
        """Send the rest of a content of several blocks, listening meanwhile: a refusal stops it."""
        session = self._session
        while session.sending_content:
            if session.lacks_content and stored is not None:
                session.add_content(await anext(stored, None))
            arrival = self._stream.arrival()
            draining = asyncio.ensure_future(self._stream.drain())
            draining.add_done_callback(_forget)
            try:
                async with asyncio.timeout_at(min(deadline, self._now() + self._timeouts.block)):
                    await asyncio.wait({arrival, draining}, return_when=asyncio.FIRST_COMPLETED)
                if arrival.done():
                    session.receive_data(await self._read(deadline))
                else:
                    draining.result()
                    self._stream.write(session.data_to_send())
            finally:
                draining.cancel()

    async def _read(self, until: float) -> bytes:
        data = await self._stream.read(until)
        if not data:
            raise ConnectionError("the mail host closed the connection")
        if len(self._said) < MOST_PIECES and self._session.step.phase != "auth":
            self._said.append((self._now(), THEIRS, data[:MOST_PIECE_BYTES]))
        return data

    async def rest(self, wake: asyncio.Future[bool], idle_s: float) -> None:
        """Wait for *wake*, at most *idle_s*. When the peer speaks or closes meanwhile, ``usable`` turns false."""
        arrival = self._stream.arrival()
        either: set[asyncio.Future[Any]] = {arrival, wake}
        await asyncio.wait(either, timeout=idle_s, return_when=asyncio.FIRST_COMPLETED)
        if arrival.done():
            self._broken = True

    async def close(self) -> None:
        """Take leave as far as that is possible without waiting, and close."""
        if not self._broken and not self._session.awaited:
            self._session.quit()
            with contextlib.suppress(OSError, RemoteProtocolError):
                await self._exchange(self._now() + QUIT_TIMEOUT_S)
        self.abort()

    def abort(self) -> None:
        """Close now."""
        self._broken = True
        self._stream.abort()

    def _peer(self) -> PeerFacts:
        return self._facts._replace(
            messages=self.messages or None,
            sent_connection=self._stream.bytes_written,
            sent_data=self._session.content_bytes_sent or None,
            dialogue=self._said,
        )

    def _note(self, text: str) -> None:
        self._said.append((self._now(), NOTE, text))

    def _network_ending(self, error: Exception, state: State) -> Ending:
        result = _result_word(error)
        stale = result == "lost" and self._is_stale(state)
        text = "no answer in time" if result == "timeout" else str(error) or type(error).__name__
        self._note(text)
        return Ending(
            state=state, result=result, status=_STATUS.get(result), description=text, stale=stale, peer=self._peer()
        )


def _result_word(error: Exception) -> ResultWord:
    if isinstance(error, TimeoutError):
        return "timeout"
    if isinstance(error, RemoteProtocolError):
        return "invalid"
    return "error" if isinstance(error, ssl.SSLError) else "lost"


def _forget(task: asyncio.Future[Any]) -> None:
    """Take a result that nobody waits for any more, so that nobody complains that it was not taken."""
    if not task.cancelled():
        task.exception()
