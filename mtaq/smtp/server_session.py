# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The sans-I/O SMTP server state machine: bytes in, replies and events out (RFC 5321 §3, §4).

The session parses commands, enforces their sequence (``_COMMANDS``) and sends every reply that needs no policy.
Decisions about senders, recipients, messages, AUTH and TLS are emitted as events, one at a time, which the caller
resolves with ``answer``. The caller also handles timeouts and client penalties.

Client input never raises an exception; ``LocalProtocolError`` indicates a bug in the caller.

Choices that the standards leave open (see docs/reference/standards.md):

- Only CRLF ends a command. A command containing other control characters is rejected.
- Content with a bare CR or LF, a NUL, or a line over 998 octets is read to its end and then rejected, unless
  repaired. BODY=BINARYMIME is exempt.
- Data pipelined after STARTTLS is discarded.
- A BDAT with an unparsable size ends the session, since its chunk would be read as commands.
- Malformed addresses and rejected recipients do not count toward the error limit; mailing lists contain them.
- AUTH is neither advertised nor accepted without TLS.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from mtaq.model.errors import LocalProtocolError
from mtaq.model.reply import Reply
from mtaq.smtp import codes, grammar, scram
from mtaq.smtp.data import ChunkedContent, DataContent, IncomingContent, examined
from mtaq.smtp.dsn import RecipientDsn
from mtaq.smtp.extensions import BadParameter, ehlo_reply, parse_mail_parameters, parse_rcpt_parameters
from mtaq.smtp.input import InputBuffer
from mtaq.smtp.server_auth import MAX_RESPONSE_BYTES, AuthExchange, Following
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

#: Bounds memory use: a client that repeats EHLO without reading produces twenty times more output than input.
MAX_QUEUED_REPLIES: Final = 500

#: The number of recently rejected commands to remember.
MOST_REFUSED: Final = 10

#: How input is interpreted. It is buffered before the greeting, and dropped after STARTTLS and once finished.
State = Literal["greeting", "command", "login", "content", "tls", "finished"]

#: The position in the command sequence (RFC 5321 §4.1.4).
Step = Literal["opened", "introduced", "transaction", "chunks"]

#: A translation table used to detect control characters.
_BLANK_CONTROLS: Final = bytes.maketrans(bytes((*range(32), 127)), b" " * 33)
_match_chunk_size: Final = re.compile(rb"([0-9]{1,20})(?: +(?i:(LAST)))?").fullmatch
# A loose Domain or address literal. It goes into the Received header, so it must not be able to end a comment.
_is_helo_name: Final = re.compile(rb"[A-Za-z0-9_\[][A-Za-z0-9._:\]\[/+-]{0,254}").fullmatch
#: Invalid names are truncated to this length.
_HELO_MAX: Final = 255


