# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The sans-I/O SMTP client state machine.

Write ``data_to_send()``, and pass incoming bytes to ``receive_data`` while commands are ``pending``; repeat until both
are empty. ``step`` selects the current timeout. Rejections are values (``replies``, ``rejection``, ``tls_reply``). Only
protocol violations raise ``RemoteProtocolError``, and earlier replies remain valid. After an error, a 421 (RFC 5321
§3.8) or a session rejection, ``closing`` is true and no new transaction can start.

Implements RFC 5321 with PIPELINING (RFC 2920), CHUNKING (RFC 3030), STARTTLS (RFC 3207) and AUTH (RFC 4954).
``mtaq.deliver`` chooses the host and enforces TLS, including before AUTH. ``mtaq.smtp.client_commands`` formats the
commands.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import repeat
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from mtaq.model.errors import LocalProtocolError, RemoteProtocolError
from mtaq.model.reply import Reply
from mtaq.smtp.client_commands import (
    PeerExtensions,
    Transaction,
    envelope_commands,
    goes_in_chunks,
    login_script,
    parse_extensions,
)
from mtaq.smtp.client_reply import ReplyParser
from mtaq.smtp.data import DotStuffer, stuff_dots

if TYPE_CHECKING:
    from mtaq.model.outcome import State

#: The phases of ``delivery-timeouts``, except ``connect``.
Phase = Literal["banner", "ehlo", "tls", "auth", "mail", "rcpt", "data", "block", "dot"]

#: Content is sent in blocks of this size, so that an early rejection stops the transfer.
BLOCK_BYTES: Final = 262_144
#: Maximum commands per pipelined batch. Some servers disconnect clients that keep sending RCPT past their recipient
#: limit.
MOST_PIPELINED: Final = 100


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


def wants_fewer(reply: Reply) -> bool:
    """Return whether *reply*, at any stage of a transaction, reports too many recipients."""
    if reply.status is not None and reply.status.endswith(".5.3"):  # RFC 3463 §3.6
        return True
    return reply.code in (452, 552) and "too many recipients" in reply.text.lower()


def wants_no_more(reply: Reply) -> bool:
    """Return whether a RCPT reply that follows an accepted recipient signals the recipient limit.

    RFC 5321 §4.5.3.1.10 specifies 452, or 552 from old servers. A full mailbox uses the same codes; ambiguous cases are
    resolved by retrying the recipient first in the next transaction.
    """
    return wants_fewer(reply) or (reply.code in (452, 552) and reply.status is None)


class Awaited(NamedTuple):
    """A command that is waiting for its reply.

    Attributes:
        command: The name used in error messages.
        phase: The timeout that applies.
        state: The SMTP stage to report on failure.
    """

    command: str
    phase: Phase
    state: State


_BANNER: Final = Awaited("the connection", "banner", "intro")
_EHLO: Final = Awaited("EHLO", "ehlo", "ehlo")
_HELO: Final = Awaited("HELO", "ehlo", "ehlo")
_STARTTLS: Final = Awaited("STARTTLS", "tls", "starttls")
_AUTH: Final = Awaited("AUTH", "auth", "auth")
_RSET: Final = Awaited("RSET", "mail", "mailfrom")
_MAIL: Final = Awaited("MAIL", "mail", "mailfrom")
_RCPT: Final = Awaited("RCPT", "rcpt", "rcptto")
_DATA: Final = Awaited("DATA", "data", "data")
_BLOCK: Final = Awaited("a part of the content", "block", "data")
_CONTENT: Final = Awaited("the content", "dot", "message")
_QUIT: Final = Awaited("QUIT", "mail", "message")


