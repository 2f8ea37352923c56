"""Run an aiosmtpd handler as ``smtp-hook``, with aiosmtpd's types and calling conventions.

The handler's rejections are sent to the client, and its changes to the envelope (sender, recipients, content) are
applied. Bookkeeping that it omits, such as ``rcpt_tos.append``, is done for it. If it returns no reply, the mail is
deferred.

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

from mtaq.hooks.code import COMMAND_POINTS, HOOK_POINTS, HookCode, HookFailure, Point, Said
from mtaq.hooks.json_text import aside, size_of
from mtaq.hooks.threads import LoopThread, harmless_error
from mtaq.model.codec import content_names, put_shown_content, shown_content_of

METHODS: dict[Point, str] = {
    "sender": "handle_MAIL",
    "recipient": "handle_RCPT",
    "message": "handle_DATA",
    **{point: f"handle_{point.upper()}" for point in COMMAND_POINTS},
}
#: aiosmtpd's representation of the null sender.
NULL_PATH = "<>"

Answer = dict[str, Any]
"""A hook response with ``code``, ``status`` and ``text``."""

_LINE = re.compile(r"([2-5][0-9]{2})(?:[ -]|$)(?:([245]\.[0-9]{1,3}\.[0-9]{1,3})(?: |$))?(.*)", re.ASCII)


class Handler(HookCode):
    """An aiosmtpd handler, shared by all sessions of a worker."""

    def __init__(self, label: str, handler: Any) -> None:
        self.label = label
        self.handler = handler
        self.methods: dict[Point, Callable[..., Any]] = {
            point: getattr(handler, name) for point, name in METHODS.items() if hasattr(handler, name)
        }
        self.points = frozenset((*HOOK_POINTS, *self.methods))  # always needed to build the envelope
        self.needs_body = "message" in self.methods
        self.thread = LoopThread()

    def for_session(self) -> HandlerSession:
        """Return a backend with its own ``Session`` and ``Envelope``."""
        return HandlerSession(self)

    async def close(self) -> None:
        """Call the handler's own ``close``, if it has one."""
        close = getattr(self.handler, "close", None)
        if callable(close):
            await self.thread.run(_called(close))
        self.thread.stop()