class ServerSession:
    """One SMTP session, from the greeting to QUIT.

    Attributes:
        options: The current options; see ``reconfigure``.
        state: The input state. Once ``finished``, the caller flushes the replies and closes the connection.
        pending_event: The event waiting for ``answer``, if any.
        must_send: Whether processing is paused until ``data_to_send`` drains the reply queue.
        helo: The client's EHLO or HELO name; initially empty.
        esmtp: Whether the client used EHLO.
        secure: Whether TLS is active.
        user: The authenticated user, if any.
        transaction: The open transaction, if any.
        content: The content being received, if any.
        final_reply: The reply that ended the session, once finished.
        rejected_commands: Recent MAIL and RCPT commands that were rejected without emitting an event.
    """

    def __init__(self, options: SessionOptions, *, secure: bool = False) -> None:
        self.options = options
        self.state: State = "greeting"
        self.question: Event | None = None
        self.must_send = False
        self.helo = ""
        self.esmtp = False
        self.secure = secure
        self.user: str | None = None
        self.transaction: MailTransaction | None = None
        self.content: IncomingContent | None = None
        self.farewell: Reply | None = None
        self.refused: tuple[tuple[bytes, Reply], ...] = ()
        self._input = InputBuffer(options.max_line_bytes)
        self._replies: list[bytes] = []
        self._errors = 0
        self._forgiving = False  # commands pipelined after a rejection are not errors
        self._careless_name = False  # the EHLO name was not a valid hostname
        self._careless_mail = False  # MAIL was accepted only because of lenient mode
        self._auth: AuthExchange | None = None  # the exchange in progress
        self._chunk: _Chunk | None = None  # the BDAT chunk being received

    # Public interface

    def greet(self) -> None:
        """Queue the 220 greeting and start processing input, including any received earlier."""
        if self.state == "greeting":
            self._say(codes.greeting(self.options.hostname))
            self.state = "command"

    def reconfigure(self, options: SessionOptions) -> None:
        """Apply new options from the next command on, for example after AUTH."""
        self.options = options

    def receive_data(self, data: bytes | memoryview) -> None:
        """Buffer data from the client for ``next_event`` to process."""
        if self.state != "finished" and self.state != "tls":
            self._input.append(data)

    def next_event(self) -> Event | None:
        """Process input up to the next event.

        Returns:
            ``None`` if the input is exhausted, the session is finished, an event is still pending, or replies must
            be sent first (``must_send``).
        """
        received = self._input
        following: Event | Reply | None
        while self.question is None and received.data:
            if len(self._replies) >= MAX_QUEUED_REPLIES:
                self.must_send = True
                return None
            if self.content is not None and self.state == "content":
                received.skip_to(self.content.feed(received.data, received.position))
                following = self._end_content() if self.content.finished else None
            elif self.state != "command" and self.state != "login":
                return None
            elif (line := received.take_line()) is not None:
                following = self._obey(line) if self._auth is None else self._go_on(self._auth.respond(line))
            elif self.options.lenient and received.data.endswith(b"\n"):  # the client expects a reply
                received.clear()
                following = self._error(codes.LF_ALONE) if self._auth is None else self._go_on(codes.LF_ALONE)
            else:
                return None
            if isinstance(following, Reply):
                self._say(following)
            elif following is not None:
                self.question = following
                if isinstance(following, MessageComplete):  # don't keep a reference to the content
                    self.question = MessageComplete(following.transaction, b"")
                return following
        return None

    def answer(self, answer: Reply) -> None:
        """Reply to the pending event. A 421 also ends the session (RFC 5321 §3.8).

        Raises:
            LocalProtocolError: No event is pending, or the reply is invalid for it.
        """
        event, accepted = self.question, answer.code < 400
        if event is None:
            raise LocalProtocolError("no event is pending")
        if answer.code == 421:
            self.refuse(answer)
        elif self._auth is not None:
            assert isinstance(event, PasswordLogin | ScramKeysWanted | LoginProved)
            self._end_login(event, answer)
        elif isinstance(event, Command):
            self.question = None
            obeyed = _VERBS[event.verb].run(self, event.argument) if answer == codes.OK else answer
            assert isinstance(obeyed, Reply)  # intercepted commands emit no further events
            self._say(obeyed)
        else:
            self.question = None
            self._say(answer)
            if isinstance(event, MessageComplete):
                self._end_transaction()
                self._errors = 0 if accepted else self._errors
            elif accepted and isinstance(event, Rcpt):
                self._add_recipient(event)
            elif accepted and isinstance(event, Mail):
                self._forgiving = False
                self.transaction = event.begin()
                if self._careless_mail:
                    self.transaction.repaired = ("commands",)
            elif accepted and isinstance(event, StartTls):
                self.state = "tls"
                self._input.clear()  # RFC 3207 §4.2, and CVE-2011-0411

    def give_scram_keys(self, keys: scram.ScramKeys | None, *, nonce: str | None = None) -> None:
        """Answer a ``ScramKeysRequest``.

        Args:
            keys: The user's keys, or ``None`` if the user is unknown or cannot use SCRAM. The exchange then
                continues with fake keys and fails.
            nonce: The server nonce, printable ASCII without commas; ``None`` generates one.

        Raises:
            LocalProtocolError: No keys were requested.
        """
        event = self.question
        if not isinstance(event, ScramKeysWanted) or self._auth is None:
            raise LocalProtocolError("SCRAM keys were not requested")
        fake = scram.fake_keys(event.user, secret=self.options.scram_secret)  # always, to equalize timing
        self._say(self._auth.give_keys(keys or fake, nonce=nonce))
        self.question = None

    def refuse(self, answer: Reply) -> None:
        """Queue *answer* (421, 554) and end the session, instead of ``greet`` or at any later time.

        A pending event is discarded and must not be answered.
        """
        if self.state != "finished":
            self._say(self._finish(answer))

    def abandon_content(self, answer: Reply) -> None:
        """Discard the transaction's content and reject it with *answer*."""
        if self.transaction is not None:
            self.transaction.refusal = answer
        if self.content is not None:
            self.content.drop()
        if self._chunk is not None:
            self._chunk = self._chunk._replace(refusal=answer)

    def data_to_send(self) -> bytes:
        """Remove and return all queued replies, for a single write (RFC 2920 §3.2)."""
        data = b"".join(self._replies)
        self._replies.clear()
        self.must_send = False
        return data

    def reset_for_tls(self) -> None:
        """Reset the session after the TLS handshake (RFC 3207 §4.2). The client must repeat EHLO."""
        self.secure = True
        self.helo = ""
        self.esmtp = False
        self.user = None
        self.state = "command"
        self._input.clear()
        self._end_transaction()

    @property
    def has_replies(self) -> bool:
        """Whether replies are waiting to be sent."""
        return bool(self._replies)

    @property
    def buffered_bytes(self) -> int:
        """The amount of unprocessed input, for flow control."""
        return len(self._input.data) - self._input.position

    # Replies

    def _say(self, answer: Reply) -> None:
        self._replies.append(answer.wire)

    def _error(self, answer: Reply) -> Reply:
        """Count a bad command and return *answer*, or end the session if the error limit is exceeded."""
        self._errors += 1
        return answer if self._errors <= self.options.max_errors else self._finish(codes.TOO_MANY_ERRORS)

    def _finish(self, answer: Reply) -> Reply:
        """End the session with *answer* as its final reply."""
        self.farewell = answer
        self.state = "finished"
        self.question = self._auth = self._chunk = None
        self._input.clear()
        self._end_transaction()
        return answer

    # Command handlers. Each returns a reply or an event, or None while waiting for a chunk.

    def _obey(self, line: bytes) -> Event | Reply | None:
        """Validate and dispatch one command line."""
        fault = codes.LINE_TOO_LONG if len(line) + 2 > self._input.max_line_bytes else None
        if fault is None and line.translate(_BLANK_CONTROLS) != line:
            line = line.rstrip(b" \t")  # RFC 5321 §4.1.1: white space before CRLF is tolerated
            fault = codes.BAD_OCTETS if line.translate(_BLANK_CONTROLS) != line else None
        if fault is not None:
            # The chunk after a malformed BDAT must not be read as commands.
            return self._finish(codes.BAD_CHUNK_SIZE) if line[:4].upper() == b"BDAT" else self._error(fault)
        verb, _, argument = line.partition(b" ")
        row = _VERBS.get(verb) or _VERBS.get(verb.upper())
        if row is None:
            # An HTTP request may be a cross-protocol attack through a browser, so disconnect.
            return self._finish(codes.NOT_HTTP) if verb in _HTTP else self._error(codes.UNKNOWN_COMMAND)
        step: Step = "introduced" if self.helo else "opened"
        if self.transaction is not None:
            step = "chunks" if self.transaction.started else "transaction"
        if step not in row.steps and not (step == "opened" and row.without_name and self.options.lenient):
            answer = _ILLEGAL[step]
            return answer if self._forgiving and row.may_be_pipelined else self._error(answer)
        argument = argument.strip()
        if row.argument is not None and row.argument is not bool(argument):
            return self._error(row.syntax)
        if self.options.asked and (verb := verb.upper()) in self.options.asked:
            return Command(verb, argument)
        obeyed = row.run(self, argument)
        if isinstance(obeyed, Reply) and obeyed.code >= 400 and line[:4].upper() in (b"MAIL", b"RCPT"):
            self.refused = (*self.refused[-MOST_REFUSED + 1 :], (line, obeyed))
        return obeyed

    # The client: EHLO, HELO, STARTTLS, AUTH

    def _ehlo(self, name: bytes) -> Reply:
        return self._introduce(name, ehlo_reply(self.options, secure=self.secure), esmtp=True)

    def _helo(self, name: bytes) -> Reply:
        return self._introduce(name, codes.introduction(self.options.hostname), esmtp=False)

    def _introduce(self, name: bytes, welcome: Reply, *, esmtp: bool) -> Reply:
        """Record the client's name and reset any open transaction (RFC 5321 §4.1.4)."""
        is_careless = not _is_helo_name(name)
        if is_careless and not self.options.lenient:
            return self._error(codes.BAD_HELO)
        self._careless_name = is_careless
        self.helo = _shown(name)
        self.esmtp = esmtp
        self._end_transaction()
        return welcome

    def _starttls(self, _argument: bytes) -> StartTls | Reply:
        if self.options.offers_starttls(self.secure):
            return StartTls()
        return self._error(codes.TLS_ALREADY if self.secure else codes.NOT_IMPLEMENTED)

    def _begin_login(self, argument: bytes) -> Event | Reply:
        name, _, initial = argument.partition(b" ")
        mechanism = name.upper().decode("ascii", "replace")
        refusal = self._refuse_login(mechanism)
        if refusal is not None:
            return self._error(refusal)
        self.state = "login"
        self._input.max_line_bytes = MAX_RESPONSE_BYTES
        self._auth = AuthExchange(mechanism)
        return self._go_on(self._auth.begin(initial.strip()))

    def _refuse_login(self, mechanism: str) -> Reply | None:
        if not self.options.auth_mechanisms:
            return codes.NOT_IMPLEMENTED
        if not self.secure:
            return codes.AUTH_NEEDS_TLS
        if not self.esmtp:
            return codes.NEED_HELO
        if self.user is not None:
            return codes.LOGGED_IN_ALREADY
        return None if mechanism in self.options.auth_mechanisms else codes.UNKNOWN_MECHANISM

    def _go_on(self, following: Following) -> Following:
        """Continue the AUTH exchange, or end it on a rejection."""
        if isinstance(following, Reply) and not following.is_positive:
            self._leave_login()
            return self._error(following)
        return following

    def _end_login(self, event: PasswordLogin | ScramKeysWanted | LoginProved, answer: Reply) -> None:
        may_log_in = isinstance(event, PasswordLogin) or (isinstance(event, LoginProved) and event.ok)
        if answer.is_positive and not may_log_in:
            raise LocalProtocolError("cannot accept an unverified login")
        self.question = None
        self._leave_login()
        if answer.is_positive:
            self.user = event.user
        self._say(self._error(answer) if answer.is_permanent else answer)

    def _leave_login(self) -> None:
        self.state = "command"
        self._auth = None
        self._input.max_line_bytes = self.options.max_line_bytes

    # The envelope: MAIL, RCPT

    def _mail(self, argument: bytes) -> Mail | Reply:
        self._forgiving = True  # until MAIL is accepted
        options = self.options
        try:
            path, text = grammar.split_reverse_path(argument, strict=options.strict_addresses or options.need_brackets)
        except ValueError:
            return self._error(codes.BAD_MAIL)
        if text and not self.esmtp and not options.lenient:
            return self._error(codes.UNKNOWN_PARAMETER)
        self._careless_mail = self._careless_name or not self.helo or (bool(text) and not self.esmtp)
        if options.lenient and path.endswith(b"."):  # DNS-style trailing dot
            path = path[:-1]
            self._careless_mail = True
        try:
            parameters = parse_mail_parameters(text, options, secure=self.secure)
            reverse_path = grammar.parse_reverse_path(
                path, strict=options.strict_addresses, smtputf8=parameters.smtputf8, bare=options.bare_senders
            )
        except BadParameter as bad:
            return self._error(bad.reply)
        except grammar.NeedsSmtputf8:
            return codes.NEED_SMTPUTF8
        except ValueError as error:
            return codes.bad_sender(str(error))
        if parameters.size_bytes is not None and parameters.size_bytes > options.max_size_bytes:
            return codes.TOO_BIG  # RFC 1870 §6.1
        size_bytes, body, smtputf8, ret, envid, requiretls = parameters
        return Mail(reverse_path, size_bytes, body, smtputf8, ret, envid, requiretls)

    def _rcpt(self, argument: bytes) -> Rcpt | Reply:
        options, transaction = self.options, self.transaction
        assert transaction is not None
        transaction.rcpt_seen = True
        try:
            path, text = grammar.split_forward_path(argument, strict=options.strict_addresses or options.need_brackets)
        except ValueError:
            return self._error(codes.BAD_RCPT)
        if len(transaction.forward_paths) >= options.max_recipients:
            return codes.TOO_MANY_RECIPIENTS  # RFC 5321 §4.5.3.1.10
        if options.lenient and path.endswith(b"."):
            path = path[:-1]
            transaction.repaired = ("commands",)
        try:
            notices = parse_rcpt_parameters(text, options)
            forward_path = grammar.parse_forward_path(
                path, strict=options.strict_addresses, smtputf8=transaction.smtputf8, bare=options.bare_recipients
            )
        except BadParameter as bad:
            return self._error(bad.reply)
        except grammar.NeedsSmtputf8:
            return codes.NEED_SMTPUTF8
        except ValueError as error:
            return codes.bad_recipient(str(error))
        return Rcpt(forward_path, notices.notify, notices.orcpt)

    def _add_recipient(self, event: Rcpt) -> None:
        transaction = self.transaction
        assert transaction is not None
        if event.notify is not None or event.orcpt is not None:
            transaction.dsn[len(transaction.forward_paths)] = RecipientDsn(event.notify, event.orcpt)
        transaction.forward_paths.append(event.forward_path)

    # The content: DATA, BDAT

    def _data(self, _argument: bytes) -> Reply:
        transaction = self.transaction
        assert transaction is not None
        if transaction.body == "binarymime":
            return self._error(codes.NEED_BDAT)  # RFC 3030 §3
        if not transaction.forward_paths:  # RFC 5321 §3.3: not a client error if pipelined after RCPT
            return codes.NO_RECIPIENTS if transaction.rcpt_seen else self._error(codes.NEED_RECIPIENT)
        if transaction.refusal is not None:
            self._end_transaction()
            return transaction.refusal
        self.content = DataContent(self.options.max_size_bytes)
        self.state = "content"
        return codes.START_INPUT

    def _bdat(self, argument: bytes) -> Event | Reply | None:
        """Start receiving a chunk. Even a rejected chunk must be read (RFC 3030 §2)."""
        match = _match_chunk_size(argument)
        if match is None:
            return self._finish(codes.BAD_CHUNK_SIZE)
        size_bytes = int(match[1])
        refusal = self._judge_chunk(size_bytes)
        content = self.content
        if not isinstance(content, ChunkedContent):
            content = self.content = ChunkedContent(self.options.max_size_bytes)
        if refusal is not None:
            content.drop()
        content.begin_chunk(size_bytes)
        self._chunk = _Chunk(size_bytes, match[2] is not None, refusal)
        self.state = "content"
        return self._end_content() if content.finished else None

    def _judge_chunk(self, size_bytes: int) -> Reply | None:
        """Return the rejection for a chunk, or ``None`` to accept it."""
        transaction = self.transaction
        if transaction is None:
            return codes.NEED_MAIL if self.helo else codes.NEED_HELO
        if not transaction.forward_paths:
            return codes.NO_RECIPIENTS if transaction.rcpt_seen else codes.NEED_RECIPIENT
        if transaction.refusal is not None:
            return transaction.refusal
        held_bytes = 0 if self.content is None else self.content.size_bytes + self.content.drained_bytes
        if held_bytes + size_bytes > self.options.max_size_bytes:
            return codes.TOO_BIG
        transaction.started = True
        return None

    def _end_content(self) -> MessageComplete | Reply:
        """Finish DATA or a BDAT chunk, returning a reply or the complete message."""
        chunk, transaction, content = self._chunk, self.transaction, self.content
        self.state = "command"
        self._chunk = None
        if chunk is not None and chunk.refusal is not None:
            return self._refuse_chunk(chunk.refusal)
        if chunk is not None and not chunk.is_last:
            return codes.chunk_received(chunk.size_bytes)
        assert transaction is not None
        assert content is not None
        self.content = None
        octets, fault = content.take(), transaction.refusal
        if octets is None:
            fault = fault or codes.TOO_BIG
        elif fault is None and transaction.body != "binarymime" and not content.drained_bytes:  # RFC 3030 §3
            octets, repaired, fault = examined(octets, self.options.repairs, dotted=chunk is None)
            transaction.repaired += repaired
        if octets is not None and fault is None:
            return MessageComplete(transaction, octets)
        assert fault is not None
        self._end_transaction()
        return fault

    def _refuse_chunk(self, answer: Reply) -> Reply:
        self.content = None
        if answer is codes.TOO_BIG or (self.transaction is not None and answer is self.transaction.refusal):
            self._end_transaction()  # the chunks that follow get 503 (RFC 3030 §2)
            self._forgiving = True
        return answer if self._forgiving or answer is codes.NO_RECIPIENTS else self._error(answer)

    def _end_transaction(self) -> None:
        self._forgiving = False
        self.content = None
        self.transaction = None

    # Commands allowed at any time

    def _rset(self, _argument: bytes) -> Reply:
        self._end_transaction()
        return codes.RESET

    def _noop(self, _argument: bytes) -> Reply:
        return codes.OK

    def _quit(self, _argument: bytes) -> Reply:
        return self._finish(codes.GOODBYE)

    def _help(self, _argument: bytes) -> Reply:
        return codes.HELP_TEXT

    def _vrfy(self, _argument: bytes) -> Reply:
        return codes.CANNOT_VERIFY  # RFC 5321 §3.5.3, §7.3

    def _expn(self, _argument: bytes) -> Reply:
        return self._error(codes.NOT_IMPLEMENTED)


