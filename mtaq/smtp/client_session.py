# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The client's side of SMTP without I/O: what to send next, and what each reply means for each forward-path.

Send ``data_to_send()``; while there are ``awaited`` replies, give what arrives to ``receive_data``; and again, until
there is neither. ``step`` names the time-out to keep meanwhile. Refusals are values (``replies``, ``refusal``,
``tls_reply``); only a server that leaves the protocol raises ``RemoteProtocolError``, and what it replied before that
still stands. After any error, a 421 (RFC 5321 §3.8) or a refusal ``closing`` is true and the session takes no further
transaction.

RFC 5321 with PIPELINING (RFC 2920), CHUNKING (RFC 3030), STARTTLS (RFC 3207) and AUTH (RFC 4954). Which host to call,
and whether TLS is needed, for a password above all, is decided in ``mtaq.deliver``; the words of MAIL, RCPT and AUTH
are in ``mtaq.smtp.client_commands``.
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

#: Names of the time-outs in ``delivery-timeouts``, but for ``connect``.
Phase = Literal["banner", "ehlo", "tls", "auth", "mail", "rcpt", "data", "block", "dot"]

#: Content goes out in pieces of this size, so that an early refusal stops the rest.
BLOCK_BYTES: Final = 262_144
#: Commands sent before their replies are waited for. A server that wants no more recipients hears of few beyond that:
#: some close the connection on clients that go on.
MOST_PIPELINED: Final = 100


class HostReply(NamedTuple):
    """What a server replied to one forward-path, or to the opening of the session.

    Attributes:
        state: Where; ``message`` is the reply to the complete content.
    """

    state: State
    reply: Reply

    @property
    def accepted(self) -> bool:
        """Has the server taken responsibility (RFC 5321 §4.2.5)?"""
        return self.state == "message" and self.reply.code < 300


def wants_fewer(reply: Reply) -> bool:
    """Does a server say, anywhere in a transaction, that it has too many recipients?"""
    if reply.status is not None and reply.status.endswith(".5.3"):  # RFC 3463 §3.6
        return True
    return reply.code in (452, 552) and "too many recipients" in reply.text.lower()


def wants_no_more(reply: Reply) -> bool:
    """Does an answer to RCPT, behind one that was accepted, mean that the transaction is full?

    RFC 5321 §4.5.3.1.10: 452, or 552 from old servers. A full mailbox has these codes too, and where nothing tells them
    apart, its turn as the first of the next transaction does.
    """
    return wants_fewer(reply) or (reply.code in (452, 552) and reply.status is None)