class ClientSession:
    """One SMTP client session; see the module docstring for usage.

    Attributes:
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

    def __init__(self, ehlo_name: str) -> None:
        self.extensions = PeerExtensions()
        self.banner_name = ""
        self.refusal: HostReply | None = None
        self.tls_reply: Reply | None = None
        self.login_reply: Reply | None = None
        self.mechanism = ""
        self.replies: list[HostReply | None] = []
        self.awaited = deque((_BANNER,))
        self.step = _BANNER
        self.sending_content = False
        self.lacks_content = False
        self.content_bytes = self.content_bytes_sent = 0
        self.closing = False
        self._name = ehlo_name
        self._parser = ReplyParser()
        self._script: deque[tuple[Awaited, bytes]] = deque()
        self._greeted = False
        self._login_lines: deque[bytes] = deque()
        self._transaction: Transaction | None = None
        self._recipients_answered = 0
        self._recipients_taken = 0
        self._recipients_named = 0
        self._in_chunks = False
        self._needs_reset = False
        self._content = b""
        self._position = 0  # offset of the next block in _content
        self._more_follows = False
        self._stuffer: DotStuffer | None = None

    @property
    def ready(self) -> bool:
        """Whether a transaction can begin."""
        return self._greeted and not (self.closing or self.awaited or self._script)

    # Sending commands

    def begin(self, transaction: Transaction) -> None:
        """Start *transaction*, which must have passed ``find_incompatibility``.

        Raises:
            LocalProtocolError: The session is not ``ready``, or the transaction has not been prepared for this server.
        """
        if not self.ready:
            raise LocalProtocolError("a transaction cannot begin now")
        if transaction.variant_for is not None:
            raise LocalProtocolError("a transaction must be signed before it begins")
        self._transaction = transaction
        self.replies = [None] * len(transaction.forward_paths)
        self._recipients_answered = self._recipients_taken = 0
        self._recipients_named = len(self.replies)
        self.content_bytes_sent = 0
        self._more_follows, self._stuffer = False, None
        if self._needs_reset:
            self._script.append((_RSET, b"RSET\r\n"))
        self._needs_reset = True
        mail, recipients = envelope_commands(transaction, self.extensions)
        self._script.append((_MAIL, mail))
        self._script.extend(zip(repeat(_RCPT), recipients))
        self._in_chunks = goes_in_chunks(transaction, self.extensions)
        if not self._in_chunks:
            self._script.append((_DATA, b"DATA\r\n"))

    def start_tls(self) -> None:
        """Queue STARTTLS. Check ``tls_reply``, and call ``tls_started`` after the handshake."""
        self._script.append((_STARTTLS, b"STARTTLS\r\n"))

    def tls_started(self) -> None:
        """Restart the session over TLS, discarding the extensions advertised in plaintext (RFC 3207 §4.2)."""
        self._parser = ReplyParser()
        self._greeted = False
        self._say_hello()

    def log_in(self, user: str, password: str) -> bool:
        """Queue AUTH, or return ``False`` if no mechanism is supported. The result is ``login_reply``."""
        script = login_script(user, password, self.extensions)
        if script is None:
            return False
        self.mechanism = script.mechanism
        self._login_lines = deque(script.lines)
        self._script.append((_AUTH, self._login_lines.popleft()))
        return True

    def quit(self) -> None:
        """Queue QUIT."""
        self.closing = True
        self._script.append((_QUIT, b"QUIT\r\n"))

    def data_to_send(self) -> bytes:
        """Return the bytes to write next; empty while waiting for the server.

        With PIPELINING, commands up to DATA are batched, ``MAX_PIPELINED`` at a time. Content is returned in blocks:
        keep calling until ``sending_content`` is false.
        """
        if self.sending_content:
            block = self._content[self._position : self._position + BLOCK_BYTES]
            self._position += len(block)
            self.content_bytes_sent += len(block)
            if self._position == len(self._content):
                self._content = b""
                if self._more_follows:
                    self.lacks_content = True
                else:
                    self.sending_content = False
                    self.awaited[0] = self.step = _CONTENT
            return block
        if self.awaited or not self._script:
            return b""
        commands = []
        for _ in range(min(len(self._script), MOST_PIPELINED) if self.extensions.pipelining else 1):
            step, command = self._script.popleft()
            self.awaited.append(step)
            commands.append(command)
        self.step = self.awaited[0]
        return b"".join(commands)

    def add_content(self, block: bytes | None) -> None:
        """Supply the next block of ``Transaction.stored``, or ``None`` at the end."""
        self.lacks_content, self._position = False, 0
        if block is None:
            self._more_follows = False
            self._content = b"" if self._stuffer is None else self._stuffer.finish()
        else:
            self._content = block if self._stuffer is None else self._stuffer.feed(block)

    # Handling replies

    def receive_data(self, data: bytes) -> bool:
        """Process bytes from the server; return whether they completed a reply.

        Raises:
            RemoteProtocolError: A reply is malformed or unsolicited.
        """
        has_replied = False
        try:
            for reply in self._parser.feed(data):
                if not self.awaited:
                    raise RemoteProtocolError(_NOT_ASKED)
                has_replied = True
                if reply.code == 421:
                    self._service_closes(reply)
                    continue
                step = self.awaited.popleft()
                if 300 <= reply.code < 400 and step is not _DATA and step is not _AUTH:
                    raise RemoteProtocolError(f"unexpected {reply.code} reply to {step.command}")
                _TAKE[step](self, reply)
                if self.awaited:
                    self.step = self.awaited[0]
            if not self.awaited and self._parser.has_surplus:
                raise RemoteProtocolError(_NOT_ASKED)
        except RemoteProtocolError:
            self.closing = True
            raise
        return has_replied

    def _service_closes(self, reply: Reply) -> None:
        """Apply a 421 reply to all outstanding commands (RFC 5321 §3.8)."""
        if self.step is _STARTTLS:
            self.tls_reply = reply
        elif self.step is _AUTH:
            self.login_reply = reply
        elif not self._greeted:
            self.refusal = HostReply(self.step.state, reply)
        self._reply_to_open(self.step.state, reply)
        self.awaited.clear()
        self._script.clear()
        self.sending_content = False
        self.closing = True

    def _on_banner(self, reply: Reply) -> None:
        self.banner_name = reply.lines[0].partition(" ")[0]
        if reply.code != 220:
            self._refuse("intro", reply)
        else:
            self._say_hello()

    def _on_ehlo(self, reply: Reply) -> None:
        if reply.code < 300:
            self._greeted = True
            self.extensions = parse_extensions(reply.lines[1:])
        elif reply.is_permanent:
            # RFC 5321 §3.2: fall back to HELO.
            self._script.append((_HELO, b"HELO %b\r\n" % self._name.encode("ascii")))
        else:
            self._refuse("ehlo", reply)

    def _on_helo(self, reply: Reply) -> None:
        if reply.code < 300:
            self._greeted = True
        else:
            self._refuse("ehlo", reply)

    def _say_hello(self) -> None:
        self.extensions = PeerExtensions()
        self._script.append((_EHLO, b"EHLO %b\r\n" % self._name.encode("ascii")))

    def _refuse(self, state: State, reply: Reply) -> None:
        self.refusal = HostReply(state, reply)
        self.closing = True

    def _on_starttls(self, reply: Reply) -> None:
        self.tls_reply = reply

    def _on_auth(self, reply: Reply) -> None:
        if reply.code == 334 and self._login_lines:
            self._script.append((_AUTH, self._login_lines.popleft()))
        elif 300 <= reply.code < 400:
            raise RemoteProtocolError(f"unexpected {reply.code} reply to AUTH")
        else:
            self._login_lines.clear()
            self.login_reply = reply

    def _on_quit(self, reply: Reply) -> None:
        self.closing = True

    def _on_rset(self, reply: Reply) -> None:
        """Ignore the reply: if RSET failed, the server rejects the following MAIL."""

    def _on_mail(self, reply: Reply) -> None:
        if reply.code >= 400:
            self._reply_to_open("mailfrom", reply)
            self._script.clear()

    def _on_rcpt(self, reply: Reply) -> None:
        number = self._recipients_answered
        self._recipients_answered += 1
        if reply.code < 400:
            self._recipients_taken += 1
        elif self.replies[number] is None:
            self.replies[number] = HostReply("rcptto", reply)
            if self._recipients_taken and wants_no_more(reply):
                self._name_no_more(reply)
        if self._recipients_answered < self._recipients_named:
            return
        if None not in self.replies:
            self._script.clear()
        elif self._in_chunks and self._transaction is not None:
            content = self._transaction.content
            size_bytes = len(content) + self._transaction.stored_bytes
            self._more_follows = self._transaction.stored is not None
            self._send_content(b"BDAT %d LAST\r\n" % size_bytes + content)

    def _name_no_more(self, reply: Reply) -> None:
        """Drop the unsent RCPT commands and continue with the accepted recipients."""
        kept = [entry for entry in self._script if entry[0] is not _RCPT]
        unnamed = len(self._script) - len(kept)
        if unnamed:
            self._script = deque(kept)
            self._recipients_named -= unnamed
            self.replies[-unnamed:] = [HostReply("rcptto", reply)] * unnamed

    def _on_data(self, reply: Reply) -> None:
        if reply.code >= 400:
            self._reply_to_open("data", reply)
        elif reply.code < 300:
            raise RemoteProtocolError(f"unexpected {reply.code} reply to DATA")
        elif None in self.replies and (transaction := self._transaction) is not None:
            if transaction.stored is None:
                self._send_content(stuff_dots(transaction.content))
            else:
                self._more_follows, self._stuffer = True, DotStuffer()
                self._send_content(self._stuffer.feed(transaction.content))
        else:
            # RFC 2920 §3.1: DATA was pipelined, but every recipient was rejected.
            self._send_content(b".\r\n")

    def _send_content(self, wire: bytes) -> None:
        self._content, self._position, self.sending_content = wire, 0, True
        self.content_bytes = len(wire) + (0 if self._transaction is None else self._transaction.stored_bytes)
        self.awaited.append(_BLOCK)

    def _on_block(self, reply: Reply) -> None:
        """Handle a reply during content transfer. A rejection counts, but the connection cannot be reused."""
        if reply.code < 400:
            raise RemoteProtocolError("the remote server accepted content before it was complete")
        self.sending_content = False
        self.closing = True
        self._reply_to_open("data", reply)

    def _on_content(self, reply: Reply) -> None:
        self._needs_reset = reply.code >= 400
        self._reply_to_open("message", reply)

    def _reply_to_open(self, state: State, reply: Reply) -> None:
        """Record *reply* for every recipient that has no reply yet."""
        heard = HostReply(state, reply)
        self.replies = [heard if known is None else known for known in self.replies]


_NOT_ASKED: Final = "the remote server sent an unsolicited reply"
_TAKE: Final[dict[Awaited, Callable[[ClientSession, Reply], None]]] = {
    _BANNER: ClientSession._on_banner,
    _EHLO: ClientSession._on_ehlo,
    _HELO: ClientSession._on_helo,
    _STARTTLS: ClientSession._on_starttls,
    _AUTH: ClientSession._on_auth,
    _RSET: ClientSession._on_rset,
    _MAIL: ClientSession._on_mail,
    _RCPT: ClientSession._on_rcpt,
    _DATA: ClientSession._on_data,
    _BLOCK: ClientSession._on_block,
    _CONTENT: ClientSession._on_content,
    _QUIT: ClientSession._on_quit,
}
