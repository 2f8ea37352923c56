"""Run an aiosmtpd handler as ``smtp-hook``, with aiosmtpd's types and calling conventions.

The handler's rejections are sent to the client, and its changes to the envelope (sender, recipients, content) are
applied. If the handler does not update the envelope itself (with ``rcpt_tos.append``, for example), mtaq does so. If it
returns no reply, the mail is deferred.

As in aiosmtpd, the handler runs on an event loop in its own thread, so it may block.
"""

from __future__ import annotations

import copy
import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from email.utils import parseaddr
from typing import Any

from aiosmtpd.smtp import MISSING, Envelope, Session

from mtaq.hooks.code import COMMAND_POINTS, HOOK_POINTS, HookBackend, HookFailure, HookPoint, HookResponse
from mtaq.hooks.json_text import estimate_content_size, offload_if_large
from mtaq.hooks.threads import LoopThread, to_safe_exception
from mtaq.model.codec import content_property_names, get_inline_content, set_inline_content

METHODS: dict[HookPoint, str] = {
    "sender": "handle_MAIL",
    "recipient": "handle_RCPT",
    "message": "handle_DATA",
    **{point: f"handle_{point.upper()}" for point in COMMAND_POINTS},
}
#: aiosmtpd's representation of the null sender.
NULL_SENDER = "<>"

HandlerReply = dict[str, Any]
"""A hook response with ``code``, ``status`` and ``text``."""

_REPLY_LINE_PATTERN = re.compile(r"([2-5][0-9]{2})(?:[ -]|$)(?:([245]\.[0-9]{1,3}\.[0-9]{1,3})(?: |$))?(.*)", re.ASCII)


class AiosmtpdHandler(HookBackend):
    """An aiosmtpd handler, shared by all sessions of a worker."""

    def __init__(self, label: str, handler: Any) -> None:
        self.label = label
        self.handler = handler
        self.methods: dict[HookPoint, Callable[..., Any]] = {
            point: getattr(handler, name) for point, name in METHODS.items() if hasattr(handler, name)
        }
        self.points = frozenset((*HOOK_POINTS, *self.methods))  # always needed to build the envelope
        self.needs_body = "message" in self.methods
        self.thread = LoopThread()

    def for_session(self) -> AiosmtpdSession:
        """Return a backend with its own ``Session`` and ``Envelope``."""
        return AiosmtpdSession(self)

    async def close(self) -> None:
        """Call the handler's own ``close``, if it has one."""
        close = getattr(self.handler, "close", None)
        if callable(close):
            await self.thread.run(_invoke(close))
        self.thread.stop()


