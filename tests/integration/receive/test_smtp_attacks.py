"""Malicious and malformed SMTP input against a running server.

Each attempt gets the correct reply code, leaks nothing and crashes no worker, and the next normal message is accepted.
LDAP injection is covered by ``smtpauth/test_backends.py``, PROXY headers by ``test_proxy_protocol.py``, and aborted or
stalled connections by ``test_abusive_clients.py``.
"""

from __future__ import annotations

import base64
import contextlib
import json
import re
import socket
import ssl
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trustme

from mtaq.client.sync import connect
from tests.support.instance import Relay, free_port, wait_until
from tests.support.raw_smtp import RawSmtpClient

pytestmark = pytest.mark.compiled

CONTENT = b"Subject: hello\r\n\r\nhello\r\n"
FORGED = "192.0.2.66"
PROBE = "double-bounce@relay.example"
PROXY = "127.0.0.8"
MARKER = "marker@example.net"

#: Line breaks, a terminal escape sequence and a forged log record.
INJECTION = '\r\n\x1b[31m{"event":"bug"}\x85\u2028INJECTED'

HOOK = r"""#!/usr/bin/env python3
import json, sys
asked = json.load(sys.stdin)
text = "no\r\n250 2.0.0 forged\r\n\x1b[31m{\"event\":\"bug\"}\x85\u2028INJECTED"
who = asked["envelope"].partition("@")[0]
if who == sys.argv[1] + "-text":
    print(json.dumps({"text": text}))
    sys.exit(77)
if who == sys.argv[1] + "-status":
    print(json.dumps({"code": 550, "status": "5.7.1 ok\r\n250", "text": text}))
if who == sys.argv[1] + "-garbage":
    print(text)
    print(text, file=sys.stderr)
    sys.exit(3)
if who == "message-tags" and sys.argv[1] == "message":
    print(json.dumps({"changes": {"tags": [text], "forged": text, "message-id": "forged"}}))
"""


class SmtpServer(Relay):
    """An SMTP server with a port for each feature under test.

    Attributes:
        trusted: A port that applies x-mq headers only for one IP and for authenticated clients.
        login: A port with SMTP AUTH.
        hooked: A port with a hook.
        secure: An implicit TLS port.
        pids: The workers' PIDs.
    """

    def __init__(self, directory: Path, **options: object) -> None:
        pem, hook = directory / "both.pem", directory / "hook"
        trustme.CA().issue_cert("relay.test").private_key_and_cert_chain_pem.write_to_path(str(pem))
        hook.write_text(HOOK, encoding="utf-8")
        hook.chmod(0o755)
        self.address = f"embedded://{directory / 'queue'}"
        super().__init__(directory, self.address, command="receive")
        self.trusted, self.login, self.hooked, self.secure = (free_port() for _ in range(4))
        self.pids: list[int] = []
        self.options |= {
            "smtp-port": f"{self.port},{self.trusted},{self.login},{self.hooked}", "smtp-secure-port": self.secure,
            "smtp-certificate": pem, "smtp-key": pem, "smtp-proxy": f"{PROXY}/32", "smtp-probe-senders": PROBE,
            f"smtp-extract@{self.trusted}": "trusted", f"smtp-extract-range@{self.trusted}": "127.0.0.9",
            f"smtp-auth@{self.login}": "hardcoded://ada:secret", f"smtp-relay@{self.login}": "range",
            f"smtp-hook@{self.hooked}": f"exec://{hook}", "smtp-hook-timeout": 30,
            "smtp-auth-failures": 1000, "smtp-protection": "false", "log-level": "debug", "log-format": "json",
        } | {key.replace("_", "-"): value for key, value in options.items()}  # fmt: skip

    def start(self) -> None:
        """Start the server and wait until it is ready."""
        super().start()
        self.wait_ready()
        self.pids = sorted(self.worker_pids("receive"))

    def session(self, port: int | None = None, **arguments: Any) -> RawSmtpClient:
        """Connect and send EHLO."""
        wire = RawSmtpClient(port or self.port, **arguments)
        assert wire.greeting.startswith("220"), wire.greeting
        assert wire.say("EHLO client.test").startswith("250")
        return wire

    def drain_inbox(self) -> list[dict[str, Any]]:
        """Send a marker message, and return the messages that precede it in the inbox."""
        with self.session() as wire:
            assert send(wire, CONTENT, recipient=MARKER).startswith("250-2.6.0 accepted")
        found: list[dict[str, Any]] = []
        with connect(self.address) as queues:
            for message in queues.consume("inbox"):
                message.ack()
                if message["recipient"] == MARKER:
                    return found
                found.append(dict(message))
        raise AssertionError("the marker message was not stored")

    def assert_healthy(self) -> None:
        """Check that no worker died, that the log is well-formed and free of errors, and that mail is accepted."""
        self.drain_inbox()
        assert sorted(self.worker_pids("receive")) == self.pids
        lines = self.log.read_bytes().removesuffix(b"\n").split(b"\n")
        for line in lines:
            assert not re.search(rb"[\x00-\x1f\x7f]", line)
            assert json.loads(line)["event"] not in ("bug", "library", "worker.died")


