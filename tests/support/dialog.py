"""SMTP dialogs as text, run against a session object or over a socket.

A dialog file is read line by line::

    # options: strict_addresses=false max_size_bytes=100     (overrides of ``DEFAULT_OPTIONS``)
    # only: session                                          (cannot be reproduced over a socket)
    # only: direct                                           (plaintext without a proxy, where greetings are delayed)
    # tls: always                                            (starts inside TLS; ``never``: starts in plaintext)
    C: EHLO client.test          send this line and CRLF; UTF-8
    C! "a\\nb\\r\\n.\\r\\n"          send exactly these bytes: a Python bytes literal without the b prefix
    S: 250-SIZE *                the next reply contains a matching line …
    S: 250 *                     … and ends here; ``*`` is a wildcard
    S: <closed>                  no further reply: the server has closed the connection
    T: starttls                  TLS handshake
    M: 2                         messages accepted so far, if the transport can tell
    E: Mail(*ret='FULL'*         the last event of that type matches; session only

Other lines beginning with ``#`` are comments. A reply is matched by its first line's code and by text.
"""

from __future__ import annotations

import ast
import fnmatch
import re
from base64 import b64decode
from pathlib import Path
from typing import NamedTuple, Protocol

from mtaq.model.reply import Reply
from mtaq.protocols.smtp import codes
from mtaq.protocols.smtp.scram import derive_keys
from mtaq.protocols.smtp.server_events import (
    Event,
    Mail,
    MessageComplete,
    PasswordLogin,
    Rcpt,
    ScramFinished,
    ScramKeysRequest,
    StartTls,
)
from mtaq.protocols.smtp.server_options import SessionOptions
from mtaq.protocols.smtp.server_session import ServerSession

#: The session options, unless the dialog file overrides them.
DEFAULT_OPTIONS = SessionOptions(
    hostname="mx.test", max_size_bytes=1_000_000, max_recipients=100, strict_addresses=True, starttls=True
)

#: Valid credentials. The user name ``away`` simulates an unavailable authentication backend.
USERS = {"user": "pencil", "test": "1234"}
#: RFC 7677 §3.
SCRAM_KEYS = {"user": derive_keys("pencil", salt=b64decode("W22ZaJ0SNY7soEsUEjb6gQ=="))}
SCRAM_NONCE = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"


class Transport(Protocol):
    """The connection between a dialog and the server."""

    async def send(self, data: bytes) -> None:
        """Send *data* in one write."""

    async def read_reply(self) -> list[str] | None:
        """Return the lines of the next reply without CRLF, or ``None`` if the server closed the connection."""

    async def start_tls(self) -> None:
        """Perform the TLS handshake after a 220 reply."""

    async def accepted(self) -> int | None:
        """Return the number of accepted messages, or ``None`` if unknown."""

    async def asked(self) -> list[str] | None:
        """Return the session's events so far, or ``None`` if unknown."""


class Step(NamedTuple):
    """One instruction of a dialog file, with its kind (``C:``, ``C!``, ``S:`` …) and line number."""

    kind: str
    text: str
    line: int


class Dialog(NamedTuple):
    """A parsed dialog file."""

    options: SessionOptions
    only: str
    tls: str
    steps: tuple[Step, ...]


def read_dialog(path: Path) -> Dialog:
    overrides: dict[str, object] = {}
    only, tls = "", "either"
    steps: list[Step] = []
    for number, line in enumerate(path.read_text("utf-8").splitlines(), 1):
        if line.startswith("# options:"):
            pairs = (word.partition("=") for word in line.removeprefix("# options:").split())
            overrides = {key: _parse_value(text) for key, _, text in pairs}
        elif line.startswith("# only:"):
            only = line.removeprefix("# only:").strip()
            assert only in ("session", "direct"), path
        elif line.startswith("# tls:"):
            tls = line.removeprefix("# tls:").strip()
            assert tls in ("always", "never"), path
        elif line and not line.startswith("#"):
            steps.append(Step(line[:2], line[2:].removeprefix(" "), number))
    return Dialog(_build_options(overrides), only, tls, tuple(steps))


def _parse_value(text: str) -> object:
    if "," in text:
        return tuple(word for word in text.split(",") if word)
    return {"true": True, "false": False}.get(text, int(text) if text.isdigit() else text)


def _build_options(overrides: dict[str, object]) -> SessionOptions:
    names = SessionOptions.__dataclass_fields__
    values = {name: overrides.get(name, getattr(DEFAULT_OPTIONS, name)) for name in names}
    assert set(overrides) <= set(names), overrides
    return SessionOptions(**values)  # type: ignore[arg-type]  # read from text; the fields' types are checked by use


async def run_dialog(path: Path, transport: Transport) -> None:
    """Act as the client of a dialog file. A mismatch raises ``AssertionError`` with the file name and line."""
    expected: list[str] = []
    for step in read_dialog(path).steps:
        where = f"{path.name}:{step.line}"
        if step.kind == "S:" and step.text != "<closed>":
            expected.append(step.text)
            if step.text[3:4] != "-":
                _assert_reply(expected, await transport.read_reply(), where)
                expected = []
        else:
            await _run_step(step, transport, where)