class HandlerSession(HookCode):
    """Per-client state, passed to the handler as its ``server`` argument.

    Attributes:
        event_handler: The handler.
        hostname: The server's hostname.
        loop: The event loop that the handler runs in.
        session: aiosmtpd's ``Session``.
        envelope: aiosmtpd's ``Envelope``, replaced for each transaction.
    """

    def __init__(self, shared: Handler) -> None:
        self.label, self.points = shared.label, shared.points
        self.event_handler = shared.handler
        self.hostname = ""
        self.loop = shared.thread.loop
        self._shared = shared
        self.session = Session(self.loop)
        self._meet({"ip": "127.0.0.1", "port": 0, "secure": False})  # placeholder client for spool files
        self._begin()

    async def ask(self, point: Point, data: Mapping[str, Any]) -> Said:
        """Call the handler's method for *point*, or apply aiosmtpd's default behavior."""
        self.hostname = data["hostname"]
        if point == "message":
            return await self._message(data)
        client = data["client"]
        self._meet(client)
        if point == "sender":
            return Said("accept", await self._sender(data["envelope"] or NULL_PATH, data, client["helo"]))
        if point == "recipient":
            return Said("accept", await self._recipient(data["recipient"], data.get("parameters", ())))
        return Said("accept", await self._command(point, data["argument"]))

    def _meet(self, client: Mapping[str, Any]) -> None:
        """Copy the client's details into ``session``, starting a new one after STARTTLS (RFC 3207 §4.2)."""
        if client["secure"] is not bool(self.session.ssl):
            self.session = Session(self.loop)
            self.session.ssl = {"ssl_object": None}
        peer: Any = client["ip"], client["port"]
        self.session.peer = peer
        if client.get("user") is not None:
            self.session.authenticated, self.session.auth_data = True, client["user"]

    def _begin(self) -> None:
        """Begin a transaction."""
        self.envelope = Envelope()
        self._offered: list[str] = []  # accepted recipients, as sent by the client
        self._taken: list[str] = []  # accepted recipients, after the handler's changes

    async def _command(self, point: Point, argument: str) -> Answer | None:
        """Handle a command other than MAIL, RCPT or DATA. Positive replies are passed on only for VRFY."""
        session = self.session
        arguments: list[Any] = [] if point in ("quit", "rset") else [argument or None]
        if point == "vrfy":
            arguments = [parseaddr(argument)[1] or argument]
        if point in ("ehlo", "helo", "rset"):
            self._begin()
        if point in ("ehlo", "helo"):
            session.extended_smtp = point == "ehlo"
            if len(inspect.signature(self._shared.methods[point]).parameters) > 4:
                arguments.append([f"250-{self.hostname}", "250 HELP"])
        known = session.host_name
        answer = await self._ask(point, *arguments)
        if point in ("ehlo", "helo") and not _refuses(answer) and session.host_name == known:
            session.host_name = argument
        return answer if point == "vrfy" or _refuses(answer) else None

    async def _sender(self, path: str, data: Mapping[str, Any], helo: str) -> Answer | None:
        if self.envelope.mail_from is not None:
            self._begin()
        if not helo and not self._shared.methods.keys().isdisjoint(("ehlo", "helo")):
            return {"code": 503, "status": "5.5.1", "text": "send EHLO first"}  # EHLO may have been rejected
        parameters, envelope = data.get("parameters", ()), self.envelope
        self.session.host_name = self.session.host_name or helo
        self.session.extended_smtp = data["client"]["esmtp"]
        envelope.smtp_utf8 = "SMTPUTF8" in parameters
        answer = await self._ask("sender", path, list(parameters))
        if _refuses(answer):
            envelope.mail_from = None
            return answer
        if envelope.mail_from is None:
            envelope.mail_from = path
            envelope.mail_options.extend(parameters)
        return None

    async def _recipient(self, path: str, parameters: Sequence[str]) -> Answer | None:
        envelope = self.envelope
        envelope.rcpt_tos = list(self._taken)  # undo changes by rejected or timed-out calls
        answer = await self._ask("recipient", path, list(parameters))
        if _refuses(answer):
            return answer
        if envelope.rcpt_tos == self._taken:
            envelope.rcpt_tos.append(path)
            envelope.rcpt_options.extend(parameters)
        self._offered.append(path)
        self._taken = list(envelope.rcpt_tos)
        return None

    async def _message(self, data: Mapping[str, Any]) -> Said:
        """Call ``handle_DATA`` and convert its envelope modifications to message changes."""
        envelope, content = self.envelope, await aside(size_of(data), lambda: shown_content_of(data))
        path, recipients = data["envelope"] or NULL_PATH, data["recipients"]
        envelope.mail_from = envelope.mail_from or path
        envelope.rcpt_tos = list(recipients if self._taken == self._offered else self._taken)
        envelope.content = envelope.original_content = content
        try:
            answer = await self._ask("message")
        finally:
            self._begin()  # release the content
        if _refuses(answer):
            return Said("accept", answer)
        changes: dict[str, Any] = {}
        if not envelope.rcpt_tos:
            return Said("drop")
        if envelope.rcpt_tos != recipients:
            changes["recipients"] = envelope.rcpt_tos
        if envelope.mail_from != path:
            changes["envelope"] = "" if envelope.mail_from == NULL_PATH else envelope.mail_from
        changed: Any = envelope.content
        if changed is not content:
            names = content_names(data)
            shown = {name: data[name] for name in names if name in data}
            put_shown_content(shown, changed.encode() if isinstance(changed, str) else bytes(changed or b""))
            changes |= dict.fromkeys(names) | shown
        return Said("accept", {"changes": changes} if changes else None)

    async def _ask(self, point: Point, *arguments: Any) -> Answer | None:
        """Return the handler's reply, or ``None`` if it has no such method or defers to the server."""
        method = self._shared.methods.get(point)
        if method is None:
            return None
        try:
            status = await self._shared.thread.run(self._call(method, *arguments))
        except BaseException:
            self.envelope = copy.copy(self.envelope)  # an abandoned call may keep modifying the old envelope
            raise
        return None if status is MISSING else answer_in(status, METHODS[point])

    async def _call(self, method: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return await _called(method, self, self.session, self.envelope, *arguments)
        except Exception as error:
            explain = getattr(self.event_handler, "handle_exception", None)
            if explain is None:
                raise
            return await _called(explain, error)


async def _called(method: Callable[..., Any], *arguments: Any) -> Any:
    try:
        value = method(*arguments)
        return await value if inspect.isawaitable(value) else value
    except (SystemExit, KeyboardInterrupt) as error:  # either would end the thread
        raise harmless_error(error) from error


def _refuses(answer: Answer | None) -> bool:
    return answer is not None and answer["code"] >= 400


def answer_in(status: Any, method: str) -> Answer:
    """Parse the SMTP reply returned by *method*: a string, bytes or a list of lines.

    Raises:
        HookFailure: *status* is not an SMTP reply.
    """
    if isinstance(status, list | tuple):
        status = "\n".join(map(str, status))
    if isinstance(status, bytes):
        status = status.decode("utf-8", "replace")
    lines = [_LINE.fullmatch(line) for line in status.splitlines()] if isinstance(status, str) else []
    if not lines or None in lines:
        raise HookFailure(f"{method} returned no reply, such as '250 OK'")
    found = [line.groups() for line in lines if line is not None]
    code, enhanced, _ = found[-1]
    answer = {"code": 451 if code == "421" else int(code), "text": " ".join(text for _, _, text in found)}
    return answer | ({"status": enhanced} if enhanced else {})
