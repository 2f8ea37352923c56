"""A sink connection with fault injection, which inspects each command before ``ServerSession`` receives it.

Each connection is a coroutine, which is slower than the callbacks in ``mtaq.cli.sink.connection`` but can wait at any
point. The session replies to EHLO, DATA and some other commands itself, so a command that should fail is withheld from
it. ``faults`` selects the faults, and ``wire`` does the I/O.
"""

from __future__ import annotations

import asyncio
import hmac
import re
import sys
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from mtaq.cli.sink.extensions import (
    PIPELINING_NOT_OFFERED,
    check_disabled_extensions,
    filter_ehlo_reply,
    parse_auth_parameter,
)
from mtaq.cli.sink.faults import Fault, FaultContext
from mtaq.cli.sink.host import SinkHost, build_session_info, to_socket_address
from mtaq.cli.sink.record import SinkSessionInfo
from mtaq.cli.sink.wire import READ_BYTES, SessionEnded, SinkWire
from mtaq.model.address import format_address
from mtaq.model.reply import Reply
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.server_events import Event, Mail, MessageComplete, PasswordLogin, Rcpt, StartTls
from mtaq.protocols.smtp.server_session import ServerSession

Responder = Callable[[Reply | None], Awaitable[None]]

UNSOLICITED_REPLIES = b"250 2.0.0 nobody asked for this\r\n250 2.0.0 nor for this\r\n"

_VERBS = (b"EHLO", b"BDAT", b"STARTTLS", b"AUTH", b"MAIL", b"RCPT", b"DATA", b"RSET", b"NOOP", b"QUIT")
_STAGES = {verb: verb.decode("ascii").lower() for verb in _VERBS} | {b"HELO": "ehlo"}
#: Commands that the session replies to itself. A scripted reply with the code given here still passes the command on.
_SUCCESS_CODES = {"ehlo": 250, "auth": 0, "data": 354, "rset": 250, "noop": 250, "quit": 221}
_match_bdat = re.compile(rb"(?i:BDAT) +([0-9]{1,20})").match


def measure_content_size(buffer: bytes | bytearray, *, at_start: bool) -> int:
    """Return how many bytes at the start of the buffer are known to be message data or its terminator.

    Args:
        at_start: Whether *buffer* starts at the first byte of the content.
    """
    if at_start and buffer.startswith(b".\r\n"):
        return 3
    end = buffer.find(b"\r\n.\r\n")
    return end + 5 if end >= 0 else max(0, len(buffer) - 4)


