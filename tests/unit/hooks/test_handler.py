"""Handlers written for aiosmtpd: what they are called with, and what becomes of what they say and do."""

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


class Talk:
    """One client of a handler."""

    def __init__(self, handler: Any, **client: object) -> None:
        self.code: AiosmtpdSession = AiosmtpdHandler("python://x:Handler", handler).for_session()
        self.client = {**CLIENT, **client}

    async def say(self, point: str, **values: Any) -> Decision:
        data = {"hostname": "relay.example", "client": self.client, **values}
        return parse_response(await self.code.call(point, data), point, data)

    async def mail(self, path: str = "a@example.org", *parameters: str) -> Decision:
        return await self.say("sender", envelope=path, parameters=list(parameters))

    async def rcpt(self, path: str) -> Decision:
        return await self.say("recipient", envelope="a@example.org", recipient=path)

    async def data(self, *recipients: str, envelope: str = "a@example.org") -> Decision:
        message = {"envelope": envelope, "recipients": list(recipients), "hostname": "relay.example", "mime": CONTENT}
        return parse_response(await self.code.call("message", message), "message", message)


class Noting:
    """A handler that notes its calls and does what the test says."""

    def __init__(self, **methods: Any) -> None:
        self.calls: list[tuple[str, Any, Any, Any]] = []
        for name, function in methods.items():
            setattr(self, f"handle_{name}", self.noting(name, function))

    def noting(self, name: str, function: Any) -> Any:
        async def method(server: Any, session: Any, envelope: Any, *arguments: Any) -> Any:
            self.calls.append((name, session, envelope, arguments))
            return function(session, envelope, *arguments) if callable(function) else function

        return method


async def test_a_handler_sees_what_aiosmtpd_would_show_it() -> None:
    """Session and envelope have aiosmtpd's types and attributes, and stay the same from one call to the next."""
    handler = Noting(MAIL=MISSING, RCPT=MISSING, DATA="250 OK")
    talk = Talk(handler, user="ada", secure=True)
    await talk.mail("a@example.org", "SIZE=10", "SMTPUTF8")
    await talk.rcpt("b@example.net")
    assert await talk.data("b@example.net") == accept()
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
        ({"RCPT": "250 OK"}, None),  # aiosmtpd has nobody then; who is accepted gets the mail here
        ({"RCPT": lambda s, e, a, o: appending(s, e, "z@example.com", o)}, {"recipients": ["z@example.com"]}),
        ({"DATA": changing}, {"envelope": "", "mime": "X-New: 1\r\n" + CONTENT}),
    ],
)
async def test_what_is_left_in_the_envelope_goes_on(methods: dict[str, Any], changes: dict[str, Any] | None) -> None:
    """Recipients, reverse-path and content are what the handler made of them."""
    talk = Talk(Noting(**methods))
    await talk.mail()
    assert await talk.rcpt("b@example.net") == accept()
    decision = await talk.data("b@example.net")
    assert decision.action == "accept"
    message = decision.message
    assert (message and {name: message[name] for name in changes or ()}) == changes


async def test_a_handler_that_leaves_no_recipient_has_taken_the_message() -> None:
    """Who takes each recipient out of the envelope wants the message to go nowhere else."""
    talk = Talk(Noting(DATA=emptying))
    await talk.mail()
    await talk.rcpt("b@example.net")
    assert await talk.data("b@example.net") == drop()


async def test_refused_recipients_and_earlier_transactions_do_not_count() -> None:
    """What a handler appends and refuses, or appended before RSET, is in no later envelope."""

    def choosy(session: Any, envelope: Any, address: str, options: list[str]) -> str:
        envelope.rcpt_tos.append(f"new-{address}")
        return "550 5.1.1 no" if address.startswith("x") else "250 OK"

    talk = Talk(Noting(RCPT=choosy))
    await talk.mail()
    await talk.rcpt("old@example.net")
    await talk.mail()
    assert await talk.rcpt("x@example.net") == reject("no", status="5.1.1")
    await talk.rcpt("b@example.net")
    decision = await talk.data("b@example.net")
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
async def test_replies(status: Any, decision: Decision) -> None:
    """Code, enhanced status code and text of a refusal are the handler's; only 421 would end the session."""
    assert await Talk(Noting(MAIL=status)).mail() == decision