def send(
    wire: RawSmtpClient, content: bytes, *, sender: str = "ada@example.org", recipient: str = "grace@example.com"
) -> str:
    """Send a message and return the final reply, or the first rejection."""
    for command in (f"MAIL FROM:<{sender}>", f"RCPT TO:<{recipient}>"):
        reply = wire.say(command)
        if not reply.startswith("250"):
            return reply
    return wire.data(content)


def b64(text: str | bytes) -> str:
    return base64.b64encode(text.encode() if isinstance(text, str) else text).decode()


@pytest.fixture(scope="module")
def shared_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SmtpServer]:
    server = SmtpServer(tmp_path_factory.mktemp("site"))
    try:
        server.start()
        yield server
    finally:
        server.cleanup()


@pytest.fixture
def server(shared_server: SmtpServer) -> Iterator[SmtpServer]:
    """The shared server, checked for damage after each test."""
    yield shared_server
    shared_server.assert_healthy()


# Forged client identity.

V1 = f"PROXY TCP4 {FORGED} 127.0.0.1 4711 25\r\n".encode()
V2 = b"\r\n\r\n\0\r\nQUIT\n\x21\x11" + struct.pack("!H4s4sHH", 12, socket.inet_aton(FORGED), bytes(4), 4711, 25)


@pytest.mark.parametrize("header", [V1, V2], ids=["v1", "v2"])
@pytest.mark.parametrize("is_first", [True, False])
def test_forged_proxy_header_from_untrusted_client_does_not_change_its_ip(
    server: SmtpServer, header: bytes, is_first: bool
) -> None:
    with RawSmtpClient(server.port, begin=header if is_first else b"") as wire:
        if wire.greeting.startswith("554 5.5.1"):  # the header arrived before the greeting
            assert wire.reply() == ""
            return
        wire.send(b"" if is_first else header)
        wire.send(b"\r\nEHLO client.test\r\n")
        replies = []
        while not (reply := wire.reply()).startswith("250"):
            replies.append(reply)
        assert {reply[:9] for reply in replies} <= {"500 5.5.1", "500 5.5.2", "554 5.5.1"}
        if replies[0].startswith("554"):
            return
        assert send(wire, CONTENT).startswith("250")
    [message] = server.drain_inbox()
    assert message["connection"]["remote-ip"] == "127.0.0.1"
    assert "proxy" not in message["connection"]
    assert FORGED not in server.log.read_text()


@pytest.mark.parametrize("header", [V1, V2], ids=["v1", "v2"])
def test_forged_proxy_header_on_implicit_tls_port_closes_connection(server: SmtpServer, header: bytes) -> None:
    with socket.create_connection(("127.0.0.1", server.secure), 30) as client, contextlib.suppress(ConnectionError):
        client.sendall(header + b"EHLO client.test\r\n")
        received = b"".join(iter(lambda: client.recv(4096), b""))
        assert received[:1] in (b"", b"\x15")  # nothing, or a TLS alert
    assert FORGED not in server.log.read_text()