class ScriptedConnection:
    """Drives a ``ServerSession`` for one connection and injects faults."""

    def __init__(self, sink: SinkHost, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._sink = sink
        self._wire = SinkWire(reader, writer)
        self._session = ServerSession(sink.options)
        socket_names = writer.get_extra_info("sockname"), writer.get_extra_info("peername")
        self._info = build_session_info(sink.record.next_connection_id(), *socket_names)
        self._context = FaultContext(to_socket_address(socket_names[0]), self._info.remote_ip)
        self._in_auth = False
        self._chunk_remaining: int | None = None  # bytes left in the BDAT chunk; None for DATA
        self._content_fault: Fault | None = None
        self._content_bytes = 0
        self._idle_fault: Fault | None = None
        self._is_stored = False
        self._submitter: str | None = None
        self._task = asyncio.current_task()

    def shut_down(self) -> None:
        """Send a 421 shutdown reply and close the connection."""
        self._session.reject(codes.SHUTTING_DOWN)
        self._wire.writer.write(self._session.data_to_send())
        self._wire.writer.close()
        if self._task is not None:
            self._task.cancel()

    async def run(self) -> None:
        """Run the session until it ends."""
        session_end = SessionEnded("client")
        self._sink.connections.add(self.shut_down)
        try:
            await self._open_session()
            while self._session.state != "finished":
                await self._process_next_input()
            await self._wire.flush()
            session_end = SessionEnded("quit" if self._session.final_reply is codes.GOODBYE else "refused")
        except SessionEnded as error:
            session_end = error
        except OSError:
            pass
        finally:
            self._sink.connections.discard(self.shut_down)
            self._sink.limits.on_disconnect(self._info.remote_ip)
            self._log_event("closed", how=session_end.reason, messages=self._context.message)
        await self._wire.close(abort=session_end.abort)

    async def _open_session(self) -> None:
        rejection = self._sink.limits.on_connect(self._info.remote_ip)
        self._context.connection = self._sink.limits.accepted
        self._log_event("opened")
        if self._sink.implicit_tls:
            await self._handshake()
        if rejection is not None:
            await self._greet(rejection)
        else:
            await self._run_stage("connect", self._greet)
        self._queue_replies("connect")

    async def _greet(self, reply: Reply | None) -> None:
        if reply is not None and not reply.is_positive:
            self._session.reject(reply)
            return
        self._session.greet()
        if reply is not None:
            self._replace_reply("connect", reply)

    async def _process_next_input(self) -> None:
        if self._session.state == "content":
            await self._feed(await self._read_content())
            self._queue_replies("message")
            if self._session.transaction is None:
                self._idle_fault = self._next_fault("idle")
        else:
            await self._handle_line(await self._read_line())

    # Input

    async def _read_line(self) -> bytes:
        """Return the next line. An overlong line is returned in pieces, and the session enforces its length limit."""
        while not (end := self._wire.buffer.find(b"\n") + 1) and len(self._wire.buffer) < READ_BYTES:
            await self._fill_buffer()
        return self._wire.consume(end or len(self._wire.buffer))

    async def _read_content(self) -> bytes:
        """Return the next bytes of message data, without reading past its end."""
        while not (size := self._get_content_size()):
            await self._fill_buffer()
        if self._chunk_remaining is not None:
            self._chunk_remaining -= size
        self._content_bytes += size
        fault = self._content_fault
        if fault is not None and self._content_bytes >= fault.after_bytes:
            self._content_fault = Fault(bytes_per_s=fault.bytes_per_s, after_bytes=sys.maxsize)
            await self._apply_fault("content", fault, self._send_unsolicited)
        return self._wire.consume(size)

    def _get_content_size(self) -> int:
        if self._chunk_remaining is not None:
            return min(self._chunk_remaining, len(self._wire.buffer))
        return measure_content_size(self._wire.buffer, at_start=not self._content_bytes)

    async def _fill_buffer(self) -> None:
        """Flush pending replies and wait for more input. A fault may limit the read rate of message data."""
        await self._wire.flush()
        read_bytes_per_s = (
            self._content_fault.bytes_per_s
            if self._content_fault is not None and self._session.state == "content"
            else 0
        )
        try:
            async with asyncio.timeout(self._session.options.timeout_s):
                data = await (self._wire.read_slowly(read_bytes_per_s) if read_bytes_per_s else self._read())
        except TimeoutError:
            self._session.reject(codes.TIMEOUT)
            self._queue_replies("")
            await self._wire.flush()
            raise SessionEnded("timeout") from None
        if not data:
            raise SessionEnded("client")
        self._wire.buffer += data

    async def _read(self) -> bytes:
        fault, self._idle_fault = self._idle_fault, None
        if fault is not None:
            try:
                async with asyncio.timeout(fault.delay_s):
                    return await self._wire.read()
            except TimeoutError:
                await self._apply_fault("idle", replace(fault, delay_s=0.0), self._send_unsolicited)
                await self._wire.flush()
        return await self._wire.read()

    # Commands

    async def _handle_line(self, line: bytes) -> None:
        verb = line.partition(b" ")[0].strip().upper()
        stage = "auth" if self._in_auth else _STAGES.get(verb, "")
        rejection = None if self._in_auth else self._check_extensions(line)
        if rejection is not None:
            self._wire.write(self._log_rejection(stage, rejection.wire))
            return
        if stage == "mail":
            self._submitter = parse_auth_parameter(line)
        if stage in _SUCCESS_CODES and not self._in_auth and self._is_in_sequence(stage):
            await self._run_stage(stage, partial(self._run_command, stage, line))
        else:
            await self._feed(line)
        self._queue_replies(stage)
        if self._session.state == "content":
            self._begin_content(line)

    def _check_extensions(self, line: bytes) -> Reply | None:
        disabled_extensions = self._sink.profile.without
        if "PIPELINING" in disabled_extensions and self._wire.buffer and _match_bdat(line) is None:
            self._wire.buffer.clear()
            return PIPELINING_NOT_OFFERED
        return check_disabled_extensions(line, disabled_extensions)

    def _is_in_sequence(self, stage: str) -> bool:
        transaction = self._session.transaction
        return stage != "data" or (transaction is not None and bool(transaction.forward_paths))

    async def _run_command(self, stage: str, line: bytes, reply: Reply | None) -> None:
        if reply is None or reply.code == _SUCCESS_CODES[stage]:
            await self._feed(line)
            if reply is not None:
                self._replace_reply(stage, reply)
        elif reply.code == 421:
            self._session.reject(reply)
        else:
            self._wire.write(self._log_rejection(stage, reply.wire))

    def _begin_content(self, line: bytes) -> None:
        bdat_match = _match_bdat(line)
        self._chunk_remaining = int(bdat_match[1]) if bdat_match is not None else None
        if not self._content_bytes:
            self._content_fault = self._next_fault("content")

    async def _send_unsolicited(self, reply: Reply | None) -> None:
        """Send an unsolicited reply, either during the message data or between transactions."""
        if reply is None:
            return
        in_content = self._session.state == "content"
        self._wire.write(self._log_rejection("content" if in_content else "idle", reply.wire))
        if in_content or reply.code == 421:
            await self._wire.flush()
            if not in_content:
                raise SessionEnded("refused")
            await self._wire.stall()

    # The session

    async def _feed(self, data: bytes) -> None:
        session = self._session
        session.receive_data(data)
        while (event := session.next_event()) is not None:
            await self._handle_event(event)

    async def _handle_event(self, event: Event) -> None:
        if isinstance(event, Mail):
            await self._on_mail(event)
        elif isinstance(event, Rcpt):
            self._context.recipients.append(str(event.forward_path))
            await self._run_stage("rcpt", partial(self._respond, codes.RECIPIENT_OK))
            transaction = self._session.transaction
            if transaction is None or len(self._context.recipients) > len(transaction.forward_paths):
                self._context.recipients.pop()
        elif isinstance(event, MessageComplete):
            await self._on_message(event)
        elif isinstance(event, StartTls):
            await self._run_stage("starttls", self._start_tls)
        else:
            self._session.answer(self._authenticate(event))

    async def _on_mail(self, event: Mail) -> None:
        context = self._context
        context.message += 1
        context.sender, context.recipients = format_address(event.reverse_path), []
        self._content_bytes = 0
        now = asyncio.get_running_loop().time()
        rejection = self._sink.limits.on_transaction(self._info.remote_ip, context.message, now)
        if rejection is not None:
            self._session.answer(rejection)
        else:
            await self._run_stage("mail", partial(self._respond, codes.SENDER_OK))

    async def _respond(self, default: Reply, reply: Reply | None) -> None:
        self._session.answer(reply or default)

    async def _on_message(self, event: MessageComplete) -> None:
        fault = self._next_fault("message")
        self._is_stored = (
            fault is not None and fault.keep and self._sink.accept_message(self._session_info, event).is_positive
        )
        await self._apply_fault("message", fault, partial(self._respond_to_message, event))

    async def _respond_to_message(self, event: MessageComplete, reply: Reply | None) -> None:
        if reply is None or reply.is_positive:
            store_reply = codes.ACCEPTED if self._is_stored else self._sink.accept_message(self._session_info, event)
            reply = reply if reply is not None and store_reply.is_positive else store_reply
        self._session.answer(reply)

    def _authenticate(self, event: Event) -> Reply:
        assert isinstance(event, PasswordLogin), "no other mechanism is offered"
        expected_password = (self._sink.profile.logins or {}).get(event.user, "")
        password_matches = hmac.compare_digest(expected_password.encode(), event.password.encode())
        return codes.AUTH_SUCCEEDED if expected_password and password_matches else codes.LOGIN_FAILED

    # Faults

    def _next_fault(self, stage: str) -> Fault | None:
        context, session = self._context, self._session
        context.helo, context.secure = session.helo, session.secure
        return self._sink.faults.next_fault(stage, context)

    async def _run_stage(self, stage: str, respond: Responder) -> None:
        """Apply any fault for *stage*. *respond* receives the scripted reply, or ``None`` to reply normally."""
        await self._apply_fault(stage, self._next_fault(stage), respond)

    async def _apply_fault(self, stage: str, fault: Fault | None, respond: Responder) -> None:
        if fault is None:
            await respond(None)
            return
        if fault.act:
            self._log_event("fault", stage=stage, fault=fault.act)
        if fault.delay_s or fault.act or fault.pace_s:
            await self._wire.flush()
        if fault.delay_s:
            await asyncio.sleep(fault.delay_s)
        if fault.act:
            await self._wire.perform(fault.act, stage)
        await respond(self._expand_placeholders(fault.reply))
        self._queue_replies(stage)
        if fault.unasked:
            self._wire.write(UNSOLICITED_REPLIES)
        if fault.pace_s:
            await self._wire.flush(pause_s=fault.pace_s)
        if fault.close:
            await self._wire.flush()
            raise SessionEnded("close")

    def _expand_placeholders(self, reply: Reply | None) -> Reply | None:
        if reply is None or "{" not in reply.text:
            return reply
        last_recipient = self._context.recipients[-1] if self._context.recipients else ""
        lines = (line.replace("{ip}", self._context.client_ip).replace("{to}", last_recipient) for line in reply.lines)
        return Reply(reply.code, reply.status, tuple(lines))  # ``replace`` would copy the cached encoding

    # TLS

    async def _start_tls(self, reply: Reply | None) -> None:
        self._session.answer(reply or codes.START_TLS)
        if reply is not None and reply.code != 220:
            return
        self._queue_replies("starttls")
        # No more plaintext may be read, not even into the buffer (RFC 3207 §4.2).
        self._wire.pause_reading()
        await self._wire.flush()
        self._session.reset_for_tls()
        await self._handshake()

    async def _handshake(self) -> None:
        await self._run_stage("handshake", self._send_plaintext)
        context = self._sink.context
        assert context is not None, "TLS is offered only if there is a context"
        try:
            await self._wire.start_tls(context)
        except OSError as error:
            self._log_event("fault", stage="handshake", fault=str(error))
            raise SessionEnded("handshake", abort=True) from error
        self._session.secure = True

    async def _send_plaintext(self, reply: Reply | None) -> None:
        if reply is not None:
            self._wire.write(reply.wire)
            await self._wire.flush()
            await self._wire.stall()

    # Output

    def _queue_replies(self, stage: str) -> None:
        """Move the session's pending replies to the output buffer."""
        replies = self._session.data_to_send()
        if stage == "ehlo" and replies.startswith(b"250"):
            replies = filter_ehlo_reply(replies, self._sink.profile.without)
        if replies:
            self._in_auth = replies.startswith(b"334")
            self._wire.write(self._log_rejection(stage, replies))

    def _replace_reply(self, stage: str, reply: Reply) -> None:
        self._session.data_to_send()
        self._wire.write(self._log_rejection(stage, reply.wire))

    def _log_rejection(self, stage: str, replies: bytes) -> bytes:
        if self._sink.record.log_all and replies[:1] in (b"4", b"5"):
            text = replies.decode("utf-8", "replace").rstrip("\r\n")
            paths = {"reverse-path": self._context.sender, "forward-paths": self._context.recipients}
            self._log_event("refused", stage=stage, reply=text, **(paths if self._context.message else {}))
        return replies

    # Logging

    def _log_event(self, event: str, **fields: object) -> None:
        if self._sink.record.log_all:
            self._sink.record.log_event(event, self._session_info(), **fields)

    def _session_info(self) -> SinkSessionInfo:
        session = self._session
        return replace(
            self._info,
            helo=session.helo,
            tls=self._wire.tls,
            user=session.user,
            message=self._context.message,
            submitter=self._submitter,
        )
