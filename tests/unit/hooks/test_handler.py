"""Compatibility with handlers written for aiosmtpd."""

from __future__ import annotations

import asyncio
import threading
import time
from typing import Any

import pytest
from aiosmtpd.handlers import Debugging, Message
from aiosmtpd.smtp import MISSING

from mtaq.hooks.code import HookFailure
from mtaq.hooks.handler import AiosmtpdHandler, AiosmtpdSession, parse_handler_reply
from mtaq.hooks.response import parse_response
from mtaq.model.decision import Decision, accept, defer, drop, reject

CLIENT = {"ip": "192.0.2.1", "port": 4711, "helo": "client.example", "esmtp": True, "secure": False}
CONTENT = "Subject: x\r\n\r\nhello\r\n"


class HandlerSession:
    """One SMTP session with a handler."""

    def __init__(self, handler: Any, **client: object) -> None:
        self.code: AiosmtpdSession = AiosmtpdHandler("python://x:Handler", handler).for_session()
        self.client = {**CLIENT, **client}

    async def call_hook(self, point: str, **values: Any) -> Decision:
        data = {"hostname": "relay.example", "client": self.client, **values}
        return parse_response(await self.code.call(point, data), point, data)

    async def mail(self, path: str = "a@example.org", *parameters: str) -> Decision:
        return await self.call_hook("sender", envelope=path, parameters=list(parameters))

    async def rcpt(self, path: str) -> Decision:
        return await self.call_hook("recipient", envelope="a@example.org", recipient=path)

    async def data(self, *recipients: str, envelope: str = "a@example.org") -> Decision:
        message = {"envelope": envelope, "recipients": list(recipients), "hostname": "relay.example", "mime": CONTENT}
        return parse_response(await self.code.call("message", message), "message", message)


class RecordingHandler:
    """A handler that records its calls and runs the methods that the test provides."""

    def __init__(self, **methods: Any) -> None:
        self.calls: list[tuple[str, Any, Any, Any]] = []
        for name, function in methods.items():
            setattr(self, f"handle_{name}", self.record_calls(name, function))

    def record_calls(self, name: str, function: Any) -> Any:
        async def method(server: Any, session: Any, envelope: Any, *arguments: Any) -> Any:
            self.calls.append((name, session, envelope, arguments))
            return function(session, envelope, *arguments) if callable(function) else function

        return method


async def test_handler_gets_aiosmtpd_compatible_session_and_envelope() -> None:
    handler = RecordingHandler(MAIL=MISSING, RCPT=MISSING, DATA="250 OK")
    smtp_session = HandlerSession(handler, user="ada", secure=True)
    await smtp_session.mail("a@example.org", "SIZE=10", "SMTPUTF8")
    await smtp_session.rcpt("b@example.net")
    assert await smtp_session.data("b@example.net") == accept()
    (_, session, envelope, arguments), *others = handler.calls
    assert arguments == ("a@example.org", ["SIZE=10", "SMTPUTF8"])
    assert all((one[1], one[2]) == (session, envelope) for one in others)
    assert (session.peer, session.host_name, session.extended_smtp) == (("192.0.2.1", 4711), "client.example", True)
    assert (session.authenticated, session.auth_data, bool(session.ssl)) == (True, "ada", True)
    assert (envelope.mail_from, envelope.mail_options) == ("a@example.org", ["SIZE=10", "SMTPUTF8"])
    assert (envelope.rcpt_tos, envelope.smtp_utf8) == (["b@example.net"], True)
    assert envelope.content == envelope.original_content == CONTENT.encode()


def appending(session: Any, envelope: Any, address: str, options: list[str]) -> str:
    envelope.rcpt_tos.append(address)
    return "250 OK"


def emptying(session: Any, envelope: Any) -> bytes:
    while envelope.rcpt_tos:
        envelope.rcpt_tos.pop()
    return b"250 stored"


def changing(session: Any, envelope: Any) -> str:
    envelope.content = b"X-New: 1\r\n" + envelope.content
    envelope.mail_from = "<>"
    return "250-OK\r\n250 2.0.0 done"


@pytest.mark.parametrize(
    ("methods", "changes"),
    [
        ({"RCPT": appending}, None),
        ({"RCPT": "250 OK"}, None),  # aiosmtpd would have no recipients here; mtaq delivers to every accepted one
        ({"RCPT": lambda s, e, a, o: appending(s, e, "z@example.com", o)}, {"recipients": ["z@example.com"]}),
        ({"DATA": changing}, {"envelope": "", "mime": "X-New: 1\r\n" + CONTENT}),
    ],
)
async def test_handler_changes_to_envelope_are_applied(methods: dict[str, Any], changes: dict[str, Any] | None) -> None:
    smtp_session = HandlerSession(RecordingHandler(**methods))
    await smtp_session.mail()
    assert await smtp_session.rcpt("b@example.net") == accept()
    decision = await smtp_session.data("b@example.net")
    assert decision.action == "accept"
    message = decision.message
    assert (message and {name: message[name] for name in changes or ()}) == changes


async def test_message_is_dropped_if_handler_removes_all_recipients() -> None:
    smtp_session = HandlerSession(RecordingHandler(DATA=emptying))
    await smtp_session.mail()
    await smtp_session.rcpt("b@example.net")
    assert await smtp_session.data("b@example.net") == drop()