class AiosmtpdSession(HookBackend):
    """Per-client state, passed to the handler as its ``server`` argument.

    Attributes:
        event_handler: The handler.
        hostname: The server's hostname.
        loop: The event loop that the handler runs in.
        session: aiosmtpd's ``Session``.
        envelope: aiosmtpd's ``Envelope``, replaced for each transaction.
    """

    def __init__(self, shared_handler: AiosmtpdHandler) -> None:
        self.label, self.points = shared_handler.label, shared_handler.points
        self.event_handler = shared_handler.handler
        self.hostname = ""
        self.loop = shared_handler.thread.loop
        self._shared_handler = shared_handler
        self.session = Session(self.loop)
        self._update_client({"ip": "127.0.0.1", "port": 0, "secure": False})  # placeholder client for spool files
        self._begin_transaction()

    async def call(self, point: HookPoint, data: Mapping[str, Any]) -> HookResponse:
        """Call the handler's method for *point*, or apply aiosmtpd's default behavior."""
        self.hostname = data["hostname"]
        if point == "message":
            return await self._handle_message(data)
        client = data["client"]
        self._update_client(client)
        if point == "sender":
            return HookResponse(
                "accept", await self._handle_sender(data["envelope"] or NULL_SENDER, data, client["helo"])
            )
        if point == "recipient":
            return HookResponse("accept", await self._handle_recipient(data["recipient"], data.get("parameters", ())))
        return HookResponse("accept", await self._handle_command(point, data["argument"]))

    def _update_client(self, client: Mapping[str, Any]) -> None:
        """Copy the client's details into ``session``. After STARTTLS, a new ``Session`` is used (RFC 3207 §4.2)."""
        if client["secure"] is not bool(self.session.ssl):
            self.session = Session(self.loop)
            self.session.ssl = {"ssl_object": None}
        peer: Any = client["ip"], client["port"]
        self.session.peer = peer
        if client.get("user") is not None:
            self.session.authenticated, self.session.auth_data = True, client["user"]

    def _begin_transaction(self) -> None:
        """Reset the envelope and the recipient lists for a new mail transaction."""
        self.envelope = Envelope()
        self._original_recipients: list[str] = []  # accepted recipients, as sent by the client
        self._accepted_recipients: list[str] = []  # accepted recipients, after the handler's changes

    async def _handle_command(self, point: HookPoint, argument: str) -> HandlerReply | None:
        """Handle a command other than MAIL, RCPT or DATA. Positive replies are passed on only for VRFY."""
        session = self.session
        arguments: list[Any] = [] if point in ("quit", "rset") else [argument or None]
        if point == "vrfy":
            arguments = [parseaddr(argument)[1] or argument]
        if point in ("ehlo", "helo", "rset"):
            self._begin_transaction()
        if point in ("ehlo", "helo"):
            session.extended_smtp = point == "ehlo"
            if len(inspect.signature(self._shared_handler.methods[point]).parameters) > 4:
                arguments.append([f"250-{self.hostname}", "250 HELP"])
        previous_host_name = session.host_name
        reply = await self._call_handler(point, *arguments)
        if point in ("ehlo", "helo") and not _is_rejection(reply) and session.host_name == previous_host_name:
            session.host_name = argument
        return reply if point == "vrfy" or _is_rejection(reply) else None

    async def _handle_sender(self, address: str, data: Mapping[str, Any], helo: str) -> HandlerReply | None:
        if self.envelope.mail_from is not None:
            self._begin_transaction()
        if not helo and not self._shared_handler.methods.keys().isdisjoint(("ehlo", "helo")):
            return {"code": 503, "status": "5.5.1", "text": "send EHLO first"}  # EHLO may have been rejected
        parameters, envelope = data.get("parameters", ()), self.envelope
        self.session.host_name = self.session.host_name or helo
        self.session.extended_smtp = data["client"]["esmtp"]
        envelope.smtp_utf8 = "SMTPUTF8" in parameters
        reply = await self._call_handler("sender", address, list(parameters))
        if _is_rejection(reply):
            envelope.mail_from = None
            return reply
        if envelope.mail_from is None:
            envelope.mail_from = address
            envelope.mail_options.extend(parameters)
        return None

    async def _handle_recipient(self, address: str, parameters: Sequence[str]) -> HandlerReply | None:
        envelope = self.envelope
        envelope.rcpt_tos = list(self._accepted_recipients)  # undo changes by rejected or timed-out calls
        reply = await self._call_handler("recipient", address, list(parameters))
        if _is_rejection(reply):
            return reply
        if envelope.rcpt_tos == self._accepted_recipients:
            envelope.rcpt_tos.append(address)
            envelope.rcpt_options.extend(parameters)
        self._original_recipients.append(address)
        self._accepted_recipients = list(envelope.rcpt_tos)
        return None

    async def _handle_message(self, data: Mapping[str, Any]) -> HookResponse:
        """Call ``handle_DATA`` and convert its envelope modifications to message changes."""
        envelope, content = (
            self.envelope,
            await offload_if_large(estimate_content_size(data), lambda: get_inline_content(data)),
        )
        address, recipients = data["envelope"] or NULL_SENDER, data["recipients"]
        envelope.mail_from = envelope.mail_from or address
        envelope.rcpt_tos = list(
            recipients if self._accepted_recipients == self._original_recipients else self._accepted_recipients
        )
        envelope.content = envelope.original_content = content
        try:
            reply = await self._call_handler("message")
        finally:
            self._begin_transaction()  # release the content
        if _is_rejection(reply):
            return HookResponse("accept", reply)
        changes: dict[str, Any] = {}
        if not envelope.rcpt_tos:
            return HookResponse("drop")
        if envelope.rcpt_tos != recipients:
            changes["recipients"] = envelope.rcpt_tos
        if envelope.mail_from != address:
            changes["envelope"] = "" if envelope.mail_from == NULL_SENDER else envelope.mail_from
        new_content: Any = envelope.content
        if new_content is not content:
            names = content_property_names(data)
            content_properties = {name: data[name] for name in names if name in data}
            set_inline_content(
                content_properties, new_content.encode() if isinstance(new_content, str) else bytes(new_content or b"")
            )
            changes |= dict.fromkeys(names) | content_properties
        return HookResponse("accept", {"changes": changes} if changes else None)

    async def _call_handler(self, point: HookPoint, *arguments: Any) -> HandlerReply | None:
        """Return the handler's reply, or ``None`` if it has no such method or defers to the server."""
        method = self._shared_handler.methods.get(point)
        if method is None:
            return None
        try:
            status = await self._shared_handler.thread.run(self._call_method(method, *arguments))
        except BaseException:
            self.envelope = copy.copy(self.envelope)  # an abandoned call may keep modifying the old envelope
            raise
        return None if status is MISSING else parse_handler_reply(status, METHODS[point])

    async def _call_method(self, method: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return await _invoke(method, self, self.session, self.envelope, *arguments)
        except Exception as error:
            handle_exception = getattr(self.event_handler, "handle_exception", None)
            if handle_exception is None:
                raise
            return await _invoke(handle_exception, error)


async def _invoke(method: Callable[..., Any], *arguments: Any) -> Any:
    try:
        value = method(*arguments)
        return await value if inspect.isawaitable(value) else value
    except (SystemExit, KeyboardInterrupt) as error:  # either would end the thread
        raise to_safe_exception(error) from error


def _is_rejection(reply: HandlerReply | None) -> bool:
    return reply is not None and reply["code"] >= 400


def parse_handler_reply(status: Any, method: str) -> HandlerReply:
    """Parse the SMTP reply returned by *method*: a string, bytes or a list of lines.

    Raises:
        HookFailure: *status* is not an SMTP reply.
    """
    if isinstance(status, list | tuple):
        status = "\n".join(map(str, status))
    if isinstance(status, bytes):
        status = status.decode("utf-8", "replace")
    lines = [_REPLY_LINE_PATTERN.fullmatch(line) for line in status.splitlines()] if isinstance(status, str) else []
    if not lines or None in lines:
        raise HookFailure(f"{method} did not return an SMTP reply; expected a string such as '250 OK'")
    parsed_lines = [line.groups() for line in lines if line is not None]
    code, enhanced_code, _ = parsed_lines[-1]
    reply = {"code": 451 if code == "421" else int(code), "text": " ".join(text for _, _, text in parsed_lines)}
    return reply | ({"status": enhanced_code} if enhanced_code else {})
