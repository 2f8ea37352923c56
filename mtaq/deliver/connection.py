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
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import datetime
from typing import Any, Final

from mtaq.config import DeliveryTimeouts
from mtaq.deliver.attempt_result import AttemptResult, HostFailure, PeerInfo, result_from_reply, result_from_store_error
from mtaq.deliver.recipient_privacy import separate_results
from mtaq.deliver.routing.credentials import SmarthostCredentials
from mtaq.deliver.tls.certificate import parse_certificate_fields
from mtaq.deliver.tls.policy import TlsCheck
from mtaq.deliver.tls.session import TlsProblem, TlsSession
from mtaq.model.errors import RemoteProtocolError, StoreError
from mtaq.model.message import StoredBody
from mtaq.model.outcome import ResultCode, State
from mtaq.net.connect import TcpStream
from mtaq.protocols.smtp.client_commands import OnContent, PeerExtensions, Transaction, find_incompatibility
from mtaq.protocols.smtp.client_session import ClientSession, HostReply
from mtaq.telemetry.transcript import MAX_CHUNK_BYTES, MAX_CHUNKS, NOTE, RECEIVED, SENT, Chunk, ReusedConnection

#: QUIT is a courtesy (RFC 5321 §4.1.1.10), so the wait for its reply is short.
QUIT_TIMEOUT_S: Final = 1.0

_REDACTED_AUTH_REPLY: Final = "authentication failed; the server's reply is omitted because it contains the password"
_STATUS_BY_RESULT: Final[dict[ResultCode, str]] = {
    "timeout": "4.4.2",
    "lost": "4.4.2",
    "invalid": "4.5.0",
    "error": "4.7.0",
}


class UntrustedCertificate(HostFailure):
    """The TLS handshake succeeded, but the server's certificate failed verification."""

    def __init__(self, problem: TlsProblem, peer: PeerInfo) -> None:
        text = f"{peer.host} is not trusted: {problem.text}"
        super().__init__(AttemptResult(state="starttls", result="error", status="4.7.5", description=text, peer=peer))
        self.problem = problem


