"""Submit one message for any number of recipients, split into as many transactions as the server requires.

If the server closes the connection, a new one is opened as long as the previous one made progress. ``SendOutcome``
tracks every recipient, even if the server crashes or the user interrupts. A recipient who may already have the message
is never retried.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import cast

import aiosmtplib

from mtaq.cli.sendmail.security import SessionSecurity
from mtaq.model.address import Address
from mtaq.model.errors import RemoteProtocolError
from mtaq.model.reply import Reply
from mtaq.net.streams import connect_socket
from mtaq.net.tls import client_context
from mtaq.protocols.smtp.client_commands import (
    PeerExtensions,
    Transaction,
    build_envelope_commands,
    find_incompatibility,
    parse_extensions,
)
from mtaq.protocols.smtp.client_reply import ReplyParser, sanitize_text
from mtaq.protocols.smtp.client_session import BLOCK_BYTES, HostReply, is_recipient_limit, is_too_many_recipients
from mtaq.protocols.smtp.data import stuff_dots

CONNECT_TIMEOUT_S = 30.0
_CONNECT_RETRY_S = 0.2
#: Reply timeouts for a command and for the message data (RFC 5321 §4.5.3.2).
COMMAND_TIMEOUT_S = 300.0
CONTENT_TIMEOUT_S = 600.0
#: The reply to QUIT is not worth a long wait.
QUIT_TIMEOUT_S = 5.0
#: After a "too many recipients" reply, the next batch is at most twice the accepted size, but not below this, because
#: the reply may really have meant a full mailbox.
MIN_REDUCED_BATCH = 1_000

#: A server that stores a copy per recipient, as mtaq does, must write them all before replying. Batches are therefore
#: limited by total size, but not below the 100 recipients that every server must accept (RFC 5321 §4.5.3.1.8), which
#: keeps the cost of retransmitting the content small.
MAX_BATCH_BYTES = 64 * 1024 * 1024
MIN_BATCH_RECIPIENTS = 100

_UNSOLICITED_REPLY = "the remote server sent an unsolicited reply"


@dataclass(slots=True)
class SendOutcome:
    """The outcome of a submission for every recipient.

    Attributes:
        pending: Recipients to whom nothing was sent; ``reason`` explains why.
        accepted: The number of accepted recipients.
        replies: The final reply of each successful transaction.
        rejected: Individually rejected recipients and their replies.
        unconfirmed: Recipients for whom the whole message was sent but no reply arrived.
        rejection: The reply that rejected all pending recipients.
        failure: The error that ended the submission without a reply.
    """

    pending: Sequence[Address]
    accepted: int = 0
    replies: list[Reply] = field(default_factory=list)
    rejected: dict[Address, Reply] = field(default_factory=dict)
    unconfirmed: list[Address] = field(default_factory=list)
    rejection: Reply | None = None
    failure: str = ""

    @property
    def is_rejected(self) -> bool:
        """Whether the server rejected all pending recipients. A 421 does not count, since reconnecting may help."""
        return self.rejection is not None and self.rejection.code != 421

    @property
    def reason(self) -> str:
        """The reason that the remaining recipients were not attempted."""
        return self.failure or str(self.rejection or "")


def format_connection_error(error: OSError | RemoteProtocolError) -> str:
    """Describe a connection or protocol error for the user."""
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused; is the relay running on this port?"
    if isinstance(error, aiosmtplib.SMTPServerDisconnected | aiosmtplib.SMTPConnectError):
        return "the server closed the connection (EOF)"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"cannot verify the certificate: {error.verify_message.rstrip('.')}; check --server, or use --ca-file"
    return str(error)


class Submission:
    """The submission of one message to a server.

    Attributes:
        outcome: The current outcome, valid even after an interruption.
    """

    def __init__(self, message: Transaction, security: SessionSecurity | None = None) -> None:
        """Prepare to send *message*, which may have more recipients than one transaction allows."""
        self.outcome = SendOutcome(message.forward_paths)
        self._message = replace(message, forward_paths=())
        self._security = security or SessionSecurity()
        self._batch_size = len(message.forward_paths)  # recipients per transaction

    async def run(self, host: str, port: int, hostname: str, *, startup_wait_s: float = 0) -> None:
        """Submit the message, using *hostname* in EHLO. Retry refused connections for *startup_wait_s* seconds."""
        retry_until = time.monotonic() + startup_wait_s
        outcome = self.outcome
        while outcome.pending:
            progress_before = len(outcome.pending), self._batch_size
            outcome.rejection, outcome.failure = None, ""
            connection = _Connection(hostname, self._security)
            try:
                await connection.open(host, port, retry_until=retry_until)
                await self._send_batches(connection)
                await connection.quit()
            except (OSError, RemoteProtocolError) as error:
                outcome.failure = f"{host}:{port}: {format_connection_error(error)}"
            finally:
                connection.close()
            if (
                outcome.is_rejected
                or outcome.unconfirmed
                or (len(outcome.pending), self._batch_size) == progress_before
            ):
                return

    async def _send_batches(self, connection: _Connection) -> None:
        """Run transactions until no recipients are pending or the server accepts no more."""
        outcome, limits = self.outcome, connection.extensions
        outcome.rejection = connection.rejection or find_incompatibility(self._message, limits)
        if outcome.rejection is not None:
            return
        self._reject_non_ascii_recipients(limits)
        transaction_count = 0
        while (
            outcome.pending
            and outcome.rejection is None
            and not connection.is_closing
            and transaction_count != limits.max_transactions
        ):
            transaction_count += 1
            if limits.max_recipients is not None:
                max_recipients_by_size = max(MAX_BATCH_BYTES // len(self._message.content), MIN_BATCH_RECIPIENTS)
                self._batch_size = min(self._batch_size, limits.max_recipients, max_recipients_by_size)
            batch = outcome.pending[: self._batch_size]
            try:
                await connection.send(replace(self._message, forward_paths=tuple(batch)))
            finally:
                self._record_replies(connection, batch)

    def _reject_non_ascii_recipients(self, extensions: PeerExtensions) -> None:
        """Reject non-ASCII recipients if the server lacks SMTPUTF8 (RFC 6531), so that the rest can be sent."""
        rejected = {}
        for recipient in self.outcome.pending:
            if not recipient.is_ascii:
                reply = find_incompatibility(replace(self._message, forward_paths=(recipient,)), extensions)
                if reply is not None:
                    rejected[recipient] = reply
        if rejected:
            self.outcome.rejected |= rejected
            self.outcome.pending = [address for address in self.outcome.pending if address not in rejected]

    def _record_replies(self, connection: _Connection, batch: Sequence[Address]) -> None:
        """Record the reply for each recipient in *batch* and adjust the batch size."""
        outcome = self.outcome
        retry_recipients: list[Address] = []
        last_reply: HostReply | None = None  # the reply for recipients not rejected individually
        not_rejected_count = first_over_limit_index = 0
        for index, (recipient, host_reply) in enumerate(zip(batch, connection.replies, strict=True)):
            if host_reply is None and connection.is_content_sent:
                outcome.unconfirmed.append(recipient)
            elif host_reply is not None and host_reply.accepted:
                last_reply = host_reply
                outcome.accepted += 1
            elif host_reply is None or host_reply.state != "rcptto" or host_reply.reply.code == 421:
                last_reply = host_reply
                retry_recipients.append(recipient)
            elif not_rejected_count and is_recipient_limit(host_reply.reply):
                first_over_limit_index = first_over_limit_index or index
                retry_recipients.append(recipient)
                continue
            else:
                outcome.rejected[recipient] = host_reply.reply
                continue
            not_rejected_count += 1
        outcome.pending = [*retry_recipients, *outcome.pending[len(batch) :]]
        if last_reply is not None and last_reply.accepted:
            outcome.replies.append(last_reply.reply)
            if first_over_limit_index:
                self._batch_size = min(self._batch_size, max(2 * first_over_limit_index, MIN_REDUCED_BATCH))
        elif first_over_limit_index and (last_reply is None or last_reply.state != "message"):
            # Some servers then reject the whole transaction.
            self._batch_size = first_over_limit_index
        elif last_reply is not None and is_too_many_recipients(last_reply.reply) and len(batch) > 1:
            self._batch_size = len(batch) // 2
        elif last_reply is not None:
            outcome.rejection = last_reply.reply


async def verify_recipients(
    message: Transaction, host: str, port: int, hostname: str, security: SessionSecurity
) -> dict[Address, Reply]:
    """Return the server's reply for each recipient of *message*, without sending the content.

    Raises:
        OSError: The connection failed or timed out.
        RemoteProtocolError: The server does not speak SMTP.
    """
    connection = _Connection(hostname, security)
    try:
        await connection.open(host, port)
        rejection = connection.rejection or find_incompatibility(message, connection.extensions)
        mail_command, recipients = build_envelope_commands(message, connection.extensions)
        rejection = rejection or await connection.send_command(mail_command)
        if rejection.code >= 400:
            return dict.fromkeys(message.forward_paths, rejection)
        commands = zip(message.forward_paths, recipients, strict=True)
        replies = {path: await connection.send_command(command) for path, command in commands}
        await connection.quit()
        return replies
    finally:
        connection.close()


class _Connection:
    """An aiosmtplib client that sends our own commands, because its ``sendmail`` cannot tell which step failed.

    Methods raise ``OSError`` if the connection fails, and ``RemoteProtocolError`` if the server does not speak SMTP.

    Attributes:
        rejection: The reply with which the server rejected the session, if any.
        is_closing: Whether the server has ended the session, so that no more commands can be sent.
        replies: One per recipient of the latest transaction; ``None`` until known.
        is_content_sent: Whether the server may have received the end of that transaction's content.
    """

    def __init__(self, hostname: str, security: SessionSecurity) -> None:
        self.extensions = PeerExtensions()
        self.rejection: Reply | None = None
        self.is_closing = False
        self.replies: list[HostReply | None] = []
        self.is_content_sent = False
        self._needs_reset = False
        self._security = security
        # Its own timeouts use `asyncio.wait_for`, which can swallow Ctrl-C on Python 3.11.
        self._client = aiosmtplib.SMTP(local_hostname=hostname, start_tls=False, timeout=None)

    async def open(self, host: str, port: int, *, retry_until: float = 0) -> None:
        """Connect, send EHLO, and use STARTTLS and log in as the session's security demands.

        Refused connections are retried until *retry_until*, a ``time.monotonic`` value.
        """
        sock = None
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            while sock is None:
                try:
                    sock = await connect_socket(host, port)
                except ConnectionRefusedError:
                    if time.monotonic() >= retry_until:
                        raise
                    await asyncio.sleep(_CONNECT_RETRY_S)
        reply = await self._read_reply(self._client.connect(sock=sock))
        if reply.code == 220:
            await self._greet()
        else:
            self._set_rejection(reply)
        if self.rejection is None:
            await self._start_tls(host)
        if self.rejection is None and self._security.username is not None:
            await self._log_in(self._security.username, self._security.password)

    async def _start_tls(self, host: str) -> None:
        if not self.extensions.starttls:
            if self._security.requires_tls:
                raise RemoteProtocolError("the server does not offer STARTTLS, so nothing was sent; see --security")
            return
        context = self._security.verifying_context or client_context(verified=False)
        reply = await self._read_reply(self._client.starttls(server_hostname=host, tls_context=context))
        if reply.code == 220:
            await self._greet()
        else:
            self._set_rejection(reply)

    async def _log_in(self, username: str, password: str) -> None:
        """Try only one mechanism, because each failure counts towards the server's limit on failed logins."""
        if "PLAIN" in self.extensions.auth:
            exchange = self._client.auth_plain(username, password)
        elif "LOGIN" in self.extensions.auth:
            exchange = self._client.auth_login(username, password)
        else:
            raise RemoteProtocolError("cannot log in: the server offers neither AUTH PLAIN nor AUTH LOGIN")
        reply = await self._read_reply(exchange)
        if reply.code >= 400:
            self._set_rejection(reply)
        elif reply.code != 235:
            raise RemoteProtocolError(f"unexpected {reply.code} reply to AUTH")

    async def _greet(self) -> None:
        reply = await self._read_reply(self._client.ehlo())
        self.extensions = parse_extensions(reply.lines[1:] if reply.code < 300 else ())
        if reply.is_permanent:  # RFC 5321 §3.2
            reply = await self._read_reply(self._client.helo())
        if reply.code >= 400:
            self._set_rejection(reply)

    def _set_rejection(self, reply: Reply) -> None:
        self.rejection, self.is_closing = reply, True

    async def send(self, message: Transaction) -> None:
        """Run one transaction. ``replies`` and ``is_content_sent`` are valid even if it is interrupted."""
        self.replies, self.is_content_sent = [None] * len(message.forward_paths), False
        last_reply = await self._run_transaction(message)
        self.replies = [reply or last_reply for reply in self.replies]
        self._needs_reset = last_reply is None or not last_reply.accepted

    async def _run_transaction(self, message: Transaction) -> HostReply | None:
        """Record the rejected recipients in ``replies``, and return the reply for the others, if there are any."""
        mail_command, rcpt_commands = build_envelope_commands(message, self.extensions)
        if self._needs_reset and (reply := await self.send_command(b"RSET")).code == 421:
            return HostReply("mailfrom", reply)
        if (reply := await self.send_command(mail_command)).code >= 400:
            return HostReply("mailfrom", reply)
        has_recipients = False
        for index, command in enumerate(rcpt_commands):
            reply = await self.send_command(command)
            if reply.code == 421:
                return HostReply("rcptto", reply)
            if reply.code < 400:
                has_recipients = True
            elif has_recipients and is_recipient_limit(reply):
                self.replies[index:] = [HostReply("rcptto", reply)] * (len(rcpt_commands) - index)
                break
            else:
                self.replies[index] = HostReply("rcptto", reply)
        if not has_recipients:
            return None
        if (reply := await self.send_command(b"DATA", success_class=3)).code >= 400:
            return HostReply("data", reply)
        reply = await self._send_content(stuff_dots(message.content))
        if reply.code < 400 and not self.is_content_sent:
            raise RemoteProtocolError("the remote server accepted the message before all of it had been sent")
        self.is_closing |= not self.is_content_sent
        return HostReply("message" if self.is_content_sent else "data", reply)

    async def _send_content(self, content: bytes) -> Reply:
        """Send *content* in blocks, and stop early if the server replies or disconnects."""
        if (protocol := self._client.protocol) is None:
            raise aiosmtplib.SMTPServerDisconnected("Connection lost")
        if surplus := self._get_surplus():
            for reply in ReplyParser().feed(surplus):
                return reply
            raise RemoteProtocolError(_UNSOLICITED_REPLY)
        response = asyncio.create_task(protocol.read_response())
        try:
            for offset in range(0, len(content), BLOCK_BYTES):
                await asyncio.sleep(0)  # let the task see an early reply
                if response.done() or not protocol.is_connected:
                    break
                protocol.write(content[offset : offset + BLOCK_BYTES])
                self.is_content_sent = offset + BLOCK_BYTES >= len(content)
                with suppress(ConnectionError):  # the server may have replied before closing
                    async with asyncio.timeout(CONTENT_TIMEOUT_S):
                        await protocol._drain_helper()
            return await self._read_reply(response, timeout_s=CONTENT_TIMEOUT_S)
        finally:
            response.cancel()
            await asyncio.gather(response, return_exceptions=True)

    async def send_command(self, command: bytes, *, success_class: int = 2) -> Reply:
        """Send one command and return the reply: a rejection, or one whose code starts with *success_class*."""
        if self._get_surplus():
            raise RemoteProtocolError(_UNSOLICITED_REPLY)
        return await self._read_reply(self._client.execute_command(command.removesuffix(b"\r\n")), success_class)

    def _get_surplus(self) -> bytes:
        """Return the bytes that arrived with the last reply, which aiosmtplib would take for the next one."""
        return b"" if self._client.protocol is None else bytes(self._client.protocol._buffer)

    async def _read_reply(
        self, response: Awaitable[aiosmtplib.SMTPResponse], success_class: int = 2, timeout_s: float | None = None
    ) -> Reply:
        try:
            async with asyncio.timeout(timeout_s or COMMAND_TIMEOUT_S):
                reply = _parse_reply(await response)
        except aiosmtplib.SMTPResponseException as error:
            reply = _parse_reply(error)
        except OSError:
            raise
        except aiosmtplib.SMTPException as error:  # it has not seen STARTTLS in the EHLO reply
            raise RemoteProtocolError(str(error)) from error
        if reply.code < 400 and reply.code // 100 != success_class:
            raise RemoteProtocolError(f"unexpected {reply.code} reply")
        self.is_closing = reply.code == 421
        return reply

    async def quit(self) -> None:
        """Send QUIT unless the session is already closing."""
        if not self.is_closing:
            with suppress(OSError, RemoteProtocolError):
                await self._read_reply(self._client.quit(), timeout_s=QUIT_TIMEOUT_S)

    def close(self) -> None:
        """Close the connection immediately, discarding unsent data."""
        if self._client.transport is not None:
            cast(asyncio.Transport, self._client.transport).abort()


def _parse_reply(response: aiosmtplib.SMTPResponse | aiosmtplib.SMTPResponseException) -> Reply:
    """Validate an aiosmtplib response, extract its enhanced status code and remove control characters."""
    message = response.message.encode("utf-8", "surrogateescape")
    if response.code < 0:  # malformed or too long
        raise RemoteProtocolError(sanitize_text(message[:100]))
    *lines, last_line = message.split(b"\n")
    text = b"".join(b"%d-%b\n" % (response.code, line) for line in lines) + b"%d %b\n" % (response.code, last_line)
    [reply] = ReplyParser().feed(text)
    return reply
