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
- Malformed addresses and rejected recipients do not count toward the error limit, because legitimate mailing lists
  contain such addresses.
- AUTH is neither advertised nor accepted without TLS, unless ``SessionOptions.plaintext_auth`` is set.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from mtaq.model.errors import LocalProtocolError
from mtaq.model.reply import Reply
from mtaq.protocols.smtp import codes, grammar, scram
from mtaq.protocols.smtp.data import ChunkedContent, DataContent, IncomingContent, validate_content
from mtaq.protocols.smtp.dsn import RecipientDsn
from mtaq.protocols.smtp.extensions import BadParameter, ehlo_reply, parse_mail_parameters, parse_rcpt_parameters
from mtaq.protocols.smtp.input import InputBuffer
from mtaq.protocols.smtp.server_auth import MAX_RESPONSE_BYTES, AuthExchange, AuthStep
from mtaq.protocols.smtp.server_events import (
    Command,
    Event,
    Mail,
    MailTransaction,
    MessageComplete,
    PasswordLogin,
    Rcpt,
    ScramFinished,
    ScramKeysRequest,
    StartTls,
)
from mtaq.protocols.smtp.server_options import SessionOptions

#: Bounds memory use: a client that repeats EHLO without reading produces twenty times more output than input.
MAX_QUEUED_REPLIES: Final = 500

#: The number of recently rejected commands to remember.
MAX_REJECTED_COMMANDS: Final = 10

#: How input is interpreted. It is buffered before the greeting, and dropped after STARTTLS and once finished.
State = Literal["greeting", "command", "login", "content", "tls", "finished"]

#: The position in the command sequence (RFC 5321 §4.1.4).
SessionPhase = Literal["opened", "introduced", "transaction", "chunks"]

#: A translation table used to detect control characters.
_CONTROLS_TO_SPACES: Final = bytes.maketrans(bytes((*range(32), 127)), b" " * 33)
_match_chunk_size: Final = re.compile(rb"([0-9]{1,20})(?: +(?i:(LAST)))?").fullmatch
# A loose Domain or address literal. It goes into the Received header, so it must not be able to end a comment.
_is_helo_name: Final = re.compile(rb"[A-Za-z0-9_\[][A-Za-z0-9._:\]\[/+-]{0,254}").fullmatch
#: Invalid names are truncated to this length.
_MAX_HELO_LENGTH: Final = 255