class OutboundConnection:
    """An open TCP connection and its SMTP session.

    Attributes:
        message_count: Number of transactions started on the connection.
    """

    def __init__(
        self,
        stream: TcpStream,
        session: ClientSession,
        timeouts: DeliveryTimeouts,
        peer_info: PeerInfo,
        transcript: list[Chunk] | None = None,
    ) -> None:
        """Take ownership of *stream*, continuing *transcript* if one is given."""
        self.message_count = 0
        self._transcript = self._setup_transcript = [] if transcript is None else transcript
        self._stream = stream
        self._session = session
        self._timeouts = timeouts
        self._peer_info = peer_info._replace(source=stream.local_ip or None, destination=stream.remote_ip or None)
        self._is_broken = False
        self._recipient_count = 1
        self._now = asyncio.get_running_loop().time

    @property
    def is_usable(self) -> bool:
        """Whether another transaction can start."""
        max_transactions = self._session.extensions.max_transactions
        if max_transactions is not None and self.message_count >= max_transactions:  # RFC 9422 MAILMAX
            return False
        return self._session.ready and not self._is_broken

    @property
    def extensions(self) -> PeerExtensions:
        """The extensions that the server advertised."""
        return self._session.extensions

    @property
    def is_busy(self) -> bool:
        """Whether a transaction is in progress."""
        return not self._session.ready and not self._is_broken

    @property
    def offers_tls(self) -> bool:
        """Whether the server advertised STARTTLS."""
        return self._session.extensions.starttls

    @property
    def offers_requiretls(self) -> bool:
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
        await self._exchange_or_fail(deadline)
        session = self._session
        self._peer_info = self._peer_info._replace(mta=session.banner_name or None, dsn=session.extensions.dsn)
        if session.rejection is not None:
            raise HostFailure(
                result_from_reply(session.rejection.state, session.rejection.reply, self._peer_snapshot())
            )

    @property
    def peer_info(self) -> PeerInfo:
        """The connection details collected so far."""
        return self._peer_info

    def set_tls_sessions(self, sessions: tuple[TlsSession, ...]) -> None:
        """Record the handshakes that led to this connection; they are reported for each message sent over it."""
        self._peer_info = self._peer_info._replace(sessions=sessions)

    async def start_tls(self, context: ssl.SSLContext, check: TlsCheck, deadline: float, *, now: datetime) -> bool:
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
        await self._exchange_or_fail(deadline)
        reply = self._session.tls_reply
        if reply is None or reply.code != 220:
            if reply is not None and not self._session.ready:
                raise HostFailure(result_from_reply("starttls", reply, self._peer_snapshot()))
            return False
        await self.handshake(context, check, deadline, now=now)
        self._session.tls_started()
        await self.greet(deadline)
        return True

    async def handshake(self, context: ssl.SSLContext, check: TlsCheck, deadline: float, *, now: datetime) -> None:
        """Perform the TLS handshake. For implicit TLS, call this before ``greet``.

        Raises the same exceptions as ``start_tls``.
        """
        try:
            async with asyncio.timeout_at(min(deadline, self._now() + self._timeouts.tls)):
                await self._stream.start_tls(context, check.server_name)
        except OSError as error:
            self._is_broken = True
            raise HostFailure(self._make_network_failure_result(error, "starttls"), error) from error
        self._record_tls_info(verified=False)
        tls = self._stream.tls
        problem = check.verify_peer(tls, now) if tls is not None else None
        if problem is not None:
            self._is_broken = True
            self._add_transcript_note(f"not trusted: {problem.text}")
            raise UntrustedCertificate(problem, self._peer_snapshot())
        self._record_tls_info(verified=check.verifies)
        if tls is not None:
            self._add_transcript_note(
                f"{tls.version()}, {'certificate verified' if check.verifies else 'certificate not verified'}"
            )

    async def authenticate(self, credentials: SmarthostCredentials, deadline: float) -> None:
        """Authenticate with SMTP AUTH (RFC 4954). The caller enforces TLS.

        Raises:
            HostFailure: Authentication failed. This is always transient, because bad credentials must not bounce mail.
                The error never contains the password, even if the server's reply does.
        """
        self._add_transcript_note("authenticating (exchange not recorded)")
        if not self._session.log_in(credentials.user, credentials.password, credentials.is_token):
            mechanisms = "XOAUTH2" if credentials.is_token else "PLAIN, LOGIN"
            text = f"the remote server offers no supported authentication mechanism ({mechanisms})"
            result = AttemptResult(
                state="auth", result="error", status="4.7.0", description=text, peer=self._peer_snapshot()
            )
            raise HostFailure(result)
        try:
            await self._exchange_or_fail(deadline)
            reply = self._session.login_reply
            assert reply is not None, "AUTH must have a reply if no error occurred"
            if reply.code >= 300:
                raise HostFailure(result_from_reply("auth", reply, self._peer_snapshot()))
        except HostFailure as failure:
            if credentials.is_leaked_in(failure.result.description):
                raise HostFailure(replace(failure.result, description=_REDACTED_AUTH_REPLY)) from None
            raise
        self._peer_info = self._peer_info._replace(authentication=self._session.mechanism)

    def _record_tls_info(self, *, verified: bool) -> None:
        tls = self._stream.tls
        cipher = tls.cipher() if tls is not None else None
        der = tls.getpeercert(binary_form=True) if tls is not None else None
        fields = parse_certificate_fields(der) if der else None
        certificate: dict[str, Any] = {"verified": verified}
        if fields is not None:
            certificate |= {"subject": fields.subject, "issuer": fields.issuer, "notafter": fields.not_after}
        self._peer_info = self._peer_info._replace(
            cipher={"name": cipher[0], "version": cipher[1], "bits": cipher[2]} if cipher else None,
            certificate=certificate,
        )

    async def _exchange_or_fail(self, deadline: float) -> None:
        try:
            await self._exchange(deadline)
        except (OSError, RemoteProtocolError) as error:
            self._is_broken = True
            raise HostFailure(self._make_network_failure_result(error, self._session.step.state), error) from error

    async def deliver(self, transaction: Transaction, deadline: float) -> list[AttemptResult]:
        """Run a mail transaction and return the result of each recipient.

        Args:
            deadline: Event loop time at which to give up. Once all content is sent, only the configured timeout for the
                final dot applies.
        """
        session, recipient_count = self._session, len(transaction.forward_paths)
        if transaction.prepare_for_peer is not None:
            try:
                prepared = await transaction.prepare_for_peer(transaction, session.extensions)
            except HostFailure as failure:
                return [failure.result] * recipient_count
            except StoreError as store_error:
                return [result_from_store_error(store_error)] * recipient_count
            on_finished = prepared.on_finished
            try:
                return await self.deliver(prepared, deadline)
            finally:
                if on_finished is not None:
                    session.forget_content()
                    on_finished()
        if self.message_count:
            self._transcript = [(self._now(), NOTE, ReusedConnection(self.message_count + 1, self._setup_transcript))]
        else:
            self._transcript = self._setup_transcript.copy()
        rejection = find_incompatibility(transaction, session.extensions)
        if rejection is not None:
            return [
                replace(result_from_reply("mailfrom", rejection, self._peer_snapshot()), is_local=True)
            ] * recipient_count
        self.message_count += 1
        self._recipient_count, transcript_start = recipient_count, len(self._transcript)
        session.begin(transaction)
        error_result: AttemptResult | None = None
        try:
            await self._exchange(deadline, transaction.on_content, transaction.stored)
        except (OSError, RemoteProtocolError) as error:
            self._is_broken = True
            error_result = self._make_network_failure_result(error, session.step.state)
        except StoreError as store_error:
            self.abort()  # the server discards an unterminated message (RFC 5321 §4.1.1.4)
            error_result = result_from_store_error(store_error)
        peer = self._peer_snapshot()
        results = [self._recipient_result(response, peer, error_result) for response in session.replies]
        if recipient_count == 1:
            return results
        return separate_results(
            results, transaction.forward_paths, self._transcript, transcript_start, is_lmtp=session.is_lmtp
        )

    def _recipient_result(
        self, response: HostReply | None, peer: PeerInfo, error_result: AttemptResult | None
    ) -> AttemptResult:
        if response is None:
            assert error_result is not None, "the recipient must have a reply if no error occurred"
            return error_result
        is_stale = response.reply.code == 421 and self._is_stale(response.state)
        return result_from_reply(response.state, response.reply, peer, stale=is_stale)

    def _is_stale(self, state: State) -> bool:
        return self.message_count > 1 and state == "mailfrom"

    async def _exchange(
        self, deadline: float, on_content: OnContent | None = None, stored_body: StoredBody | None = None
    ) -> None:
        """Send the session's pending output and read replies until none is outstanding.

        Args:
            on_content: See ``Transaction.on_content``. Its exceptions leave the transaction unfinished.
            stored_body: A body in the message store, sent after the session's in-memory content.

        Raises:
            StoreError: The stored body is unavailable or corrupt.
            TimeoutError: A phase or the whole attempt timed out.
            OSError: The connection failed.
            RemoteProtocolError: The server violated the protocol.
        """
        session, transcript = self._session, self._transcript
        while True:
            if data := session.data_to_send():
                if session.content_bytes_sent:
                    if on_content is not None:
                        if (send_permission := on_content()) is not None:
                            await send_permission
                        on_content = None
                        transcript.append((self._now(), NOTE, f"{session.content_bytes} bytes of content"))
                elif session.step.phase != "auth":  # keep credentials out of the transcript
                    transcript.append((self._now(), SENT, data))
                self._stream.write(data)
                if session.sending_content:
                    await self._send_content(deadline, None if stored_body is None else stored_body.stream())
            if not session.pending:
                return
            phase = session.step.phase
            read_deadline = self._now() + getattr(self._timeouts, phase)
            if phase != "dot":  # giving up after the final dot risks a duplicate (RFC 5321 §4.5.3.2.6)
                read_deadline = min(deadline, read_deadline)
            while not session.receive_data(await self._read(read_deadline)):
                pass

    async def _send_content(self, deadline: float, stored_body: AsyncIterator[bytes] | None) -> None:
        """Send the remaining content blocks, stopping early if the server rejects the message."""
        session = self._session
        while session.sending_content:
            if session.needs_content and stored_body is not None:
                session.add_content(await anext(stored_body, None))
            if self._stream.can_write_now:
                self._stream.write(session.data_to_send())
                continue
            readable_future = self._stream.wait_readable()
            drain_task = asyncio.ensure_future(self._stream.drain())
            drain_task.add_done_callback(_ignore_exception)
            try:
                async with asyncio.timeout_at(min(deadline, self._now() + self._timeouts.block)):
                    await asyncio.wait({readable_future, drain_task}, return_when=asyncio.FIRST_COMPLETED)
                if readable_future.done():
                    session.receive_data(await self._read(deadline))
                else:
                    drain_task.result()
                    self._stream.write(session.data_to_send())
            finally:
                drain_task.cancel()

    async def _read(self, read_deadline: float) -> bytes:
        data = await self._stream.read(read_deadline)
        if not data:
            raise ConnectionError("the remote server closed the connection")
        recipient_count = self._recipient_count
        if len(self._transcript) < MAX_CHUNKS * recipient_count and self._session.step.phase != "auth":
            # Several recipients' replies are told apart by counting lines, so none may be cut.
            self._transcript.append((self._now(), RECEIVED, data[:MAX_CHUNK_BYTES] if recipient_count == 1 else data))
        return data

    async def wait_idle(self, wake: asyncio.Future[bool], idle_s: float) -> None:
        """Keep the connection idle until the *wake* future completes, for at most *idle_s* seconds.

        Unsolicited data or EOF from the server makes the connection unusable.
        """
        if await self._stream.wait_idle(wake, self._now() + idle_s):
            self._is_broken = True

    async def close(self) -> None:
        """Send QUIT if the session allows it, then close the connection."""
        if not self._is_broken and not self._session.pending:
            self._session.quit()
            with contextlib.suppress(OSError, RemoteProtocolError):
                await self._exchange(self._now() + QUIT_TIMEOUT_S)
        self.abort()

    def abort(self) -> None:
        """Close the connection immediately."""
        self._is_broken = True
        self._stream.abort()

    def _peer_snapshot(self) -> PeerInfo:
        info = self._peer_info
        return PeerInfo(  # several times faster than _replace
            info.host, info.mta, info.source, info.destination, info.tls_policy, info.cipher, info.certificate,
            info.authentication, info.dsn, self.message_count or None, self._stream.bytes_written,
            self._session.content_bytes_sent or None, info.sessions, self._transcript,
        )  # fmt: skip

    def _add_transcript_note(self, text: str) -> None:
        self._transcript.append((self._now(), NOTE, text))

    def _make_network_failure_result(self, error: Exception, state: State) -> AttemptResult:
        result = _classify_network_error(error)
        is_stale = result == "lost" and self._is_stale(state)
        text = "no answer in time" if result == "timeout" else str(error) or type(error).__name__
        self._add_transcript_note(text)
        return AttemptResult(
            state=state,
            result=result,
            status=_STATUS_BY_RESULT.get(result),
            description=text,
            stale=is_stale,
            peer=self._peer_snapshot(),
        )


def _classify_network_error(error: Exception) -> ResultCode:
    if isinstance(error, TimeoutError):
        return "timeout"
    if isinstance(error, RemoteProtocolError):
        return "invalid"
    return "error" if isinstance(error, ssl.SSLError) else "lost"


def _ignore_exception(task: asyncio.Future[Any]) -> None:
    """Retrieve an abandoned task's exception so that asyncio does not log it."""
    if not task.cancelled():
        task.exception()