@pytest.mark.parametrize("command_name", ["XCLIENT", "XFORWARD"])
def test_xclient_and_xforward_commands_are_rejected(server: SmtpServer, command_name: str) -> None:
    with server.session() as wire:
        assert wire.say(f"{command_name} ADDR={FORGED} NAME=trusted.test LOGIN=ada").startswith("500 5.5.1")
        assert send(wire, CONTENT).startswith("250")
    [message] = server.drain_inbox()
    assert message["connection"]["remote-ip"] == "127.0.0.1"
    assert "user" not in message["connection"]


@pytest.mark.parametrize("command_name", ["GET", "POST", "HEAD", "PUT", "OPTIONS", "CONNECT"])
def test_http_request_to_smtp_port_closes_connection(server: SmtpServer, command_name: str) -> None:
    """This prevents cross-protocol attacks from a browser."""
    with RawSmtpClient(server.port) as wire:
        wire.send(f"{command_name} / HTTP/1.1\r\nHost: relay.test\r\n\r\n".encode())
        wire.send(b"EHLO client.test\r\nMAIL FROM:<a@example.org>\r\nRCPT TO:<b@example.com>\r\nDATA\r\n\r\n.\r\n")
        with contextlib.suppress(ConnectionError):
            assert wire.reply().startswith("502 5.7.0")
            assert wire.reply() == ""
    assert server.drain_inbox() == []


# Angle brackets.


@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("MAIL FROM:<<ada@example.org>>", "501 5.5.4"),
        ("MAIL FROM:<ada@example.org><eve@example.org>", "501 5.5.4"),
        ("MAIL FROM:<ada@example.org", "501 5.5.4"),
        ("MAIL FROM:ada@example.org>", "501 5.5.4"),
        ("MAIL FROM:ada@example.org", "501 5.5.4"),
        ("MAIL FROM:<>>", "501 5.5.4"),
        ("MAIL FROM:<<>>", "501 5.5.4"),
        ("MAIL FROM:< >", "501 5.1.7"),
        ('MAIL FROM:<"<>"@example.org>', "501 5.5.4"),
        ("MAIL FROM:<>eve@example.org", "501 5.5.4"),
        ("MAIL FROM:<ada@example.org>SIZE=1", "501 5.5.4"),
        ("MAIL FROM:<@a.example,@b.example:>", "501 5.1.7"),
        ("RCPT TO:<>", "501 5.1.3"),
        ("RCPT TO:<<>>", "501 5.5.4"),
        ("RCPT TO:<<grace@example.com>>", "501 5.5.4"),
        ("RCPT TO:<grace@example.com>,<eve@example.com>", "501 5.5.4"),
        ("RCPT TO:<grace@example.com> <eve@example.com>", "501 5.5.4"),
        ("RCPT TO:<grace@example.com,eve@example.com>", "501 5.1.3"),
        ('RCPT TO:<"grace>"@example.com>', "501 5.5.4"),
        ("RCPT TO:<grace@example.com@eve.example>", "501 5.1.3"),
        ("RCPT TO:<|/bin/sh>", "501 5.1.3"),
    ],
)
def test_malformed_angle_brackets_in_mail_and_rcpt_are_rejected(server: SmtpServer, command: str, code: str) -> None:
    with server.session() as wire:
        if command.startswith("RCPT"):
            assert wire.say("MAIL FROM:<ada@example.org>").startswith("250")
        assert wire.say(command).startswith(code)
    assert server.drain_inbox() == []


@pytest.mark.parametrize(
    ("value", "envelope"),
    [("eve@example.org", "eve@example.org"), ("<eve@example.org>", "eve@example.org"), ("<>", ""), ("", "")],
)
def test_x_mq_envelope_header_overrides_null_sender(server: SmtpServer, value: str, envelope: str) -> None:
    with server.session() as wire:
        reply = send(wire, f"x-mq-envelope: {value}\r\n".encode() + CONTENT, sender="")
        assert reply.startswith("250-2.6.0 accepted")
    [message] = server.drain_inbox()
    assert message["envelope"] == envelope
    assert "x-mq-" not in message["mime"].lower()