class ServerSession:
    """One SMTP session, from the greeting to QUIT.

    Attributes:
        options: The current options; see ``reconfigure``.
        state: The input state. Once ``finished``, the caller flushes the replies and closes the connection.
        pending_event: The event waiting for ``answer``, if any.
        replies: The encoded replies that wait for ``data_to_send``. Read-only.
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
        self.pending_event: Event | None = None
        self.replies: list[bytes] = []
        self.must_send = False
        self.helo = ""
        self.esmtp = False
        self.secure = secure
        self.user: str | None = None
        self.transaction: MailTransaction | None = None
        self.content: IncomingContent | None = None
        self.final_reply: Reply | None = None
        self.rejected_commands: tuple[tuple[bytes, Reply], ...] = ()
        self._input = InputBuffer(options.max_line_bytes)
        self._error_count = 0
        self._ignore_pipelined_errors = False  # commands pipelined after a rejection are not errors
        self._is_helo_invalid = False  # the EHLO name was not a valid hostname
        self._is_mail_command_repaired = False  # MAIL was accepted only because of lenient mode
        self._auth_exchange: AuthExchange | None = None  # the exchange in progress
        self._chunk: _Chunk | None = None  # the BDAT chunk being received

    # Public interface

    def greet(self) -> None:
        """Queue the 220 greeting and start processing input, including any received earlier."""
        if self.state == "greeting":
            self._queue_reply(codes.greeting(self.options.hostname))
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
        buffer = self._input
        result: Event | Reply | None
        while self.pending_event is None and buffer.data:
            if len(self.replies) >= MAX_QUEUED_REPLIES:
                self.must_send = True
                return None
            if self.content is not None and self.state == "content":
                buffer.skip_to(self.content.feed(buffer.data, buffer.position))
                result = self._end_content() if self.content.finished else None
            elif self.state != "command" and self.state != "login":
                return None
            elif (line := buffer.take_line()) is not None:
                result = (
                    self._dispatch(line)
                    if self._auth_exchange is None
                    else self._continue_auth(self._auth_exchange.respond(line))
                )
            elif self.options.lenient and buffer.data.endswith(b"\n"):  # the client expects a reply
                buffer.clear()
                result = (
                    self._count_error(codes.BARE_LF_IN_COMMAND)
                    if self._auth_exchange is None
                    else self._continue_auth(codes.BARE_LF_IN_COMMAND)
                )
            else:
                return None
            if isinstance(result, Reply):
                self._queue_reply(result)
            elif result is not None:
                self.pending_event = result
                if isinstance(result, MessageComplete):  # don't keep a reference to the content
                    self.pending_event = MessageComplete(result.transaction, b"")
                return result
        return None

    def answer(self, answer: Reply) -> None:
        """Reply to the pending event. A 421 also ends the session (RFC 5321 §3.8).

        Raises:
            LocalProtocolError: No event is pending, or the reply is invalid for it.
        """
        event, is_accepted = self.pending_event, answer.code < 400
        if event is None:
            raise LocalProtocolError("there is no pending event to answer")
        if answer.code == 421:
            self.reject(answer)
        elif self._auth_exchange is not None:
            assert isinstance(event, PasswordLogin | ScramKeysRequest | ScramFinished)
            self._end_auth(event, answer)
        elif isinstance(event, Command):
            self.pending_event = None
            result = _COMMANDS[event.verb].run(self, event.argument) if answer == codes.OK else answer
            assert isinstance(result, Reply)  # intercepted commands emit no further events
            self._queue_reply(result)
        else:
            self.pending_event = None
            self._queue_reply(answer)
            if isinstance(event, MessageComplete):
                self._end_transaction()
                self._error_count = 0 if is_accepted else self._error_count
            elif is_accepted and isinstance(event, Rcpt):
                self._add_recipient(event)
            elif is_accepted and isinstance(event, Mail):
                self._ignore_pipelined_errors = False
                self.transaction = event.begin()
                if self._is_mail_command_repaired:
                    self.transaction.repaired = ("commands",)
            elif is_accepted and isinstance(event, StartTls):
                self.state = "tls"
                self._input.clear()  # RFC 3207 §4.2, and CVE-2011-0411

    def provide_scram_keys(self, keys: scram.ScramKeys | None, *, nonce: str | None = None) -> None:
        """Answer a ``ScramKeysRequest``.

        Args:
            keys: The user's keys, or ``None`` if the user is unknown or cannot use SCRAM. The exchange then
                continues with fake keys and fails.
            nonce: The server nonce, printable ASCII without commas; ``None`` generates one.

        Raises:
            LocalProtocolError: No keys were requested.
        """
        event = self.pending_event
        if not isinstance(event, ScramKeysRequest) or self._auth_exchange is None:
            raise LocalProtocolError("SCRAM keys were not requested")
        fake_keys = scram.make_fake_keys(event.user, secret=self.options.scram_secret)  # always, to equalize timing
        self._queue_reply(self._auth_exchange.provide_keys(keys or fake_keys, nonce=nonce))
        self.pending_event = None

    def reject(self, answer: Reply) -> None:
        """End the session with a 421 or 554 reply. Can be called instead of ``greet``, or at any later time.

        A pending event is discarded and must not be answered.
        """
        if self.state != "finished":
            self._queue_reply(self._finish(answer))

    def abandon_content(self, answer: Reply) -> None:
        """Discard the message content and reject the message with the given reply."""
        if self.transaction is not None:
            self.transaction.rejection = answer
        if self.content is not None:
            self.content.drop()
        if self._chunk is not None:
            self._chunk = self._chunk._replace(rejection=answer)

    def data_to_send(self) -> bytes:
        """Remove and return all queued replies, for a single write (RFC 2920 §3.2)."""
        data = b"".join(self.replies)
        self.replies.clear()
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
    def buffered_bytes(self) -> int:
        """The amount of unprocessed input, for flow control."""
        return len(self._input.data) - self._input.position

    # Replies

    def _queue_reply(self, answer: Reply) -> None:
        self.replies.append(answer.wire)

    def _count_error(self, answer: Reply) -> Reply:
        """Count a bad command and return the given reply, or end the session if the error limit is exceeded."""
        self._error_count += 1
        return answer if self._error_count <= self.options.max_errors else self._finish(codes.TOO_MANY_ERRORS)

    def _finish(self, answer: Reply) -> Reply:
        """End the session with the given final reply."""
        self.final_reply = answer
        self.state = "finished"
        self.pending_event = self._auth_exchange = self._chunk = None
        self._input.clear()
        self._end_transaction()
        return answer

    # Command handlers. Each returns a reply or an event, or None while waiting for a chunk.

    def _dispatch(self, line: bytes) -> Event | Reply | None:
        """Validate and dispatch one command line."""
        rejection = codes.LINE_TOO_LONG if len(line) + 2 > self._input.max_line_bytes else None
        if rejection is None and line.translate(_CONTROLS_TO_SPACES) != line:
            line = line.rstrip(b" \t")  # RFC 5321 §4.1.1: white space before CRLF is tolerated
            rejection = codes.CONTROL_CHARACTERS if line.translate(_CONTROLS_TO_SPACES) != line else None
        if rejection is not None:
            # The chunk after a malformed BDAT must not be read as commands.
            return self._finish(codes.BAD_CHUNK_SIZE) if line[:4].upper() == b"BDAT" else self._count_error(rejection)
        verb, _, argument = line.partition(b" ")
        spec = _COMMANDS.get(verb) or _COMMANDS.get(verb.upper())
        if spec is None:
            # An HTTP request may be a cross-protocol attack through a browser, so disconnect.
            return self._finish(codes.NOT_HTTP) if verb in _HTTP_METHODS else self._count_error(codes.UNKNOWN_COMMAND)
        phase: SessionPhase = "introduced" if self.helo else "opened"
        if self.transaction is not None:
            phase = "chunks" if self.transaction.bdat_started else "transaction"
        if phase not in spec.allowed_phases and not (phase == "opened" and spec.helo_optional and self.options.lenient):
            answer = _OUT_OF_SEQUENCE_REPLIES[phase]
            return answer if self._ignore_pipelined_errors and spec.may_be_pipelined else self._count_error(answer)
        argument = argument.strip()
        if spec.argument is not None and spec.argument is not bool(argument):
            return self._count_error(spec.syntax_error)
        if self.options.intercepted_commands and (verb := verb.upper()) in self.options.intercepted_commands:
            return Command(verb, argument)
        result = spec.run(self, argument)
        if isinstance(result, Reply) and result.code >= 400 and line[:4].upper() in (b"MAIL", b"RCPT"):
            self.rejected_commands = (*self.rejected_commands[-MAX_REJECTED_COMMANDS + 1 :], (line, result))
        return result

    # The client: EHLO, HELO, STARTTLS, AUTH

    def _handle_ehlo(self, name: bytes) -> Reply:
        return self._handle_greeting(name, ehlo_reply(self.options, secure=self.secure), esmtp=True)

    def _handle_helo(self, name: bytes) -> Reply:
        return self._handle_greeting(name, codes.helo_reply(self.options.hostname), esmtp=False)

    def _handle_greeting(self, name: bytes, reply: Reply, *, esmtp: bool) -> Reply:
        """Record the client's name and reset any open transaction (RFC 5321 §4.1.4)."""
        is_invalid = not _is_helo_name(name)
        if is_invalid and not self.options.lenient:
            return self._count_error(codes.BAD_HELO)
        self._is_helo_invalid = is_invalid
        self.helo = _sanitize_helo(name)
        self.esmtp = esmtp
        self._end_transaction()
        return reply

    def _handle_starttls(self, _argument: bytes) -> StartTls | Reply:
        if self.options.offers_starttls(self.secure):
            return StartTls()
        return self._count_error(codes.TLS_ALREADY_ACTIVE if self.secure else codes.NOT_IMPLEMENTED)

    def _begin_auth(self, argument: bytes) -> Event | Reply:
        name, _, initial_response = argument.partition(b" ")
        mechanism = name.upper().decode("ascii", "replace")
        rejection = self._check_auth_allowed(mechanism)
        if rejection is not None:
            return self._count_error(rejection)
        self.state = "login"
        self._input.max_line_bytes = MAX_RESPONSE_BYTES
        self._auth_exchange = AuthExchange(mechanism)
        return self._continue_auth(self._auth_exchange.begin(initial_response.strip()))

    def _check_auth_allowed(self, mechanism: str) -> Reply | None:
        if not self.options.auth_mechanisms:
            return codes.NOT_IMPLEMENTED
        if not self.options.offers_auth(self.secure):
            return codes.AUTH_NEEDS_TLS
        if not self.esmtp:
            return codes.NEED_HELO
        if self.user is not None:
            return codes.ALREADY_AUTHENTICATED
        return None if mechanism in self.options.auth_mechanisms else codes.UNKNOWN_MECHANISM

    def _continue_auth(self, step: AuthStep) -> AuthStep:
        """Continue the AUTH exchange, or end it on a rejection."""
        if isinstance(step, Reply) and not step.is_positive:
            self._reset_auth()
            return self._count_error(step)
        return step

    def _end_auth(self, event: PasswordLogin | ScramKeysRequest | ScramFinished, answer: Reply) -> None:
        may_log_in = isinstance(event, PasswordLogin) or (isinstance(event, ScramFinished) and event.ok)
        if answer.is_positive and not may_log_in:
            raise LocalProtocolError("cannot accept AUTH before the credentials are verified")
        self.pending_event = None
        self._reset_auth()
        if answer.is_positive:
            self.user = event.user
        self._queue_reply(self._count_error(answer) if answer.is_permanent else answer)

    def _reset_auth(self) -> None:
        self.state = "command"
        self._auth_exchange = None
        self._input.max_line_bytes = self.options.max_line_bytes

    # The envelope: MAIL, RCPT

    def _handle_mail(self, argument: bytes) -> Mail | Reply:
        self._ignore_pipelined_errors = True  # until MAIL is accepted
        options = self.options
        try:
            path, text = grammar.split_reverse_path(
                argument, strict=options.strict_addresses or options.require_brackets
            )
        except ValueError:
            return self._count_error(codes.BAD_MAIL)
        if text and not self.esmtp and not options.lenient:
            return self._count_error(codes.UNKNOWN_PARAMETER)
        self._is_mail_command_repaired = self._is_helo_invalid or not self.helo or (bool(text) and not self.esmtp)
        try:
            if path.endswith(b"."):
                path = grammar.remove_trailing_dot(path, lenient=options.lenient)
                self._is_mail_command_repaired |= options.lenient
            parameters = parse_mail_parameters(text, options, secure=self.secure)
            reverse_path = grammar.parse_reverse_path(
                path,
                strict=options.strict_addresses,
                smtputf8=parameters.smtputf8,
                allow_unqualified=options.bare_senders,
            )
        except BadParameter as invalid:
            return self._count_error(invalid.reply)
        except grammar.NeedsSmtputf8:
            return codes.NEED_SMTPUTF8
        except ValueError as error:
            return codes.bad_sender(str(error))
        if parameters.size_bytes is not None and parameters.size_bytes > options.max_size_bytes:
            return codes.TOO_BIG  # RFC 1870 §6.1
        size_bytes, body, smtputf8, ret, envid, requiretls = parameters
        return Mail(reverse_path, size_bytes, body, smtputf8, ret, envid, requiretls)

    def _handle_rcpt(self, argument: bytes) -> Rcpt | Reply:
        options, transaction = self.options, self.transaction
        assert transaction is not None
        transaction.rcpt_seen = True
        try:
            path, text = grammar.split_forward_path(
                argument, strict=options.strict_addresses or options.require_brackets
            )
        except ValueError:
            return self._count_error(codes.BAD_RCPT)
        if len(transaction.forward_paths) >= options.max_recipients:
            return codes.TOO_MANY_RECIPIENTS  # RFC 5321 §4.5.3.1.10
        try:
            if path.endswith(b"."):
                path = grammar.remove_trailing_dot(path, lenient=options.lenient)
                if options.lenient:
                    transaction.repaired = ("commands",)
            dsn = parse_rcpt_parameters(text, options)
            forward_path = grammar.parse_forward_path(
                path,
                strict=options.strict_addresses,
                smtputf8=transaction.smtputf8,
                allow_unqualified=options.bare_recipients,
            )
        except BadParameter as invalid:
            return self._count_error(invalid.reply)
        except grammar.NeedsSmtputf8:
            return codes.NEED_SMTPUTF8
        except ValueError as error:
            return codes.bad_recipient(str(error))
        return Rcpt(forward_path, dsn.notify, dsn.orcpt)

    def _add_recipient(self, event: Rcpt) -> None:
        transaction = self.transaction
        assert transaction is not None
        if event.notify is not None or event.orcpt is not None:
            transaction.dsn[len(transaction.forward_paths)] = RecipientDsn(event.notify, event.orcpt)
        transaction.forward_paths.append(event.forward_path)

    # The content: DATA, BDAT

    def _handle_data(self, _argument: bytes) -> Reply:
        transaction = self.transaction
        assert transaction is not None
        if transaction.body == "binarymime":
            return self._count_error(codes.NEED_BDAT)  # RFC 3030 §3
        if not transaction.forward_paths:  # RFC 5321 §3.3: not a client error if pipelined after RCPT
            return codes.NO_RECIPIENTS if transaction.rcpt_seen else self._count_error(codes.NEED_RECIPIENT)
        if transaction.rejection is not None:
            self._end_transaction()
            return transaction.rejection
        self.content = DataContent(self.options.max_size_bytes)
        self.state = "content"
        return codes.START_INPUT

    def _handle_bdat(self, argument: bytes) -> Event | Reply | None:
        """Start receiving a chunk. Even a rejected chunk must be read (RFC 3030 §2)."""
        match = _match_chunk_size(argument)
        if match is None:
            return self._finish(codes.BAD_CHUNK_SIZE)
        size_bytes = int(match[1])
        rejection = self._check_chunk(size_bytes)
        content = self.content
        if not isinstance(content, ChunkedContent):
            content = self.content = ChunkedContent(self.options.max_size_bytes)
        if rejection is not None:
            content.drop()
        content.begin_chunk(size_bytes)
        self._chunk = _Chunk(size_bytes, match[2] is not None, rejection)
        self.state = "content"
        return self._end_content() if content.finished else None

    def _check_chunk(self, size_bytes: int) -> Reply | None:
        """Return the rejection for a chunk, or ``None`` to accept it."""
        transaction = self.transaction
        if transaction is None:
            return codes.NEED_MAIL if self.helo else codes.NEED_HELO
        if not transaction.forward_paths:
            return codes.NO_RECIPIENTS if transaction.rcpt_seen else codes.NEED_RECIPIENT
        if transaction.rejection is not None:
            return transaction.rejection
        received_bytes = 0 if self.content is None else self.content.size_bytes + self.content.drained_bytes
        if received_bytes + size_bytes > self.options.max_size_bytes:
            return codes.TOO_BIG
        transaction.bdat_started = True
        return None

    def _end_content(self) -> MessageComplete | Reply:
        """Finish DATA or a BDAT chunk, returning a reply or the complete message."""
        chunk, transaction, content = self._chunk, self.transaction, self.content
        self.state = "command"
        self._chunk = None
        if chunk is not None and chunk.rejection is not None:
            return self._reject_chunk(chunk.rejection)
        if chunk is not None and not chunk.is_last:
            return codes.chunk_received(chunk.size_bytes)
        assert transaction is not None
        assert content is not None
        self.content = None
        message_data, rejection = content.take(), transaction.rejection
        if message_data is None:
            rejection = rejection or codes.TOO_BIG
        elif rejection is None and transaction.body != "binarymime" and not content.drained_bytes:  # RFC 3030 §3
            message_data, repaired, rejection = validate_content(
                message_data, self.options.repairs, dot_stuffed=chunk is None
            )
            transaction.repaired += repaired
        if message_data is not None and rejection is None:
            return MessageComplete(transaction, message_data)
        assert rejection is not None
        self._end_transaction()
        return rejection

    def _reject_chunk(self, answer: Reply) -> Reply:
        self.content = None
        if answer is codes.TOO_BIG or (self.transaction is not None and answer is self.transaction.rejection):
            self._end_transaction()  # the chunks that follow get 503 (RFC 3030 §2)
            self._ignore_pipelined_errors = True
        return answer if self._ignore_pipelined_errors or answer is codes.NO_RECIPIENTS else self._count_error(answer)

    def _end_transaction(self) -> None:
        self._ignore_pipelined_errors = False
        self.content = None
        self.transaction = None

    # Commands allowed at any time

    def _handle_rset(self, _argument: bytes) -> Reply:
        self._end_transaction()
        return codes.RESET

    def _handle_noop(self, _argument: bytes) -> Reply:
        return codes.OK

    def _handle_quit(self, _argument: bytes) -> Reply:
        return self._finish(codes.GOODBYE)

    def _handle_help(self, _argument: bytes) -> Reply:
        return codes.HELP_TEXT

    def _handle_vrfy(self, _argument: bytes) -> Reply:
        return codes.CANNOT_VERIFY  # RFC 5321 §3.5.3, §7.3

    def _handle_expn(self, _argument: bytes) -> Reply:
        return self._count_error(codes.NOT_IMPLEMENTED)