def _shown(name: bytes) -> str:
    """Make an arbitrary EHLO name safe for logs and headers."""
    text = name.decode("utf-8", "replace")[:_HELO_MAX]
    return text if text.isprintable() else "".join(each if each.isprintable() else "?" for each in text)


class _Chunk(NamedTuple):
    """A BDAT chunk being received. Any *rejection* is sent after the chunk has been read."""

    size_bytes: int
    is_last: bool
    refusal: Reply | None


@dataclass(slots=True)
class _Verb:
    """The definition of an SMTP command.

    Attributes:
        run: The handler.
        steps: The steps in which the command is allowed.
        argument: Whether an argument is required or forbidden; ``None`` if optional.
        syntax_error: The reply for a missing or unexpected argument.
        may_be_pipelined: Whether clients may send it before seeing the reply to MAIL (RFC 2920 §3.1).
        helo_optional: Whether lenient mode allows it before EHLO.
    """

    run: Callable[[ServerSession, bytes], Event | Reply | None]
    steps: tuple[Step, ...]
    argument: bool | None = None
    syntax: Reply = codes.BAD_ARGUMENT
    may_be_pipelined: bool = False
    without_name: bool = False


_ANY: Final[tuple[Step, ...]] = ("opened", "introduced", "transaction", "chunks")