@pytest.mark.parametrize(
    "value", ["<<>>", "<<eve@example.org>>", "<eve@example.org", "eve", "a@b@c", "eve@example.org\r\n <x@y.example>"]
)
def test_invalid_x_mq_envelope_header_is_rejected_without_echoing_its_value(server: SmtpServer, value: str) -> None:
    with server.session() as wire:
        reply = send(wire, f"x-mq-envelope: {value}\r\n".encode() + CONTENT)
        assert reply.startswith("550 5.6.0 x-mq-envelope: ")
        assert value not in reply
    assert server.drain_inbox() == []


def test_address_verification_sender_cannot_send_content_with_data_or_bdat(server: SmtpServer) -> None:
    """The null sender is not treated as an address verification probe."""
    with server.session() as wire:
        assert wire.say(f"MAIL FROM:<{PROBE.upper()}>").startswith("250")
        assert wire.say("RCPT TO:<grace@example.com>").startswith("250")
        assert wire.say("DATA").startswith("554 5.7.1")
        wire.say("RSET")
        assert wire.say(f"MAIL FROM:<{PROBE}>").startswith("250")
        assert wire.say("RCPT TO:<grace@example.com>").startswith("250")
        assert wire.bdat(CONTENT).startswith("554 5.7.1")
        wire.say("RSET")
        assert send(wire, CONTENT, sender="").startswith("250")
    assert [message["envelope"] for message in server.drain_inbox()] == [""]


# Header fields.


def test_ten_thousand_headers_are_preserved_but_only_first_thousand_are_extracted(server: SmtpServer) -> None:
    fields = b"".join(b"X-Field-%d: %d\r\n" % (number, number) for number in range(10_000))
    with server.session() as wire:
        assert send(wire, fields + CONTENT).startswith("250")
    [message] = server.drain_inbox()
    assert message["mime"].endswith((fields + CONTENT).decode())
    assert len(message["extracted"]["headers"]) <= 1000


def test_message_with_ten_thousand_x_mq_headers_is_rejected(server: SmtpServer) -> None:
    fields = b"".join(b"x-mq-a%d: %d\r\n" % (number, number) for number in range(10_000))
    with server.session() as wire:
        assert send(wire, fields + CONTENT).startswith("550 5.6.0 x-mq-a100: ")
    assert server.drain_inbox() == []


def test_message_with_ten_thousand_received_headers_is_rejected_as_loop(server: SmtpServer) -> None:
    with server.session() as wire:
        assert send(wire, b"Received: from a by b\r\n" * 10_000 + CONTENT).startswith("554 5.4.6")
    assert server.drain_inbox() == []


@pytest.mark.parametrize("name", ["Subject", "To", "X-Field", "Content-Type"])
def test_one_megabyte_header_is_rejected_if_unfolded_or_an_x_mq_control_header(server: SmtpServer, name: str) -> None:
    folded = f"{name}: start".encode() + b"\r\n aaaa@example.com," * 50_000 + b"\r\n"
    with server.session() as wire:
        assert send(wire, folded + CONTENT).startswith("250")
        assert send(wire, f"{name}: ".encode() + b"a" * 2**20 + b"\r\n" + CONTENT).startswith("550 5.6.0")
        assert send(wire, b"x-mq-" + folded + CONTENT).startswith("550 5.6.0 x-mq-")
    [message] = server.drain_inbox()
    assert message["mime"].endswith((folded + CONTENT).decode())


RESERVED = ("mime", "mime-base64", "key", "recipient", "message-id", "connection", "size", "checks", "results", "dkim")


def test_x_mq_headers_with_reserved_names_are_stripped_and_ignored(server: SmtpServer) -> None:
    fields = "".join(f"x-mq-{name}: forged\r\n" for name in RESERVED).encode()
    with server.session() as wire:
        assert send(wire, fields + CONTENT).startswith("250")
    [message] = server.drain_inbox()
    assert message["mime"].startswith("Received: ")
    assert message["mime"].endswith(CONTENT.decode())
    assert (message["recipient"], message["size"]) == ("grace@example.com", len(fields + CONTENT))
    assert message["connection"]["helo"] == "client.test"
    assert message["message-id"].startswith("test.")
    assert "forged" not in json.dumps(message)