def _sanitize_helo(name: bytes) -> str:
    """Make an arbitrary EHLO name safe for logs and headers."""
    text = name.decode("utf-8", "replace")[:_MAX_HELO_LENGTH]
    return text if text.isprintable() else "".join(char if char.isprintable() else "?" for char in text)


class _Chunk(NamedTuple):
    """A BDAT chunk being received. If it is rejected, the reply is sent only after it has been read."""

    size_bytes: int
    is_last: bool
    rejection: Reply | None


@dataclass(slots=True)
class _CommandSpec:
    """The definition of an SMTP command.

    Attributes:
        run: The handler.
        allowed_phases: The session phases in which the command is allowed.
        argument: Whether an argument is required or forbidden; ``None`` if optional.
        syntax_error: The reply for a missing or unexpected argument.
        may_be_pipelined: Whether clients may send it before seeing the reply to MAIL (RFC 2920 §3.1).
        helo_optional: Whether lenient mode allows it before EHLO.
    """

    run: Callable[[ServerSession, bytes], Event | Reply | None]
    allowed_phases: tuple[SessionPhase, ...]
    argument: bool | None = None
    syntax_error: Reply = codes.BAD_ARGUMENT
    may_be_pipelined: bool = False
    helo_optional: bool = False


_ALL_PHASES: Final[tuple[SessionPhase, ...]] = ("opened", "introduced", "transaction", "chunks")

