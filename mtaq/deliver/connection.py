# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""An outbound SMTP connection: drives a ``ClientSession`` over a ``TcpStream`` and enforces timeouts.

Each phase's timeout starts at the previous reply and covers the whole next reply, so a server that trickles bytes times
out like a silent one. Session setup raises ``HostFailure``. ``deliver`` returns failures as results instead, and
``is_usable`` becomes false after any network or protocol error.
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

#: QUIT is a courtesy (RFC 5321 §4.1.1.10), so the wait for its reply is short.
QUIT_TIMEOUT_S: Final = 1.0

_REPEATED: Final = "authentication failed; the server's reply is omitted because it contains the password"
_STATUS: Final[dict[ResultWord, str]] = {"timeout": "4.4.2", "lost": "4.4.2", "invalid": "4.5.0", "error": "4.7.0"}


class Distrusted(HostFailure):
    """The TLS handshake succeeded, but the server's certificate failed verification."""

    def __init__(self, objection: Objection, peer: PeerFacts) -> None:
        text = f"{peer.host} is not trusted: {objection.text}"
        super().__init__(Ending(state="starttls", result="error", status="4.7.5", description=text, peer=peer))
        self.objection = objection


class Connection:
    """An open TCP connection and its SMTP session.

    Attributes:
        message_count: Number of transactions started on the connection.
    """

    def __init__(
        self,
        stream: TcpStream,
        session: ClientSession,
        timeouts: DeliveryTimeouts,
        facts: PeerFacts,
        said: list[Piece] | None = None,
    ) -> None:
        """Take ownership of *stream*, continuing *transcript* if one is given."""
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
        """Whether another transaction can start."""
        return self._session.ready and not self._broken

    @property
    def is_busy(self) -> bool:
        """Whether a transaction is in progress."""
        return not self._session.ready and not self._broken

    @property
    def offers_tls(self) -> bool:
        """Whether the server advertised STARTTLS."""
        return self._session.extensions.starttls

    @property
    def promises_tls(self) -> bool:
        """Whether the server advertised REQUIRETLS."""
        return self._session.extensions.requiretls

    @property
    def is_secure(self) -> bool:
        """Whether TLS is active."""
        return self._stream.tls is not None

    async def greet(self, deadline: float) -> None:
        """Wait for the greeting and send EHLO.

        Args:
            deadline: Event loop time at which to give up.

        Raises:
            HostFailure: The server rejected the session or did not reply correctly.
        """
        await self._or_host_failure(deadline)
        session = self._session
        self._facts = self._facts._replace(mta=session.banner_name or None, dsn=session.extensions.dsn)
        if session.refusal is not None:
            raise HostFailure(answered(session.refusal.state, session.refusal.reply, self._peer()))

    @property
    def facts(self) -> PeerFacts:
        """The connection details collected so far."""
        return self._facts

    def arrived_by(self, sessions: tuple[TlsSession, ...]) -> None:
        """Record the handshakes that led to this connection; they are reported for each message sent over it."""
        self._facts = self._facts._replace(sessions=sessions)

    async def start_tls(self, context: ssl.SSLContext, check: Check, deadline: float, *, today: datetime) -> bool:
        """Run STARTTLS, verify the server with *check*, and send EHLO again.

        Args:
            now: Used for certificate validity checks that *context* does not perform.

        Returns:
            False if the server rejects STARTTLS; the plaintext session remains usable.

        Raises:
            HostFailure: The connection is unusable; ``state`` is ``starttls`` if the handshake failed.
            UntrustedCertificate: The certificate failed verification.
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
        """Perform the TLS handshake, raising as ``start_tls`` does. For implicit TLS, call this before ``greet``."""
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
            self._note(f"{tls.version()}, {'certificate verified' if check.verifies else 'certificate not verified'}")

    async def log_in(self, login: Login, deadline: float) -> None:
        """Authenticate with SMTP AUTH (RFC 4954). The caller must ensure that TLS is active.

        Raises:
            HostFailure: Authentication failed. This is always transient, because bad credentials must not bounce mail.
                The error never contains the password, even if the server's reply does.
        """
        self._note("authenticating (exchange not recorded)")
        if not self._session.log_in(login.user, login.password):
            text = "the remote server offers no supported authentication mechanism (PLAIN, LOGIN)"
            ending = Ending(state="auth", result="error", status="4.7.0", description=text, peer=self._peer())
            raise HostFailure(ending)
        try:
            await self._or_host_failure(deadline)
            reply = self._session.login_reply
            assert reply is not None, "AUTH must have a reply if no error occurred"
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
        """Run a single-recipient mail transaction and return its result.

        Args:
            deadline: Event loop time at which to give up. Once all content is sent, only the configured timeout for the
                final dot applies.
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
            self.abort()  # the server discards an unterminated message (RFC 5321 §4.1.1.4)
            failed = stored_ending(not_given)
        (heard,) = session.replies
        if heard is None:
            assert failed is not None, "the recipient must have a reply if no error occurred"
            return failed
        stale = heard.reply.code == 421 and self._is_stale(heard.state)
        return answered(heard.state, heard.reply, self._peer(), stale=stale)

    def _is_stale(self, state: State) -> bool:
        return self.messages > 1 and state == "mailfrom"

    async def _exchange(
        self, deadline: float, on_content: Callable[[], None] | None = None, stored: StoredBody | None = None
    ) -> None:
        """Send the session's pending output and read replies until none is outstanding.

        Args:
            on_content: Called before the first byte of content is sent.
            stored: A body in the message store, sent after the session's in-memory content.

        Raises:
            StoreError: The stored body is unavailable or corrupt.
            TimeoutError: A phase or the whole attempt timed out.
            OSError: The connection failed.
            RemoteProtocolError: The server violated the protocol.
        """
        session, said = self._session, self._said
        while True:
            if data := session.data_to_send():
                if session.content_bytes_sent:
                    if on_content is not None:
                        on_content()
                        on_content = None
                        said.append((self._now(), NOTE, f"{session.content_bytes} bytes of content"))
                elif session.step.phase != "auth":  # keep credentials out of the transcript
                    said.append((self._now(), OURS, data))
                self._stream.write(data)
                if session.sending_content:
                    await self._send_content(deadline, None if stored is None else stored.stream())
            if not session.awaited:
                return
            phase = session.step.phase
            until = self._now() + getattr(self._timeouts, phase)
            if phase != "dot":  # giving up after the final dot risks a duplicate (RFC 5321 §4.5.3.2.6)
                until = min(deadline, until)
            while not session.receive_data(await self._read(until)):
                pass

    async def _send_content(self, deadline: float, stored: AsyncIterator[bytes] | None) -> None:
        """Send the remaining content blocks, stopping early if the server rejects the message."""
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
            raise ConnectionError("the remote server closed the connection")
        if len(self._said) < MOST_PIECES and self._session.step.phase != "auth":
            self._said.append((self._now(), THEIRS, data[:MOST_PIECE_BYTES]))
        return data

    async def rest(self, wake: asyncio.Future[bool], idle_s: float) -> None:
        """Wait up to *idle_s* for *wake*. Unsolicited data or EOF makes the connection unusable."""
        arrival = self._stream.arrival()
        either: set[asyncio.Future[Any]] = {arrival, wake}
        await asyncio.wait(either, timeout=idle_s, return_when=asyncio.FIRST_COMPLETED)
        if arrival.done():
            self._broken = True

    async def close(self) -> None:
        """Send QUIT if the session allows it, then close the connection."""
        if not self._broken and not self._session.awaited:
            self._session.quit()
            with contextlib.suppress(OSError, RemoteProtocolError):
                await self._exchange(self._now() + QUIT_TIMEOUT_S)
        self.abort()

    def abort(self) -> None:
        """Close the connection immediately."""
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
    """Retrieve an abandoned task's exception so that asyncio does not log it."""
    if not task.cancelled():
        task.exception()