@pytest.mark.parametrize(
    ("fields", "pool"),
    [
        ("X-MQ-POOL: gold", "gold"),
        ("x-mq-pool:\r\n gold", "gold"),
        ("x-Mq-PoOl: go\r\n\tld", "go ld"),
        ("x-mq-pool : gold", "gold"),
        ("x-mq-pool: =?utf-8?q?gold?=", "gold"),
    ],
)
def test_x_mq_header_is_recognized_despite_case_folding_or_encoded_words(
    server: SmtpServer, fields: str, pool: str
) -> None:
    with server.session() as wire:
        assert send(wire, fields.encode() + b"\r\n" + CONTENT).startswith("250")
    [message] = server.drain_inbox()
    assert message["pool"] == pool
    assert message["mime"].endswith("\r\n" + CONTENT.decode())
    assert "x-mq-" not in message["mime"].lower()


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ("x-mq-pool: a\r\nX-MQ-Pool: b", "x-mq-pool: given more than once"),
        ("x-mq-pool: =?utf-8?q?a=0D=0Ab?=", "x-mq-pool: control characters"),
        ("x-mq-pool: =?utf-8?q?a=00b?=", "x-mq-pool: control characters"),
        ("x-mq-\x1b[31m: a", "x-mq-??31m: not a header field"),
        ("x-mq-pool", "x-mq-pool: not a header field"),
        ("x-mq-: a", "x-mq-: expected a name"),
        ("x-mq-tags: a", "x-mq-tags: use x-mq-tag instead"),
        ("x-mq-smarthost-password: secret", "x-mq-smarthost-password: "),
    ],
)
def test_malformed_x_mq_header_rejects_message_with_reason(server: SmtpServer, fields: str, reason: str) -> None:
    with server.session() as wire:
        reply = send(wire, fields.encode() + b"\r\n" + CONTENT)
        assert reply.startswith(f"550 5.6.0 {reason}")
        assert "\x1b" not in reply
    assert server.drain_inbox() == []


def test_x_mq_headers_from_untrusted_client_are_stripped_and_ignored(server: SmtpServer) -> None:
    fields = b"x-mq-pool: gold\r\nx-mq-ip: nonsense\r\nx-mq-recipient: eve@example.com\r\n"
    with server.session(server.trusted) as untrusted:
        assert send(untrusted, fields + CONTENT).startswith("250")
    with server.session(server.trusted, source_ip="127.0.0.9") as trusted:
        assert send(trusted, fields + CONTENT).startswith("550 5.6.0 x-mq-ip")
        assert send(trusted, b"x-mq-pool: gold\r\n" + CONTENT).startswith("250")
    from_untrusted, from_trusted = server.drain_inbox()
    assert "pool" not in from_untrusted
    assert from_trusted["pool"] == "gold"
    for message in (from_untrusted, from_trusted):
        assert "x-mq-" not in message["mime"].lower()


@pytest.mark.parametrize(
    ("content", "pool"),
    [
        (b"x-mq-pool: gold", "gold"),
        (b"Subject: a\r\nx-mq-pool: gold\r\n", "gold"),
        (b"Subject: a\r\nx-mq-pool: gold\r\n\t", "gold"),
        (b"Subject: hel", None),
        (b"Subject", None),
        (b"\r\n", None),
        (b"", None),
    ],
)
def test_x_mq_headers_are_applied_when_content_ends_inside_header_section(
    server: SmtpServer, content: bytes, pool: str | None
) -> None:
    with server.session() as wire:
        assert wire.say("MAIL FROM:<ada@example.org>").startswith("250")
        assert wire.say("RCPT TO:<grace@example.com>").startswith("250")
        assert wire.bdat(content).startswith("250-2.6.0 accepted")
    [message] = server.drain_inbox()
    assert message.get("pool") == pool
    assert "x-mq-" not in message["mime"].lower()
    assert message["mime"].startswith("Received: ")
    if pool is None:
        assert message["mime"].endswith(content.decode())


