"""Submit one message for any number of recipients, split into as many transactions as the server requires.

If the server closes the connection, a new one is opened as long as the previous one made progress. ``SendOutcome``
tracks every recipient, even if the server crashes or the user interrupts. A recipient who may already have the message
is never retried.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from mtaq.model.address import Address
from mtaq.model.errors import RemoteProtocolError
from mtaq.model.reply import Reply
from mtaq.net.connect import TcpStream, connect_by_name
from mtaq.net.tls import client_context
from mtaq.smtp.client_commands import Transaction, build_envelope_commands, find_incompatibility
from mtaq.smtp.client_reply import ReplyParser
from mtaq.smtp.client_session import ClientSession, HostReply, is_recipient_limit, is_too_many_recipients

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
    return str(error)


class Submission:
    """The submission of one message to a server.

    Attributes:
        outcome: The current outcome, valid even after an interruption.
    """

    def __init__(self, message: Transaction) -> None:
        """Prepare to send *message*, which may have more recipients than one transaction allows."""
        self.outcome = SendOutcome(message.forward_paths)
        self._message = replace(message, forward_paths=())
        self._batch_size = len(message.forward_paths)  # recipients per transaction

    async def run(self, host: str, port: int, hostname: str, *, startup_wait_s: float = 0) -> None:
        """Submit the message, using *hostname* in EHLO. Retry refused connections for *startup_wait_s* seconds."""
        retry_until = time.monotonic() + startup_wait_s
        outcome = self.outcome
        while outcome.pending:
            progress_before = len(outcome.pending), self._batch_size
            outcome.rejection, outcome.failure = None, ""
            connection = _Connection(hostname)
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
        outcome, session = self.outcome, connection.session
        outcome.rejection = connection.rejection or find_incompatibility(self._message, session.extensions)
        if outcome.rejection is not None:
            return
        self._reject_non_ascii_recipients(session)
        limits, transaction_count = session.extensions, 0
        while (
            outcome.pending
            and outcome.rejection is None
            and session.ready
            and transaction_count != limits.max_transactions
        ):
            transaction_count += 1
            if limits.max_recipients is not None:
                max_recipients_by_size = max(MAX_BATCH_BYTES // len(self._message.content), MIN_BATCH_RECIPIENTS)
                self._batch_size = min(self._batch_size, limits.max_recipients, max_recipients_by_size)
            batch = outcome.pending[: self._batch_size]
            session.begin(replace(self._message, forward_paths=tuple(batch)))
            try:
                await connection.exchange()
            finally:
                self._record_replies(session, batch)

    def _reject_non_ascii_recipients(self, session: ClientSession) -> None:
        """Reject non-ASCII recipients if the server lacks SMTPUTF8 (RFC 6531), so that the rest can be sent."""
        rejected = {}
        for recipient in self.outcome.pending:
            if not recipient.is_ascii:
                reply = find_incompatibility(replace(self._message, forward_paths=(recipient,)), session.extensions)
                if reply is not None:
                    rejected[recipient] = reply
        if rejected:
            self.outcome.rejected |= rejected
            self.outcome.pending = [address for address in self.outcome.pending if address not in rejected]

    def _record_replies(self, session: ClientSession, batch: Sequence[Address]) -> None:
        """Record the reply for each recipient in *batch* and adjust the batch size."""
        outcome = self.outcome
        retry_recipients: list[Address] = []
        last_reply: HostReply | None = None  # the reply for recipients not rejected individually
        not_rejected_count = first_over_limit_index = 0
        for index, (recipient, host_reply) in enumerate(zip(batch, session.replies, strict=True)):
            if host_reply is None and session.step.state == "message":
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


async def verify_recipients(message: Transaction, host: str, port: int, hostname: str) -> dict[Address, Reply]:
    """Return the server's reply for each recipient of *message*, without sending the content.

    Raises:
        OSError: The connection failed or timed out.
        RemoteProtocolError: The server does not speak SMTP.
    """
    connection = _Connection(hostname)
    try:
        await connection.open(host, port)
        rejection = connection.rejection or find_incompatibility(message, connection.session.extensions)
        mail_command, recipients = build_envelope_commands(message, connection.session.extensions)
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
    """The network connection for a ``ClientSession``.

    Attributes:
        session: The SMTP state machine.
        rejection: The reply with which the server rejected the session, if any.
    """

    def __init__(self, hostname: str) -> None:
        self.session = ClientSession(hostname)
        self.rejection: Reply | None = None
        self._stream: TcpStream | None = None

    async def open(self, host: str, port: int, *, retry_until: float = 0) -> None:
        """Connect, send EHLO, and use STARTTLS if offered, without verifying the certificate.

        Refused connections are retried until *retry_until*, a ``time.monotonic`` value.

        Raises:
            OSError: The connection failed. The other methods raise this too.
            RemoteProtocolError: The server does not speak SMTP. The other methods raise this too.
        """
        session = self.session
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            while self._stream is None:
                try:
                    self._stream = await connect_by_name(host, port)
                except ConnectionRefusedError:
                    if time.monotonic() >= retry_until:
                        raise
                    await asyncio.sleep(_CONNECT_RETRY_S)
        await self.exchange()
        if session.ready and session.extensions.starttls:
            session.start_tls()
            await self.exchange()
            if session.tls_reply is not None and session.tls_reply.code != 220:
                self.rejection = session.tls_reply
                return
            async with asyncio.timeout(COMMAND_TIMEOUT_S):
                await self._stream.start_tls(client_context(verified=False), host)
            session.tls_started()
            await self.exchange()
        if session.rejection is not None:
            self.rejection = session.rejection.reply

    async def exchange(self) -> None:
        """Send buffered data, then read until all expected replies have arrived."""
        session, stream = self.session, self._stream
        assert stream is not None
        while True:
            while data := session.data_to_send():
                stream.write(data)
                try:
                    async with asyncio.timeout(CONTENT_TIMEOUT_S):
                        await stream.drain()
                except ConnectionError:
                    break  # read any reply that the server sent before closing
                if session.sending_content and stream.wait_readable().done():
                    break  # the server replied early
            if not session.pending:
                return
            timeout_s = CONTENT_TIMEOUT_S if session.step.phase == "dot" else COMMAND_TIMEOUT_S
            deadline = asyncio.get_running_loop().time() + timeout_s
            while not session.receive_data(await self._read(stream, deadline)):
                pass

    @staticmethod
    async def _read(stream: TcpStream, deadline: float) -> bytes:
        data = await stream.read(deadline)
        if not data:
            raise ConnectionResetError("the server closed the connection (EOF)")
        return data

    async def send_command(self, command: bytes) -> Reply:
        """Send one command, bypassing the state machine, and return the reply."""
        assert self._stream is not None
        self._stream.write(command)
        parser, deadline = ReplyParser(), asyncio.get_running_loop().time() + COMMAND_TIMEOUT_S
        while not (replies := list(parser.feed(await self._read(self._stream, deadline)))):
            pass
        return replies[0]

    async def quit(self) -> None:
        """Send QUIT unless the session is already closing."""
        if self.session.closing:
            return
        self.session.quit()
        with suppress(OSError, RemoteProtocolError):
            async with asyncio.timeout(QUIT_TIMEOUT_S):
                await self.exchange()

    def close(self) -> None:
        """Close the connection immediately."""
        if self._stream is not None:
            self._stream.abort()