async def test_rejected_recipients_and_earlier_transactions_do_not_leak_into_envelope() -> None:
    def selective_rcpt(session: Any, envelope: Any, address: str, options: list[str]) -> str:
        envelope.rcpt_tos.append(f"new-{address}")
        return "550 5.1.1 no" if address.startswith("x") else "250 OK"

    smtp_session = HandlerSession(RecordingHandler(RCPT=selective_rcpt))
    await smtp_session.mail()
    await smtp_session.rcpt("old@example.net")
    await smtp_session.mail()
    assert await smtp_session.rcpt("x@example.net") == reject("no", status="5.1.1")
    await smtp_session.rcpt("b@example.net")
    decision = await smtp_session.data("b@example.net")
    assert decision.message is not None
    assert decision.message["recipients"] == ["new-b@example.net"]


@pytest.mark.parametrize(
    ("status", "decision"),
    [
        ("250 OK", accept()),
        ("550 5.1.1 no such user", reject("no such user", status="5.1.1")),
        ("550 not relaying", reject("not relaying")),
        ("450-one\r\n450 two", defer("one two", code=450)),
        (b"452 full", defer("full", code=452)),
        ("421 busy", defer("busy")),
        ("500", reject(code=500)),
    ],
)
async def test_handler_reply_sets_code_status_and_text(status: Any, decision: Decision) -> None:
    assert await HandlerSession(RecordingHandler(MAIL=status)).mail() == decision


@pytest.mark.parametrize("status", [None, "", "OK", 250, "250 OK\r\nfine", "199 x", ["550 x", None]])
def test_invalid_handler_reply_is_a_hook_failure(status: Any) -> None:
    with pytest.raises(HookFailure, match="handle_MAIL"):
        parse_handler_reply(status, "handle_MAIL")


async def test_handle_exception_provides_reply_or_exception_propagates() -> None:
    def fails(*_: Any) -> str:
        raise ValueError("broken")

    with pytest.raises(ValueError, match="broken"):
        await HandlerSession(RecordingHandler(MAIL=fails)).mail()
    explaining = RecordingHandler(MAIL=fails)
    explaining.handle_exception = lambda error: f"542 5.3.0 {error}"
    assert await HandlerSession(explaining).mail() == reject("broken", code=542, status="5.3.0")


async def test_mail_is_rejected_after_handler_rejects_greeting() -> None:
    async def ehlo(server: Any, session: Any, envelope: Any, name: str, replies: list[str]) -> list[str]:
        return ["550 no"] if name == "x" else replies

    handler = RecordingHandler(HELO="250 hello")
    handler.handle_EHLO = ehlo
    smtp_session = HandlerSession(handler, helo="")
    assert await smtp_session.call_hook("ehlo", argument="x") == reject("no")
    assert (await smtp_session.mail()).code == 503
    assert await smtp_session.call_hook("helo", argument="y") == accept()
    assert handler.calls[-1][1].host_name == "y"
    smtp_session.client["helo"] = "y"
    assert await smtp_session.mail() == accept()


async def test_rset_quit_and_vrfy_reach_handler() -> None:
    handler = RecordingHandler(RSET="250 OK", QUIT="221 Bye", VRFY=lambda s, e, a: f"250 2.1.5 <{a}>")
    smtp_session = HandlerSession(handler)
    assert (
        await smtp_session.call_hook("rset", argument="")
        == await smtp_session.call_hook("quit", argument="")
        == accept()
    )
    verified = await smtp_session.call_hook("vrfy", argument="ada@example.com")
    assert (verified.code, verified.status, verified.text) == (250, "2.1.5", "<ada@example.com>")
    assert [call[0] for call in handler.calls] == ["RSET", "QUIT", "VRFY"]


async def test_blocking_handler_runs_in_thread_and_late_changes_are_ignored() -> None:
    go_on = threading.Event()

    def late(session: Any, envelope: Any, address: str, options: list[str]) -> str:
        if address.startswith("slow"):
            go_on.wait()
        envelope.rcpt_tos.append(address.upper())
        return "250 OK"

    smtp_session = HandlerSession(RecordingHandler(RCPT=late))
    await smtp_session.mail()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await smtp_session.rcpt("slow@example.net")
    go_on.set()
    assert await smtp_session.rcpt("b@example.net") == accept()
    decision = await smtp_session.data("b@example.net")
    assert decision.message is not None
    assert decision.message["recipients"] == ["B@example.net"]


async def test_aiosmtpd_debugging_and_message_handlers_work(capsys: pytest.CaptureFixture[str]) -> None:
    class RecordingMessageHandler(Message):
        def handle_message(self, message: Any) -> None:
            time.sleep(0)
            kept.append((message["X-Peer"], message["X-MailFrom"], message["X-RcptTo"]))

    kept: list[Any] = []
    smtp_session = HandlerSession(RecordingMessageHandler())
    await smtp_session.mail()
    await smtp_session.rcpt("b@example.net")
    assert await smtp_session.data("b@example.net") == accept()
    assert kept == [("('192.0.2.1', 4711)", "a@example.org", "b@example.net")]
    assert await HandlerSession(Debugging()).data("b@example.net", envelope="") == accept()
    assert "Subject: x" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("command", "argument", "expected"),
    [
        ("NOOP", "", (None,)),
        ("NOOP", "ping", ("ping",)),
        ("VRFY", "<ada@example.org>", ("ada@example.org",)),
        ("VRFY", "ada", ("ada",)),
        ("RSET", "", ()),
    ],
)
async def test_command_arguments_match_aiosmtpd(command: str, argument: str, expected: tuple[Any, ...]) -> None:
    handler = RecordingHandler(**{command: "250 OK"})
    await HandlerSession(handler).call_hook(command.lower(), argument=argument)
    assert handler.calls[0][3] == expected