class Awaited(NamedTuple):
    """What a reply is awaited to.

    Attributes:
        command: What was sent.
        phase: The time-out that holds.
        state: Where the session is, for the result of what fails now.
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
    """One session; see the module.

    Attributes:
        extensions: From the last EHLO; nothing before it and after HELO.
        banner_name: What the server calls itself in its greeting.
        refusal: Why the session did not open: the reply to the connection or to EHLO; ``None`` while it may.
        tls_reply: The reply to STARTTLS; ``None`` until it came.
        login_reply: The reply that ended the login; ``None`` until it came.
        mechanism: By which the login is made, or was; empty without one.
        replies: One per forward-path of the current transaction; ``None`` where none came. When the server
            ``wants_no_more``, those that were not named to it have the same reply.
        awaited: What the server has still to reply to.
        step: The first of those, or the last one that there was.
        sending_content: Some of the content is still to be handed out.
        lacks_content: Its next block is to be given by ``add_content``.
        content_bytes: Size of the content as it is on the wire, once it is sent; about, if it comes in blocks.
        content_bytes_sent: How much of that has been handed out.
        closing: Good for nothing more but ``quit``, if even that.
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
        self._position = 0  # of the next block in it
        self._more_follows = False
        self._stuffer: DotStuffer | None = None

    @property
    def ready(self) -> bool:
        """May a transaction begin?"""
        return self._greeted and not (self.closing or self.awaited or self._script)

    # What is to be said.

    def begin(self, transaction: Transaction) -> None:
        """Start *transaction*, to which there is no ``client_commands.objection``.

        Raises:
            LocalProtocolError: The session is not ``ready``, or the transaction is not yet what a server gets.
        """
        if not self.ready:
            raise LocalProtocolError("a transaction cannot begin now")
        if transaction.variant_for is not None:
            raise LocalProtocolError("a transaction is to be signed before it begins")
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
        """Ask for TLS; ``tls_reply`` is the answer. After the handshake call ``tls_started``."""
        self._script.append((_STARTTLS, b"STARTTLS\r\n"))

    def tls_started(self) -> None:
        """Begin anew inside TLS; what the server announced in clear is forgotten (RFC 3207 §4.2)."""
        self._parser = ReplyParser()
        self._greeted = False
        self._say_hello()

    def log_in(self, user: str, password: str) -> bool:
        """Begin to log in, by a mechanism that the server announced, if there is one; see ``login_reply``."""
        script = login_script(user, password, self.extensions)
        if script is None:
            return False
        self.mechanism = script.mechanism
        self._login_lines = deque(script.lines)
        self._script.append((_AUTH, self._login_lines.popleft()))
        return True

    def quit(self) -> None:
        """Take leave."""
        self.closing = True
        self._script.append((_QUIT, b"QUIT\r\n"))

    def data_to_send(self) -> bytes:
        """Return what is to be written now; empty when it is the server's turn.

        With PIPELINING that is all up to DATA, ``MOST_PIPELINED`` commands at a time; content comes in blocks: ask
        again until ``sending_content`` is false.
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
        """Give the next block of ``Transaction.stored``; ``None`` ends it."""
        self.lacks_content, self._position = False, 0
        if block is None:
            self._more_follows = False
            self._content = b"" if self._stuffer is None else self._stuffer.finish()
        else:
            self._content = block if self._stuffer is None else self._stuffer.feed(block)

    # What the server says.

    def receive_data(self, data: bytes) -> bool:
        """
        Take what came from the server; return whether a reply is complete.

        Raises:
            RemoteProtocolError: It is not SMTP, or answers what was not asked.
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
                    raise RemoteProtocolError(f"{reply.code} in answer to {step.command}")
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
        """421 answers everything that is outstanding, whatever it came after (RFC 5321 §3.8)."""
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
            # RFC 5321 §3.2: a server may know only HELO.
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
            raise RemoteProtocolError(f"{reply.code} in answer to AUTH")
        else:
            self._login_lines.clear()
            self.login_reply = reply

    def _on_quit(self, reply: Reply) -> None:
        self.closing = True

    def _on_rset(self, reply: Reply) -> None:
        """Nothing follows from it: a server that could not reset refuses the MAIL behind it."""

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
        """Leave out the recipients that the server has not heard of; those it took get the message."""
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
            raise RemoteProtocolError(f"{reply.code} in answer to DATA")
        elif None in self.replies and (transaction := self._transaction) is not None:
            if transaction.stored is None:
                self._send_content(stuff_dots(transaction.content))
            else:
                self._more_follows, self._stuffer = True, DotStuffer()
                self._send_content(self._stuffer.feed(transaction.content))
        else:
            # RFC 2920 §3.1: DATA was sent before all recipients turned out to be refused.
            self._send_content(b".\r\n")

    def _send_content(self, wire: bytes) -> None:
        self._content, self._position, self.sending_content = wire, 0, True
        self.content_bytes = len(wire) + (0 if self._transaction is None else self._transaction.stored_bytes)
        self.awaited.append(_BLOCK)

    def _on_block(self, reply: Reply) -> None:
        """A reply in the middle of the content: a refusal holds, but the server still waits for the end."""
        if reply.code < 400:
            raise RemoteProtocolError("the mail host accepted content before it was complete")
        self.sending_content = False
        self.closing = True
        self._reply_to_open("data", reply)

    def _on_content(self, reply: Reply) -> None:
        self._needs_reset = reply.code >= 400
        self._reply_to_open("message", reply)

    def _reply_to_open(self, state: State, reply: Reply) -> None:
        """Note *reply* for every forward-path that has none."""
        heard = HostReply(state, reply)
        self.replies = [heard if known is None else known for known in self.replies]


_NOT_ASKED: Final = "the mail host answered what it was not asked"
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
