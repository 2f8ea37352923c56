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
from mtaq.smtp.client_commands import Transaction, envelope_commands, objection
from mtaq.smtp.client_reply import ReplyParser
from mtaq.smtp.client_session import ClientSession, HostReply, wants_fewer, wants_no_more

CONNECT_TIMEOUT_S = 30.0
_LOOK_AGAIN_S = 0.2
#: Reply timeouts for a command and for the message data (RFC 5321 §4.5.3.2).
COMMAND_TIMEOUT_S = 300.0
CONTENT_TIMEOUT_S = 600.0
#: The reply to QUIT is not worth a long wait.
QUIT_TIMEOUT_S = 5.0
#: After a "too many recipients" reply, the next batch is at most twice the accepted size, but not below this, because
#: the reply may really have meant a full mailbox.
FEWEST_NEXT = 1_000

#: A server that stores a copy per recipient, as mtaq does, must write them all before replying. Batches are therefore
#: limited by total size, but not below the 100 recipients that every server must accept (RFC 5321 §4.5.3.1.8), which
#: keeps the cost of retransmitting the content small.
COPIES_BYTES = 64 * 1024 * 1024
FEWEST_TAKEN = 100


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

    waiting: Sequence[Address]
    accepted: int = 0
    replies: list[Reply] = field(default_factory=list)
    refused: dict[Address, Reply] = field(default_factory=dict)
    doubtful: list[Address] = field(default_factory=list)
    refusal: Reply | None = None
    failure: str = ""

    @property
    def is_refused(self) -> bool:
        """Whether reconnecting is pointless. A 421 reply only ends the current connection."""
        return self.refusal is not None and self.refusal.code != 421

    @property
    def reason(self) -> str:
        """Why nothing more was sent."""
        return self.failure or str(self.refusal or "")


