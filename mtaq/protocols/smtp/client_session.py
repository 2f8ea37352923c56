# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The sans-I/O SMTP client state machine.

Write ``data_to_send()``, and pass incoming bytes to ``receive_data`` while commands are ``pending``; repeat until both
are empty. ``step`` selects the current timeout. Rejections are values (``replies``, ``rejection``, ``tls_reply``). Only
protocol violations raise ``RemoteProtocolError``, and earlier replies remain valid. After an error, a 421 (RFC 5321
§3.8) or a session rejection, ``closing`` is true and no new transaction can start.

Implements RFC 5321 with PIPELINING (RFC 2920), CHUNKING (RFC 3030), STARTTLS (RFC 3207) and AUTH (RFC 4954), and
LMTP (RFC 2033). ``mtaq.deliver`` chooses the host and enforces TLS, including before AUTH.
``mtaq.protocols.smtp.client_commands`` formats the commands.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import repeat
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from mtaq.model.errors import LocalProtocolError, RemoteProtocolError
from mtaq.model.reply import Reply
from mtaq.protocols.smtp.client_commands import (
    PeerExtensions,
    Transaction,
    build_auth_commands,
    build_envelope_commands,
    parse_extensions,
    should_use_bdat,
)
from mtaq.protocols.smtp.client_reply import ReplyParser
from mtaq.protocols.smtp.data import DotStuffer, stuff_dots

if TYPE_CHECKING:
    from mtaq.model.outcome import State

#: The phases of ``delivery-timeouts``, except ``connect``.
Phase = Literal["banner", "ehlo", "tls", "auth", "mail", "rcpt", "data", "block", "dot"]

#: Content is sent in blocks of this size, so that an early rejection stops the transfer.
BLOCK_BYTES: Final = 262_144
#: Maximum commands per pipelined batch. Some servers disconnect clients that keep sending RCPT past their recipient
#: limit.
MAX_PIPELINED: Final = 100


class HostReply(NamedTuple):
    """A server's reply for one recipient, or for the session as a whole.

    Attributes:
        state: The SMTP stage; ``message`` is the reply to the end of the content.
    """

    state: State
    reply: Reply

    @property
    def accepted(self) -> bool:
        """Whether the server has accepted responsibility for the message (RFC 5321 §4.2.5)."""
        return self.state == "message" and self.reply.code < 300


def is_too_many_recipients(reply: Reply) -> bool:
    """Return whether an SMTP reply says that there are too many recipients. It may answer any command."""
    if reply.status is not None and reply.status.endswith(".5.3"):  # RFC 3463 §3.6
        return True
    return reply.code in (452, 552) and "too many recipients" in reply.text.lower()


def is_recipient_limit(reply: Reply) -> bool:
    """Return whether a RCPT reply means the recipient limit is reached, after an earlier RCPT succeeded.

    RFC 5321 §4.5.3.1.10 specifies 452, or 552 from old servers. Servers use the same codes for a full mailbox. If the
    reply is ambiguous, the recipient is retried as the first one of the next transaction, where the limit cannot be the
    cause.
    """
    return is_too_many_recipients(reply) or (reply.code in (452, 552) and reply.status is None)


class PendingCommand(NamedTuple):
    """A command that is waiting for its reply.

    Attributes:
        command: The name used in error messages.
        phase: The timeout that applies.
        state: The SMTP stage to report on failure.
    """

    command: str
    phase: Phase
    state: State


_BANNER: Final = PendingCommand("the connection", "banner", "intro")
_EHLO: Final = PendingCommand("EHLO", "ehlo", "ehlo")
_HELO: Final = PendingCommand("HELO", "ehlo", "ehlo")
_STARTTLS: Final = PendingCommand("STARTTLS", "tls", "starttls")
_AUTH: Final = PendingCommand("AUTH", "auth", "auth")
_RSET: Final = PendingCommand("RSET", "mail", "mailfrom")
_MAIL: Final = PendingCommand("MAIL", "mail", "mailfrom")
_RCPT: Final = PendingCommand("RCPT", "rcpt", "rcptto")
_DATA: Final = PendingCommand("DATA", "data", "data")
_CONTENT_BLOCK: Final = PendingCommand("a part of the content", "block", "data")
_CONTENT: Final = PendingCommand("the content", "dot", "message")
_QUIT: Final = PendingCommand("QUIT", "mail", "message")