@pytest.mark.parametrize("end", [b"", b"\r\n", b"\r\n.", b"\r\n.\n", b"\n.\r\n"])
def test_disconnect_during_data_publishes_no_message(server: SmtpServer, end: bytes) -> None:
    with server.session() as wire:
        assert wire.say("MAIL FROM:<ada@example.org>").startswith("250")
        assert wire.say("RCPT TO:<grace@example.com>").startswith("250")
        assert wire.say("DATA").startswith("354")
        wire.send(b"x-mq-pool: gold\r\nSubject: hel" + end)
    assert server.drain_inbox() == []


# Recipients.


def test_thousand_recipients_keep_their_dsn_parameters_and_next_one_gets_452(server: SmtpServer) -> None:
    orcpt = "rfc822;" + "+3D" * 100
    with server.session() as wire:
        assert wire.say("MAIL FROM:<ada@example.org> RET=FULL ENVID=" + "e" * 100).startswith("250")
        commands = [
            f"RCPT TO:<r{number}@example.com> NOTIFY=SUCCESS,DELAY,FAILURE ORCPT={orcpt}{number}\r\n"
            for number in range(1001)
        ]
        for start in range(0, 1001, 100):
            batch = commands[start : start + 100]
            wire.send("".join(batch).encode())
            replies = [wire.reply()[:9] for _ in batch]
            assert replies == (["250 2.1.5"] * 100 if start < 1000 else ["452 4.5.3"])
        reply = wire.data(CONTENT)
        assert re.fullmatch(r"250 2\.6\.0 test\.[0-9a-v]{26}\.1-1000 accepted", reply)
    messages = server.drain_inbox()
    assert sorted(message["recipient"] for message in messages) == sorted(f"r{n}@example.com" for n in range(1000))
    assert len({message["message-id"] for message in messages}) == 1000
    for message in messages:
        number = message["recipient"][1:].partition("@")[0]
        notify = message["dsn"].pop("notify").split(",")
        assert sorted(notify) == ["DELAY", "FAILURE", "SUCCESS"]
        assert message["dsn"] == {"ret": "FULL", "envid": "e" * 100, "orcpt": "rfc822;" + "=" * 100 + number}


@pytest.mark.parametrize(
    "parameters",
    ["NOTIFY=NEVER,SUCCESS", "NOTIFY=SUCCESS NOTIFY=DELAY", "ORCPT=rfc822;a+0Ab", "ORCPT=rfc822;a+00", "ORCPT=;a",
     "ORCPT=rfc822;" + "a" * 600, "NOTIFY="],
)  # fmt: skip
def test_malformed_dsn_parameters_reject_recipient(server: SmtpServer, parameters: str) -> None:
    with server.session() as wire:
        assert wire.say("MAIL FROM:<ada@example.org>").startswith("250")
        assert wire.say(f"RCPT TO:<grace@example.com> {parameters}").startswith("501 5.5.4")
    assert server.drain_inbox() == []


# SMTP AUTH.


def test_auth_before_starttls_is_neither_offered_nor_accepted(server: SmtpServer) -> None:
    with server.session(server.login) as wire:
        assert "AUTH" not in wire.say("EHLO client.test")
        for command in (f"AUTH PLAIN {b64(chr(0) + 'ada' + chr(0) + 'secret')}", "AUTH LOGIN", "AUTH SCRAM-SHA-256"):
            assert wire.say(command).startswith("538 5.7.11")
        assert send(wire, CONTENT).startswith("250")
    [message] = server.drain_inbox()
    assert "user" not in message["connection"]


def test_auth_pipelined_after_starttls_in_plaintext_is_discarded(server: SmtpServer) -> None:
    with server.session(server.login) as wire:
        wire.send(b"STARTTLS\r\nAUTH PLAIN " + b64("\0ada\0secret").encode() + b"\r\n")
        assert wire.reply().startswith("220")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with contextlib.suppress(ssl.SSLError, ConnectionError), context.wrap_socket(wire._sock) as secured:
            secured.sendall(b"NOOP\r\n")
            assert secured.recv(100).startswith(b"250")
    assert [event for event in server.events("login.accepted") if event.get("user") == "ada"] == []