@pytest.mark.parametrize("status", [None, "", "OK", 250, "250 OK\r\nfine", "199 x", ["550 x", None]])
def test_no_reply(status: Any) -> None:
    """Anything else is no answer, and the client is to try again."""
    with pytest.raises(HookFailure, match="handle_MAIL"):
        parse_handler_reply(status, "handle_MAIL")


async def test_exceptions() -> None:
    """``handle_exception`` words the reply; without it the exception is what the log names."""

    def fails(*_: Any) -> str:
        raise ValueError("broken")

    with pytest.raises(ValueError, match="broken"):
        await Talk(Noting(MAIL=fails)).mail()
    explaining = Noting(MAIL=fails)
    explaining.handle_exception = lambda error: f"542 5.3.0 {error}"
    assert await Talk(explaining).mail() == reject("broken", code=542, status="5.3.0")


async def test_greetings() -> None:
    """A greeting that was refused is none: MAIL is out of order, also where a port takes it without EHLO."""

    async def ehlo(server: Any, session: Any, envelope: Any, name: str, replies: list[str]) -> list[str]:
        return ["550 no"] if name == "x" else replies

    handler = Noting(HELO="250 hello")
    handler.handle_EHLO = ehlo
    talk = Talk(handler, helo="")
    assert await talk.say("ehlo", argument="x") == reject("no")
    assert (await talk.mail()).code == 503
    assert await talk.say("helo", argument="y") == accept()
    assert handler.calls[-1][1].host_name == "y"
    talk.client["helo"] = "y"
    assert await talk.mail() == accept()


async def test_other_commands() -> None:
    """RSET, QUIT and NOOP are told; VRFY has the handler's answer."""
    handler = Noting(RSET="250 OK", QUIT="221 Bye", VRFY=lambda s, e, a: f"250 2.1.5 <{a}>")
    talk = Talk(handler)
    assert await talk.say("rset", argument="") == await talk.say("quit", argument="") == accept()
    verified = await talk.say("vrfy", argument="ada@example.com")
    assert (verified.code, verified.status, verified.text) == (250, "2.1.5", "<ada@example.com>")
    assert [call[0] for call in handler.calls] == ["RSET", "QUIT", "VRFY"]


async def test_a_handler_that_blocks_holds_up_nobody_else() -> None:
    """It runs in a thread; what it does after its time is over changes no later transaction."""
    go_on = threading.Event()

    def late(session: Any, envelope: Any, address: str, options: list[str]) -> str:
        if address.startswith("slow"):
            go_on.wait()
        envelope.rcpt_tos.append(address.upper())
        return "250 OK"

    talk = Talk(Noting(RCPT=late))
    await talk.mail()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await talk.rcpt("slow@example.net")
    go_on.set()
    assert await talk.rcpt("b@example.net") == accept()
    decision = await talk.data("b@example.net")
    assert decision.message is not None
    assert decision.message["recipients"] == ["B@example.net"]


async def test_handlers_of_aiosmtpd(capsys: pytest.CaptureFixture[str]) -> None:
    """``Debugging`` prints, and a subclass of ``Message`` gets what it is promised; of a file of the spool as well."""

    class Keeping(Message):
        def handle_message(self, message: Any) -> None:
            time.sleep(0)
            kept.append((message["X-Peer"], message["X-MailFrom"], message["X-RcptTo"]))

    kept: list[Any] = []
    talk = Talk(Keeping())
    await talk.mail()
    await talk.rcpt("b@example.net")
    assert await talk.data("b@example.net") == accept()
    assert kept == [("('192.0.2.1', 4711)", "a@example.org", "b@example.net")]
    assert await Talk(Debugging()).data("b@example.net", envelope="") == accept()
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
    handler = Noting(**{command: "250 OK"})
    await Talk(handler).say(command.lower(), argument=argument)
    assert handler.calls[0][3] == expected