class ClientSession:
    """One SMTP client session; see the module docstring for usage.

    Attributes:
        is_lmtp: Whether the server speaks LMTP.
        extensions: From the last EHLO reply; empty before EHLO and after HELO.
        banner_name: The hostname in the server's greeting.
        rejection: The negative greeting or EHLO reply, if any.
        tls_reply: The reply to STARTTLS, once received.
        login_reply: The final reply to AUTH, once received.
        mechanism: The SASL mechanism used; empty without AUTH.
        replies: One per recipient of the current transaction, ``None`` until known. Recipients skipped because
            of the server's recipient limit get the reply that reported the limit.
        pending: The commands waiting for a reply.
        step: The first pending command, or the most recent one if none is pending.
        sending_content: Whether content remains to be sent.
        needs_content: Whether the caller must supply the next block with ``add_content``.
        content_bytes: The wire size of the content; an estimate for streamed content.
        content_bytes_sent: The content bytes returned by ``data_to_send`` so far.
        closing: Whether the session is unusable for anything but ``quit``.
    """

    def __init__(self, ehlo_name: str, *, is_lmtp: bool = False) -> None:
        self.extensions = PeerExtensions()
        self.banner_name = ""
        self.rejection: HostReply | None = None
        self.tls_reply: Reply | None = None
        self.login_reply: Reply | None = None
        self.mechanism = ""
        self.replies: list[HostReply | None] = []
        self.pending = deque((_BANNER,))
        self.step = _BANNER
        self.sending_content = False
        self.needs_content = False
        self.content_bytes = self.content_bytes_sent = 0
        self.closing = False
        self._ehlo_name = ehlo_name
        self.is_lmtp = is_lmtp
        self._parser = ReplyParser()
        self._unsent_commands: deque[tuple[PendingCommand, bytes]] = deque()
        self._greeted = False
        self._pending_auth_lines: deque[bytes] = deque()
        self._transaction: Transaction | None = None
        self._recipients_answered = 0
        self._recipients_accepted = 0
        self._recipients_queued = 0
        self._use_bdat = False
        self._needs_reset = False
        self._content = b""
        self._content_offset = 0  # offset of the next block in _content
        self._has_more_content = False
        self._dot_stuffer: DotStuffer | None = None

    @property
    def ready(self) -> bool:
        """Whether a transaction can begin."""
        return self._greeted and not (self.closing or self.pending or self._unsent_commands)

    # Sending commands

    def begin(self, transaction: Transaction) -> None:
        """Start *transaction*, which must have passed ``find_incompatibility``.

        Raises:
            LocalProtocolError: The session is not ``ready``, or the transaction has not been prepared for this server.
        """
        if not self.ready:
            raise LocalProtocolError("the session is not ready for a new transaction")
        if transaction.prepare_for_peer is not None:
            raise LocalProtocolError("the message must be prepared for this server before the transaction begins")
        self._transaction = transaction
        self.replies = [None] * len(transaction.forward_paths)
        self._recipients_answered = self._recipients_accepted = 0
        self._recipients_queued = len(self.replies)
        self.content_bytes_sent = 0
        self._has_more_content, self._dot_stuffer = False, None
        if self._needs_reset:
            self._unsent_commands.append((_RSET, b"RSET\r\n"))
        self._needs_reset = True
        mail_command, rcpt_commands = build_envelope_commands(transaction, self.extensions)
        self._unsent_commands.append((_MAIL, mail_command))
        self._unsent_commands.extend(zip(repeat(_RCPT), rcpt_commands))
        self._use_bdat = should_use_bdat(transaction, self.extensions)
        if not self._use_bdat:
            self._unsent_commands.append((_DATA, b"DATA\r\n"))

    def start_tls(self) -> None:
        """Queue STARTTLS. Check ``tls_reply``, and call ``tls_started`` after the handshake."""
        self._unsent_commands.append((_STARTTLS, b"STARTTLS\r\n"))

    def tls_started(self) -> None:
        """Restart the session over TLS, discarding the extensions advertised in plaintext (RFC 3207 §4.2)."""
        self._parser = ReplyParser()
        self._greeted = False
        self._queue_ehlo()

    def log_in(self, user: str, password: str, is_token: bool = False) -> bool:
        """Queue the AUTH command, or return ``False`` if the server offers no supported mechanism.

        The server's final reply is stored in ``login_reply``.
        """
        commands = build_auth_commands(user, password, self.extensions, is_token)
        if commands is None:
            return False
        self.mechanism = commands.mechanism
        self._pending_auth_lines = deque(commands.lines)
        self._unsent_commands.append((_AUTH, self._pending_auth_lines.popleft()))
        return True

    def quit(self) -> None:
        """Queue QUIT."""
        self.closing = True
        self._unsent_commands.append((_QUIT, b"QUIT\r\n"))

    def data_to_send(self) -> bytes:
        """Return the bytes to write next; empty while waiting for the server.

        With PIPELINING, commands up to DATA are batched, ``MAX_PIPELINED`` at a time. Content is returned in blocks:
        keep calling until ``sending_content`` is false.
        """
        if self.sending_content:
            block = self._content[self._content_offset : self._content_offset + BLOCK_BYTES]
            self._content_offset += len(block)
            self.content_bytes_sent += len(block)
            if self._content_offset == len(self._content):
                self._content = b""
                # BDAT has no terminator, so the server may reply as soon as it has the last octet.
                if self._has_more_content and not (self._use_bdat and self.content_bytes_sent == self.content_bytes):
                    self.needs_content = True
                else:
                    self.sending_content = False
                    self.pending[0] = self.step = _CONTENT
            return block
        if self.pending or not self._unsent_commands:
            return b""
        commands = []
        for _ in range(min(len(self._unsent_commands), MAX_PIPELINED) if self.extensions.pipelining else 1):
            step, command = self._unsent_commands.popleft()
            self.pending.append(step)
            commands.append(command)
        self.step = self.pending[0]
        return b"".join(commands)

    def add_content(self, block: bytes | None) -> None:
        """Supply the next block of ``Transaction.stored``, or ``None`` at the end."""
        self.needs_content, self._content_offset = False, 0
        if block is None:
            self._has_more_content = False
            self._content = b"" if self._dot_stuffer is None else self._dot_stuffer.finish()
        else:
            self._content = block if self._dot_stuffer is None else self._dot_stuffer.feed(block)

    def forget_content(self) -> None:
        """Drop the finished transaction, so that an idle connection does not keep its content in memory."""
        self._transaction = None

    # Handling replies

    def receive_data(self, data: bytes) -> bool:
        """Process bytes from the server; return whether they completed a reply.

        Raises:
            RemoteProtocolError: A reply is malformed or unsolicited.
        """
        has_replied = False
        try:
            for reply in self._parser.feed(data):
                if not self.pending:
                    raise RemoteProtocolError(_UNSOLICITED_REPLY)
                has_replied = True
                if reply.code == 421:
                    self._on_service_closing(reply)
                    continue
                step = self.pending.popleft()
                if 300 <= reply.code < 400 and step is not _DATA and step is not _AUTH:
                    raise RemoteProtocolError(f"unexpected {reply.code} reply to {step.command}")
                _REPLY_HANDLERS[step](self, reply)
                if self.pending:
                    self.step = self.pending[0]
            if not self.pending and self._parser.has_partial_reply:
                raise RemoteProtocolError(_UNSOLICITED_REPLY)
        except RemoteProtocolError:
            self.closing = True
            raise
        return has_replied

    def _on_service_closing(self, reply: Reply) -> None:
        """Apply a 421 reply to all outstanding commands (RFC 5321 §3.8)."""
        if self.step is _STARTTLS:
            self.tls_reply = reply
        elif self.step is _AUTH:
            self.login_reply = reply
        elif not self._greeted:
            self.rejection = HostReply(self.step.state, reply)
        self._fill_missing_replies(self.step.state, reply)
        self.pending.clear()
        self._unsent_commands.clear()
        self.sending_content = False
        self.closing = True

    def _on_banner(self, reply: Reply) -> None:
        self.banner_name = reply.lines[0].partition(" ")[0]
        if reply.code != 220:
            self._set_rejection("intro", reply)
        else:
            self._queue_ehlo()

    def _on_ehlo(self, reply: Reply) -> None:
        if reply.code < 300:
            self._greeted = True
            self.extensions = parse_extensions(reply.lines[1:])
        elif reply.is_permanent and not self.is_lmtp:
            # RFC 5321 §3.2: fall back to HELO.
            self._unsent_commands.append((_HELO, b"HELO %b\r\n" % self._ehlo_name.encode("ascii")))
        else:
            self._set_rejection("ehlo", reply)

    def _on_helo(self, reply: Reply) -> None:
        if reply.code < 300:
            self._greeted = True
        else:
            self._set_rejection("ehlo", reply)

    def _queue_ehlo(self) -> None:
        self.extensions = PeerExtensions()
        verb = b"LHLO" if self.is_lmtp else b"EHLO"
        self._unsent_commands.append((_EHLO, b"%b %b\r\n" % (verb, self._ehlo_name.encode("ascii"))))

    def _set_rejection(self, state: State, reply: Reply) -> None:
        self.rejection = HostReply(state, reply)
        self.closing = True

    def _on_starttls(self, reply: Reply) -> None:
        self.tls_reply = reply

    def _on_auth(self, reply: Reply) -> None:
        if reply.code == 334 and self._pending_auth_lines:
            self._unsent_commands.append((_AUTH, self._pending_auth_lines.popleft()))
        elif 300 <= reply.code < 400:
            raise RemoteProtocolError(f"unexpected {reply.code} reply to AUTH")
        else:
            self._pending_auth_lines.clear()
            self.login_reply = reply

    def _on_quit(self, reply: Reply) -> None:
        self.closing = True

    def _on_rset(self, reply: Reply) -> None:
        """Ignore the reply to RSET. If RSET failed, the server will reject the next MAIL command."""

    def _on_mail(self, reply: Reply) -> None:
        if reply.code >= 400:
            self._fill_missing_replies("mailfrom", reply)
            self._unsent_commands.clear()

    def _on_rcpt(self, reply: Reply) -> None:
        index = self._recipients_answered
        self._recipients_answered += 1
        if reply.code < 400:
            self._recipients_accepted += 1
        elif self.replies[index] is None:
            self.replies[index] = HostReply("rcptto", reply)
            if self._recipients_accepted and is_recipient_limit(reply):
                self._skip_remaining_recipients(reply)
        if self._recipients_answered < self._recipients_queued:
            return
        if None not in self.replies:
            self._unsent_commands.clear()
        elif self._use_bdat and self._transaction is not None:
            content = self._transaction.content
            size_bytes = len(content) + self._transaction.stored_bytes
            self._has_more_content = self._transaction.stored is not None
            self._send_content(b"BDAT %d LAST\r\n" % size_bytes + content)

    def _skip_remaining_recipients(self, reply: Reply) -> None:
        """Drop the unsent RCPT commands and continue with the accepted recipients."""
        kept_commands = [entry for entry in self._unsent_commands if entry[0] is not _RCPT]
        skipped_count = len(self._unsent_commands) - len(kept_commands)
        if skipped_count:
            self._unsent_commands = deque(kept_commands)
            self._recipients_queued -= skipped_count
            self.replies[-skipped_count:] = [HostReply("rcptto", reply)] * skipped_count

    def _on_data(self, reply: Reply) -> None:
        if reply.code >= 400:
            self._fill_missing_replies("data", reply)
        elif reply.code < 300:
            raise RemoteProtocolError(f"unexpected {reply.code} reply to DATA")
        elif None in self.replies and (transaction := self._transaction) is not None:
            if transaction.stored is None:
                self._send_content(stuff_dots(transaction.content))
            else:
                self._has_more_content, self._dot_stuffer = True, DotStuffer()
                self._send_content(self._dot_stuffer.feed(transaction.content))
        else:
            # RFC 2920 §3.1: DATA was pipelined, but every recipient was rejected.
            self._send_content(b".\r\n")

    def _send_content(self, wire_content: bytes) -> None:
        self._content, self._content_offset, self.sending_content = wire_content, 0, True
        self.content_bytes = len(wire_content) + (0 if self._transaction is None else self._transaction.stored_bytes)
        self.pending.append(_CONTENT_BLOCK)

    def _on_content_block(self, reply: Reply) -> None:
        """Handle a reply that arrives while content is still being sent.

        A rejection applies to every recipient that has no reply yet. The connection cannot be reused afterwards.
        """
        if reply.code < 400:
            raise RemoteProtocolError("the remote server accepted the message before all of it had been sent")
        self.sending_content = False
        self.closing = True
        self._fill_missing_replies("data", reply)

    def _on_content(self, reply: Reply) -> None:
        self._needs_reset = reply.code >= 400
        if not self.is_lmtp:
            self._fill_missing_replies("message", reply)
        elif None in self.replies:  # RFC 2033 §4.2: one reply for each accepted recipient, in order
            self.replies[self.replies.index(None)] = HostReply("message", reply)
            if None in self.replies:
                self.pending.append(_CONTENT)

    def _fill_missing_replies(self, state: State, reply: Reply) -> None:
        """Record *reply* for every recipient that has no reply yet."""
        host_reply = HostReply(state, reply)
        self.replies = [host_reply if existing_reply is None else existing_reply for existing_reply in self.replies]


_UNSOLICITED_REPLY: Final = "the remote server sent an unsolicited reply"
_REPLY_HANDLERS: Final[dict[PendingCommand, Callable[[ClientSession, Reply], None]]] = {
    _BANNER: ClientSession._on_banner,
    _EHLO: ClientSession._on_ehlo,
    _HELO: ClientSession._on_helo,
    _STARTTLS: ClientSession._on_starttls,
    _AUTH: ClientSession._on_auth,
    _RSET: ClientSession._on_rset,
    _MAIL: ClientSession._on_mail,
    _RCPT: ClientSession._on_rcpt,
    _DATA: ClientSession._on_data,
    _CONTENT_BLOCK: ClientSession._on_content_block,
    _CONTENT: ClientSession._on_content,
    _QUIT: ClientSession._on_quit,
}