@pytest.mark.parametrize(
    ("lines", "codes"),
    [
        ([f"AUTH PLAIN {b64(chr(0) + 'ada' + chr(0) + 'secret' + chr(0))}"], ["501 5.5.2"]),
        ([f"AUTH PLAIN {b64(chr(0) + 'a' + chr(0) + 'da' + chr(0) + 'secret')}"], ["501 5.5.2"]),
        ([f"AUTH PLAIN {b64(chr(0) * 3)}"], ["501 5.5.2"]),
        (["AUTH PLAIN \0"], ["500 5.5.2"]),
        (["AUTH LOGIN", b64("ada\0"), b64("secret")], ["334", "334", "501 5.5.2"]),
        (["AUTH LOGIN", b64("ada"), b64("sec\0ret")], ["334", "334", "501 5.5.2"]),
        (["AUTH LOGIN", "YWRh\0"], ["334", "501 5.5.2"]),
        (["AUTH SCRAM-SHA-256", b64("n,,n=ada\0,r=nonce")], ["334", "501 5.5.2"]),
    ],
)
def test_nul_bytes_in_auth_credentials_are_rejected(server: SmtpServer, lines: list[str], codes: list[str]) -> None:
    with server.session(server.login) as wire:
        wire.start_tls()
        assert "AUTH PLAIN LOGIN" in wire.say("EHLO client.test")
        for line, code in zip(lines, codes, strict=True):
            assert wire.say(line).startswith(code)
        assert wire.say(f"AUTH PLAIN {b64(chr(0) + 'ada' + chr(0) + 'secret')}").startswith("235 2.7.0")


def test_oversized_auth_lines_are_rejected_and_session_continues(server: SmtpServer) -> None:
    with server.session(server.login) as wire:
        wire.start_tls()
        wire.say("EHLO client.test")
        assert wire.say("AUTH PLAIN " + "A" * 4000).startswith("500 5.5.2")
        assert wire.say("AUTH PLAIN").startswith("334")
        assert wire.say("A" * 13_000).startswith("500 5.5.6")
        assert wire.say("AUTH LOGIN").startswith("334")
        assert wire.say("A" * 2**20).startswith("500 5.5.6")
        assert wire.say(f"AUTH PLAIN {b64(chr(0) + 'a' * 9000 + chr(0) + 'x')}").startswith("500 5.5.2")
        assert wire.say("AUTH PLAIN").startswith("334")
        assert wire.say(b64("\0" + "a" * 9000 + "\0x")).startswith("535 5.7.8")
        assert wire.say("NOOP").startswith("250")


# Reply and log injection.


def test_hook_output_with_line_breaks_cannot_inject_smtp_replies(server: SmtpServer) -> None:
    with server.session(server.hooked) as wire:
        for point in ("sender", "recipient", "message"):
            assert send(wire, CONTENT, sender=f"{point}-text@example.org").startswith("550 5.7.1 no 250 2.0.0 forged")
            assert wire.say("RSET").startswith("250 2.0.0 reset")
            for variant in ("status", "garbage"):
                assert send(wire, CONTENT, sender=f"{point}-{variant}@example.org").startswith("451 4.7.1")
                assert wire.say("RSET").startswith("250 2.0.0 reset")
    assert server.drain_inbox() == []


@pytest.mark.parametrize("log_format", ["json", "console"])
def test_clients_proxies_and_hooks_cannot_inject_log_lines_or_terminal_escapes(tmp_path: Path, log_format: str) -> None:
    server = SmtpServer(tmp_path, log_format=log_format, smtp_threads=1)
    server.start()
    try:
        inject_into(server)
        assert server.stop() == 0
    finally:
        server.cleanup()
    text = server.log.read_text(encoding="utf-8")
    assert not re.search("[\x00-\x09\x0b-\x1f\x7f]", text)
    if log_format == "json":
        records = [json.loads(line) for line in text.removesuffix("\n").split("\n")]
        assert {record["node"] for record in records} == {"test"}
        events = [record["event"] for record in records]
    else:
        assert not re.search("[\x80-\x9f\u2028\u2029\u202e]", text)
        columns = re.compile(r"[0-9:]{8} (?:debug|info|warning|error) +([a-z_.]+)(?: .*)?")
        events = [match[1] for line in text.removesuffix("\n").split("\n") if (match := columns.fullmatch(line))]
        assert len(events) == text.count("\n")
    assert {"message.accepted", "message.refused", "hook.failed", "proxy.refused", "login.refused"} <= set(events)
    assert not {"bug", "library", "worker.died"} & set(events)