def explain(error: OSError | RemoteProtocolError) -> str:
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
        self._most = len(message.forward_paths)  # recipients per transaction

    async def run(self, host: str, port: int, hostname: str, *, starts_within_s: float = 0) -> None:
        """Submit the message with *hostname* as the EHLO name, retrying refused connections for *startup_wait_s*."""
        patient_until = time.monotonic() + starts_within_s
        outcome = self.outcome
        while outcome.waiting:
            before = len(outcome.waiting), self._most
            outcome.refusal, outcome.failure = None, ""
            connection = _Connection(hostname)
            try:
                await connection.open(host, port, patient_until=patient_until)
                await self._offer(connection)
                await connection.quit()
            except (OSError, RemoteProtocolError) as error:
                outcome.failure = f"{host}:{port}: {explain(error)}"
            finally:
                connection.close()
            if outcome.is_refused or outcome.doubtful or (len(outcome.waiting), self._most) == before:
                return

    async def _offer(self, connection: _Connection) -> None:
        """Run transactions until no recipients are pending or the server accepts no more."""
        outcome, session = self.outcome, connection.session
        outcome.refusal = connection.refusal or objection(self._message, session.extensions)
        if outcome.refusal is not None:
            return
        self._leave_out_untellable(session)
        limits, made = session.extensions, 0
        while outcome.waiting and outcome.refusal is None and session.ready and made != limits.most_transactions:
            made += 1
            if limits.most_recipients is not None:
                copies = max(COPIES_BYTES // len(self._message.content), FEWEST_TAKEN)
                self._most = min(self._most, limits.most_recipients, copies)
            batch = outcome.waiting[: self._most]
            session.begin(replace(self._message, forward_paths=tuple(batch)))
            try:
                await connection.exchange()
            finally:
                self._settle(session, batch)

    def _leave_out_untellable(self, session: ClientSession) -> None:
        """Reject non-ASCII recipients if the server lacks SMTPUTF8 (RFC 6531), so that the rest can be sent."""
        refused = {}
        for recipient in self.outcome.waiting:
            if not recipient.is_ascii:
                reply = objection(replace(self._message, forward_paths=(recipient,)), session.extensions)
                if reply is not None:
                    refused[recipient] = reply
        if refused:
            self.outcome.refused |= refused
            self.outcome.waiting = [each for each in self.outcome.waiting if each not in refused]

    def _settle(self, session: ClientSession, batch: Sequence[Address]) -> None:
        """Record the reply for each recipient in *batch* and adjust the batch size."""
        outcome = self.outcome
        again: list[Address] = []
        last: HostReply | None = None  # the reply for recipients not rejected individually
        taken = full_at = 0
        for number, (recipient, answer) in enumerate(zip(batch, session.replies, strict=True)):
            if answer is None and session.step.state == "message":
                outcome.doubtful.append(recipient)
            elif answer is not None and answer.accepted:
                last = answer
                outcome.accepted += 1
            elif answer is None or answer.state != "rcptto" or answer.reply.code == 421:
                last = answer
                again.append(recipient)
            elif taken and wants_no_more(answer.reply):
                full_at = full_at or number
                again.append(recipient)
                continue
            else:
                outcome.refused[recipient] = answer.reply
                continue
            taken += 1
        outcome.waiting = [*again, *outcome.waiting[len(batch) :]]
        if last is not None and last.accepted:
            outcome.replies.append(last.reply)
            if full_at:
                self._most = min(self._most, max(2 * full_at, FEWEST_NEXT))
        elif full_at and (last is None or last.state != "message"):  # some servers then reject the whole transaction
            self._most = full_at
        elif last is not None and wants_fewer(last.reply) and len(batch) > 1:
            self._most = len(batch) // 2
        elif last is not None:
            outcome.refusal = last.reply


async def ask(message: Transaction, host: str, port: int, hostname: str) -> dict[Address, Reply]:
    """Return the server's reply for each recipient of *message*, without sending the content.

    Raises:
        OSError: The connection failed or timed out.
        RemoteProtocolError: The server does not speak SMTP.
    """
    connection = _Connection(hostname)
    try:
        await connection.open(host, port)
        refusal = connection.refusal or objection(message, connection.session.extensions)
        mail, recipients = envelope_commands(message, connection.session.extensions)
        refusal = refusal or await connection.ask(mail)
        if refusal.code >= 400:
            return dict.fromkeys(message.forward_paths, refusal)
        named = zip(message.forward_paths, recipients, strict=True)
        answers = {path: await connection.ask(command) for path, command in named}
        await connection.quit()
        return answers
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
        self.refusal: Reply | None = None
        self._stream: TcpStream | None = None

    async def open(self, host: str, port: int, *, patient_until: float = 0) -> None:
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
                    if time.monotonic() >= patient_until:
                        raise
                    await asyncio.sleep(_LOOK_AGAIN_S)
        await self.exchange()
        if session.ready and session.extensions.starttls:
            session.start_tls()
            await self.exchange()
            if session.tls_reply is not None and session.tls_reply.code != 220:
                self.refusal = session.tls_reply
                return
            async with asyncio.timeout(COMMAND_TIMEOUT_S):
                await self._stream.start_tls(client_context(verified=False), host)
            session.tls_started()
            await self.exchange()
        if session.refusal is not None:
            self.refusal = session.refusal.reply

    async def exchange(self) -> None:
        """Send pending data and read replies until none is outstanding."""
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
                if session.sending_content and stream.arrival().done():
                    break  # the server replied early
            if not session.awaited:
                return
            wait_s = CONTENT_TIMEOUT_S if session.step.phase == "dot" else COMMAND_TIMEOUT_S
            until = asyncio.get_running_loop().time() + wait_s
            while not session.receive_data(await self._arriving(stream, until)):
                pass

    @staticmethod
    async def _arriving(stream: TcpStream, until: float) -> bytes:
        data = await stream.read(until)
        if not data:
            raise ConnectionResetError("the server closed the connection (EOF)")
        return data

    async def ask(self, command: bytes) -> Reply:
        """Send one command, bypassing the state machine, and return the reply."""
        assert self._stream is not None
        self._stream.write(command)
        parser, until = ReplyParser(), asyncio.get_running_loop().time() + COMMAND_TIMEOUT_S
        while not (replies := list(parser.feed(await self._arriving(self._stream, until)))):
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