#: The command sequence of RFC 5321 §4.1.4. BDAT is always dispatched, because its chunk must be read.
_VERBS: Final[dict[bytes, _Verb]] = {
    b"EHLO": _Verb(ServerSession._ehlo, _ANY, argument=True, syntax=codes.BAD_HELO),
    b"HELO": _Verb(ServerSession._helo, _ANY, argument=True, syntax=codes.BAD_HELO),
    b"STARTTLS": _Verb(ServerSession._starttls, ("introduced", "transaction"), argument=False),
    b"AUTH": _Verb(ServerSession._begin_login, ("introduced",), argument=True),
    b"MAIL": _Verb(ServerSession._mail, ("introduced",), argument=True, without_name=True),
    b"RCPT": _Verb(ServerSession._rcpt, ("transaction",), argument=True, may_be_pipelined=True),
    b"DATA": _Verb(ServerSession._data, ("transaction",), argument=False, may_be_pipelined=True),
    b"BDAT": _Verb(ServerSession._bdat, _ANY),
    b"RSET": _Verb(ServerSession._rset, _ANY, argument=False),
    b"NOOP": _Verb(ServerSession._noop, _ANY),
    b"QUIT": _Verb(ServerSession._quit, _ANY),
    b"HELP": _Verb(ServerSession._help, _ANY),
    b"VRFY": _Verb(ServerSession._vrfy, _ANY, argument=True),
    b"EXPN": _Verb(ServerSession._expn, _ANY),
}
_ILLEGAL: Final[dict[Step, Reply]] = {
    "opened": codes.NEED_HELO,
    "introduced": codes.NEED_MAIL,
    "transaction": codes.IN_TRANSACTION,
    "chunks": codes.IN_CHUNKS,
}
_HTTP: Final = frozenset((b"GET", b"POST", b"HEAD", b"PUT", b"OPTIONS", b"CONNECT"))