def inject_into(server: SmtpServer) -> None:
    """Send ``INJECTION`` through every kind of input that could reach the log."""
    line, name = INJECTION.strip().encode(), INJECTION.encode()
    for command_name in (b"EHLO ", b"HELO ", b"NOOP ", b"VRFY ", b"", b"MAIL FROM:", b"MAIL FROM:<", b"AUTH "):
        with RawSmtpClient(server.port) as wire:
            for payload in (line, b"\x1b[31mred", b'{"event":"bug"}', b"a\nINJECTED", "\u202e\u2028\x85".encode()):
                wire.say(command_name + payload + b">")
    with server.session() as wire:
        for path in (
            '<"{\\"event\\":\\"bug\\"}"@example.org>', '<"\\\\\\" \\[31m"@example.org>',
            "<a\u202eb@example.org> SMTPUTF8", "<a\u2028b@example.org> SMTPUTF8", "<a\x85b@example.org> SMTPUTF8",
            "<a\x1b[31m@example.org>",
        ):  # fmt: skip
            for command in (f"MAIL FROM:{path}", f"RCPT TO:{path.removesuffix(' SMTPUTF8')}", "RSET"):
                wire.say(command)
    with server.session() as wire:
        for field in (
            "Subject: =?utf-8?b?" + b64(INJECTION) + "?=", "x-mq-\x1b[31m: a", "x-mq-tag: \u202e\\x1b",
            "x-mq-pool: =?utf-8?b?" + b64(INJECTION) + "?=", "X-\x1b[31m: \x1b[31m\u2028",
            'x-mq-envelope: "{\\"event\\":\\"bug\\"}\u202e"@example.org',
        ):  # fmt: skip
            assert send(wire, field.encode() + b"\r\n" + CONTENT)[:3] in ("250", "550")
    with server.session(server.login) as wire:
        wire.start_tls()
        wire.say("EHLO client.test")
        for user in (INJECTION, "\x1b[31m", "a\u202eb", '"} {"event":"bug"'):
            assert wire.say(f"AUTH PLAIN {b64(chr(0) + user + chr(0) + user)}")[:3] in ("501", "535")
    with server.session(server.hooked) as wire:
        for sender in ("sender-text", "recipient-text", "message-status", "message-garbage", "message-tags"):
            send(wire, CONTENT, sender=f"{sender}@example.org")
            wire.say("RSET")
    version = b"TLSv1.3"
    tlvs = b"\x21" + struct.pack("!H", len(version)) + version + b"\x22" + struct.pack("!H", len(name)) + name
    tls = b"\x07" + bytes(4) + tlvs
    block = bytes((127, 0, 0, 10)) + bytes((127, 0, 0, 1)) + struct.pack("!HH", 1, 25)
    block += b"\x20" + struct.pack("!H", len(tls)) + tls
    v2 = b"\r\n\r\n\0\r\nQUIT\n\x21\x11" + struct.pack("!H", len(block)) + block
    for header in (b"PROXY TCP4 " + name, b"PROXY TCP4 " + line + b"\r\n"):
        with (
            contextlib.suppress(ConnectionResetError),
            RawSmtpClient(server.port, source_ip=PROXY, begin=header) as wire,
        ):
            assert wire.greeting == ""
    for header in (b"PROXY UNKNOWN " + line + b"\r\n", v2):
        with server.session(source_ip=PROXY, begin=header) as wire:
            assert send(wire, CONTENT).startswith("250")
    wait_until(lambda: server.log.read_bytes().count(b"proxy.refused") >= 2, "the rejected PROXY headers to be logged")