#: The command sequence of RFC 5321 §4.1.4. BDAT is always dispatched, because its chunk must be read.
_COMMANDS: Final[dict[bytes, _CommandSpec]] = {
    b"EHLO": _CommandSpec(ServerSession._handle_ehlo, _ALL_PHASES, argument=True, syntax_error=codes.BAD_HELO),
    b"HELO": _CommandSpec(ServerSession._handle_helo, _ALL_PHASES, argument=True, syntax_error=codes.BAD_HELO),
    b"STARTTLS": _CommandSpec(ServerSession._handle_starttls, ("introduced", "transaction"), argument=False),
    b"AUTH": _CommandSpec(ServerSession._begin_auth, ("introduced",), argument=True),
    b"MAIL": _CommandSpec(ServerSession._handle_mail, ("introduced",), argument=True, helo_optional=True),
    b"RCPT": _CommandSpec(ServerSession._handle_rcpt, ("transaction",), argument=True, may_be_pipelined=True),
    b"DATA": _CommandSpec(ServerSession._handle_data, ("transaction",), argument=False, may_be_pipelined=True),
    b"BDAT": _CommandSpec(ServerSession._handle_bdat, _ALL_PHASES),
    b"RSET": _CommandSpec(ServerSession._handle_rset, _ALL_PHASES, argument=False),
    b"NOOP": _CommandSpec(ServerSession._handle_noop, _ALL_PHASES),
    b"QUIT": _CommandSpec(ServerSession._handle_quit, _ALL_PHASES),
    b"HELP": _CommandSpec(ServerSession._handle_help, _ALL_PHASES),
    b"VRFY": _CommandSpec(ServerSession._handle_vrfy, _ALL_PHASES, argument=True),
    b"EXPN": _CommandSpec(ServerSession._handle_expn, _ALL_PHASES),
}
_OUT_OF_SEQUENCE_REPLIES: Final[dict[SessionPhase, Reply]] = {
    "opened": codes.NEED_HELO,
    "introduced": codes.NEED_MAIL,
    "transaction": codes.IN_TRANSACTION,
    "chunks": codes.BDAT_IN_PROGRESS,
}
_HTTP_METHODS: Final = frozenset((b"GET", b"POST", b"HEAD", b"PUT", b"OPTIONS", b"CONNECT"))