async def _run_step(step: Step, transport: Transport, where: str) -> None:
    if step.kind == "C:":
        await transport.send(step.text.encode() + b"\r\n")
    elif step.kind == "C!":
        await transport.send(ast.literal_eval("b" + step.text))
    elif step.kind == "S:":
        extra = await transport.read_reply()
        assert extra is None, f"{where}: expected a close, got {extra}"
    elif step.kind == "T:":
        await transport.start_tls()
    elif step.kind == "M:":
        accepted = await transport.accepted()
        assert accepted in (None, int(step.text)), f"{where}: {accepted} messages accepted, expected {step.text}"
    elif step.kind == "E:":
        await _check_event(step, transport, where)
    else:
        raise AssertionError(f"{where}: {step.kind} is not an instruction")


async def _check_event(step: Step, transport: Transport, where: str) -> None:
    asked = await transport.asked()
    if asked is None:
        return
    name = step.text.partition("(")[0]
    events = [event for event in asked if event.startswith(name + "(")]
    assert events, f"{where}: no {name} event occurred"
    assert _matches(events[-1], step.text), f"{where}: expected {step.text}, got {events[-1]}"


def _assert_reply(expected: list[str], got: list[str] | None, where: str) -> None:
    assert got is not None, f"{where}: closed, expected {expected}"
    texts = [f"{line[:3]} {line[4:]}" for line in got]
    for pattern in expected:
        plain = f"{pattern[:3]} {pattern[4:]}"
        assert any(_matches(text, plain) for text in texts), f"{where}: expected {pattern}, got {got}"


def _matches(text: str, pattern: str) -> bool:
    """Return whether *text* matches *pattern*, in which ``*`` is the only wildcard."""
    return fnmatch.fnmatchcase(text, re.sub(r"([\[?])", r"[\1]", pattern))


def respond(session: ServerSession, event: Event) -> None:
    """Answer an event as the dialogs expect; see ``decide``."""
    if isinstance(event, ScramKeysRequest) and event.user != "away":
        session.provide_scram_keys(SCRAM_KEYS.get(event.user), nonce=SCRAM_NONCE)
    else:
        session.answer(decide(event))


def decide(event: Event) -> Reply:
    """Accept everything except the local parts ``refused`` and ``later``, and invalid credentials."""
    if isinstance(event, StartTls):
        return codes.START_TLS
    if isinstance(event, MessageComplete):
        return codes.ACCEPTED
    if isinstance(event, PasswordLogin | ScramKeysRequest | ScramFinished):
        return _decide_login(event)
    assert isinstance(event, Mail | Rcpt)
    path = event.reverse_path if isinstance(event, Mail) else event.forward_path
    if path is not None and path.local_part == "refused":
        return codes.RELAY_DENIED
    if path is not None and path.local_part == "later":
        return codes.TRY_LATER
    return codes.SENDER_OK if isinstance(event, Mail) else codes.RECIPIENT_OK


def _decide_login(event: PasswordLogin | ScramKeysRequest | ScramFinished) -> Reply:
    if event.user == "away":
        return codes.AUTH_TEMPORARY_FAILURE
    is_valid = (
        event.ok if isinstance(event, ScramFinished) else isinstance(event, PasswordLogin) and _is_password_valid(event)
    )
    return codes.AUTH_SUCCEEDED if is_valid else codes.LOGIN_FAILED


def _is_password_valid(login: PasswordLogin) -> bool:
    return USERS.get(login.user) == login.password


class SessionTransport:
    """Drives a session object directly, without a network.

    Attributes:
        messages: The content of each accepted message.
        events: All events so far.
        said: All replies so far.
    """

    def __init__(self, options: SessionOptions, *, block_bytes: int = 0, secure: bool = False) -> None:
        self._session = ServerSession(options, secure=secure)
        self._block_bytes = block_bytes
        self._output = b""
        self.said = b""
        self.messages: list[bytes] = []
        self.events: list[Event] = []
        self._session.greet()
        self._collect_replies()

    async def send(self, data: bytes) -> None:
        """Send in one write, or in blocks of ``block_bytes``."""
        size = self._block_bytes or len(data) or 1
        for start in range(0, len(data), size):
            self._session.receive_data(data[start : start + size])
            self._process_events()

    def _process_events(self) -> None:
        while (event := self._session.next_event()) is not None or self._session.must_send:
            if event is None:
                self._collect_replies()
                continue
            self.events.append(event)
            if isinstance(event, MessageComplete):
                self.messages.append(event.content)
            respond(self._session, event)
        self._collect_replies()

    def _collect_replies(self) -> None:
        replies = self._session.data_to_send()
        self._output += replies
        self.said += replies

    async def read_reply(self) -> list[str] | None:
        """Return the next queued reply. If there is none, the session must have finished."""
        if not self._output:
            assert self._session.state == "finished", "no reply, but the session is still open"
            return None
        lines: list[str] = []
        while not lines or lines[-1][3:4] == "-":
            line, _, self._output = self._output.partition(b"\r\n")
            lines.append(line.decode("utf-8"))
        return lines

    async def start_tls(self) -> None:
        """Reset the session, as after a handshake."""
        self._session.reset_for_tls()

    async def accepted(self) -> int:
        return len(self.messages)

    async def asked(self) -> list[str]:
        return [repr(event) for event in self.events]
