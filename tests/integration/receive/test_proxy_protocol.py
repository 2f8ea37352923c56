"""The PROXY protocol, with a real HAProxy and with forged, malformed and slow headers."""

from __future__ import annotations

import contextlib
import json
import re
import smtplib
import socket
import ssl
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trustme
from jsonschema import Draft202012Validator

from mtaq.client.sync import connect
from tests.conformance.vectors import cases
from tests.support.guide import blocks, section
from tests.support.haproxy import DEFAULTS, PROGRAM, Haproxy
from tests.support.instance import ROOT, Relay, free_port, wait_until
from tests.support.waiting import MAX_WAIT_S

needs_haproxy = [
    pytest.mark.peers,
    pytest.mark.skipif(PROGRAM is None, reason="install haproxy (Debian package) to run this"),
]

#: The proxy's source IP, its listening IP, and its client's IP.
PROXY, FRONT, CLIENT = "127.0.0.1", "127.0.0.4", "127.0.0.3"
V1 = f"PROXY TCP4 {CLIENT} {FRONT} 40112 25\r\n".encode()
V2 = bytes.fromhex("0d0a0d0a000d0a515549540a2111000c") + bytes([127, 0, 0, 3, 127, 0, 0, 4]) + b"\x9c\xb0\x00\x19"
LOCAL = bytes.fromhex("0d0a0d0a000d0a515549540a20000000")
MESSAGE = b"EHLO client.test\r\nMAIL FROM:<ada@example.org>\r\nRCPT TO:<grace@example.com>\r\nDATA\r\n"
INBOX_SCHEMA = json.loads((ROOT / "docs" / "schema" / "inbox.json").read_text(encoding="utf-8"))


class ProxiedRelay(Relay):
    """An SMTP server with a plaintext and an implicit TLS port, which trusts headers from ``PROXY``.

    Attributes:
        secure_port: The implicit TLS port.
        pem: The certificate and key for relay.test.
        trust: A client TLS context that trusts the certificate.
    """

    def __init__(self, directory: Path, **options: object) -> None:
        authority = trustme.CA()
        self.pem = directory / "relay.pem"
        authority.issue_cert("relay.test", FRONT).private_key_and_cert_chain_pem.write_to_path(str(self.pem))
        self.trust = ssl.create_default_context()
        authority.configure_trust(self.trust)
        self.secure_port = free_port()
        self.queue = f"embedded://{directory / 'queue'}"
        defaults: dict[str, object] = {
            "smtp_secure_port": self.secure_port, "smtp_certificate": self.pem, "smtp_key": self.pem,
            "smtp_threads": 1, "smtp_range": CLIENT, "smtp_proxy": PROXY, "smtp_mappable_ips": FRONT,
        }  # fmt: skip
        super().__init__(directory, self.queue, command="receive")
        self.options |= {key.replace("_", "-"): value for key, value in (defaults | options).items()}


class Inbox:
    """The messages that the relay has published."""

    def __init__(self, messages: Iterator[Any]) -> None:
        self._messages = messages

    def next(self) -> dict[str, Any]:
        """Wait for the next message, validate it against the schema, and return its JSON without the content."""
        message = next(self._messages)
        message.ack()
        properties = {name: value for name, value in message.items() if name != "mime"}
        assert [error.message for error in Draft202012Validator(INBOX_SCHEMA).iter_errors(dict(message))] == []
        return properties


@contextlib.contextmanager
def running(target: ProxiedRelay) -> Iterator[tuple[ProxiedRelay, Inbox]]:
    """Run *target* and consume its inbox."""
    try:
        target.start()
        target.wait_ready()
        with connect(target.queue) as queues:
            yield target, Inbox(queues.consume("inbox"))
    finally:
        target.cleanup()


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[ProxiedRelay, Inbox]]:
    with running(ProxiedRelay(tmp_path_factory.mktemp("relay"))) as relay_and_inbox:
        yield relay_and_inbox


@pytest.fixture(scope="module")
def open_relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[ProxiedRelay, Inbox]]:
    """A relay that accepts clients from any IP."""
    with running(ProxiedRelay(tmp_path_factory.mktemp("open"), smtp_range="0.0.0.0/0;::/0")) as relay_and_inbox:
        yield relay_and_inbox


class RawClient:
    """An SMTP client that first sends arbitrary bytes."""

    def __init__(self, port: int, preamble: bytes, *, source: str = PROXY, by_byte: bool = False) -> None:
        self._sock = socket.create_connection(("127.0.0.1", port), 60, source_address=(source, 0))
        self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.port = self._sock.getsockname()[1]
        for block in [preamble[at : at + 1] for at in range(len(preamble))] if by_byte else [preamble]:
            self._sock.sendall(block)
        self._file = self._sock.makefile("rb")

    def __enter__(self) -> RawClient:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()
        self._sock.close()

    def reply(self) -> str:
        """Return the code of the next reply, or an empty string if the server closed the connection."""
        with contextlib.suppress(ConnectionResetError):
            while line := self._file.readline():
                if line[3:4] != b"-":
                    return line[:3].decode()
        return ""

    def send(self, data: bytes) -> None:
        self._sock.sendall(data)

    def send_message(self) -> None:
        """Send one whole message, after the greeting."""
        for line in MESSAGE.splitlines(keepends=True):
            self.send(line)
            assert self.reply() in ("250", "354")
        self.send(b"Subject: hello\r\n\r\nit works\r\n.\r\n")
        assert self.reply() == "250"


# Hand-written headers.


@pytest.mark.parametrize("case", cases("proxy/proxy"), ids=lambda case: str(case["id"]))
def test_valid_proxy_header_sets_client_address_in_inbox_json_and_invalid_one_disconnects(
    open_relay: tuple[ProxiedRelay, Inbox], case: dict[str, Any]
) -> None:
    target, inbox = open_relay
    expect, preamble = case["expect"], bytes.fromhex(case["hex"])
    with RawClient(target.port, preamble, by_byte="send" in case) as client:
        assert client.reply() == ("220" if expect["ok"] else "")
        if not expect["ok"]:
            return
        if preamble.endswith(b"EHLO x.test\r\n"):
            assert client.reply() == "250"
        client.send_message()
        found = inbox.next()["connection"]
        if expect["src"] is None:
            expected: tuple[object, ...] = (PROXY, client.port, "127.0.0.1", target.port)
        else:
            expected = (expect["src"], expect["src_port"], expect["dst"], expect["dst_port"])
        assert (found["remote-ip"], found["remote-port"], found["local-ip"], found["local-port"]) == expected
        assert found["proxy"] == {"ip": PROXY, "port": client.port}
        assert found["secure"] is (case["id"] == "v2-tcp4-tlvs")


@pytest.mark.parametrize("header", [V1, V2], ids=["v1", "v2"])
def test_implicit_tls_works_when_proxy_header_and_client_hello_share_a_segment(
    relay: tuple[ProxiedRelay, Inbox], header: bytes
) -> None:
    target, inbox = relay
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    session = target.trust.wrap_bio(incoming, outgoing, server_hostname="relay.test")
    with pytest.raises(ssl.SSLWantReadError):
        session.do_handshake()
    with RawClient(target.secure_port, header + outgoing.read()) as client:

        def until_done(step: Any, *arguments: Any) -> Any:
            while True:
                try:
                    result = step(*arguments)
                except ssl.SSLWantReadError:
                    incoming.write(client._sock.recv(65536))
                else:
                    client.send(outgoing.read())
                    return result

        until_done(session.do_handshake)
        reply = b""
        for line in [b"", *MESSAGE.splitlines(keepends=True), b"Subject: hello\r\n\r\nhello\r\n.\r\n"]:
            if line:
                until_done(session.write, line)
            reply = until_done(session.read, 65536)
        assert reply.startswith(b"250")
    found = inbox.next()
    assert found["connection"]["remote-ip"] == CLIENT
    assert found["connection"]["secure"] is True
    assert found["ips"] == [FRONT]


@pytest.mark.parametrize("header", [V1, V2], ids=["v1", "v2"])
def test_proxy_header_from_untrusted_client_is_an_unknown_command(
    relay: tuple[ProxiedRelay, Inbox], header: bytes
) -> None:
    """The inbox JSON keeps the client's real address."""
    target, inbox = relay
    with RawClient(target.port, b"", source=CLIENT) as client:
        assert client.reply() == "220"
        forged = header.replace(b"127.0.0.3", b"192.0.2.66").replace(bytes([127, 0, 0, 3]), bytes([192, 0, 2, 66]))
        client.send(forged + b"\r\n")
        client.send(b"NOOP\r\n")
        replies = []
        while (reply := client.reply()) != "250":
            replies.append(reply)
        assert set(replies) == {"500"}
        client.send_message()
        found = inbox.next()["connection"]
        assert (found["remote-ip"], found["remote-port"], found["local-ip"]) == (CLIENT, client.port, "127.0.0.1")
        assert "proxy" not in found


def test_ip_allowlist_checks_client_address_from_proxy_header_not_address_of_proxy(
    relay: tuple[ProxiedRelay, Inbox],
) -> None:
    """The allowlist is ``smtp-range``. The proxy's own LOCAL connections, such as health checks, are accepted."""
    target, inbox = relay
    with RawClient(target.port, V1.replace(b"127.0.0.3", b"127.0.0.9")) as client:
        assert client.reply() == "554"
    with RawClient(target.port, b"PROXY UNKNOWN\r\n") as client:
        assert client.reply() == "554"
    with RawClient(target.secure_port, V1.replace(b"127.0.0.3", b"127.0.0.9")) as client:
        assert client.reply() == ""
    with RawClient(target.port, LOCAL) as client:
        assert client.reply() == "220"
        client.send_message()
        assert inbox.next()["connection"]["remote-ip"] == PROXY
    refused = wait_until(
        lambda: [event for event in target.events("session.refused") if event["peer_ip"] == "127.0.0.9"],
        "the rejection to be logged",
    )
    assert (refused[0]["proxy_ip"], refused[0]["reply_code"]) == (PROXY, 554)


def slow_proxies_fill_all_slots(target: ProxiedRelay) -> bool:
    """Return whether a third connection gets 421 while two others have not finished their PROXY headers."""
    with RawClient(target.port, b"PROXY"), RawClient(target.secure_port, b""), RawClient(target.port, V2) as third:
        return third.reply() == "421"


def is_greeted(target: ProxiedRelay) -> bool:
    """Return whether a new client gets a 220 greeting."""
    with RawClient(target.port, V2) as client:
        return client.reply() == "220"


def test_invalid_and_slow_proxy_headers_release_their_connection_slots(tmp_path: Path) -> None:
    """Each invalid header is logged and counted. A slow proxy occupies a slot until it times out."""
    with running(ProxiedRelay(tmp_path, smtp_connections_in=2, smtp_connections_wait=0)) as (target, _):
        for preamble in (b"EHLO x.test\r\n", b"PROXY \r\n", b"\r\n\r\nEHLO", LOCAL[:12] + b"\x11\x00\x00\x00"):
            for port in (target.port, target.secure_port):
                with RawClient(port, preamble) as client:
                    assert client.reply() == ""
        wait_until(lambda: len(target.events("proxy.refused")) == 8, "each rejection to be logged")
        assert {event["peer_ip"] for event in target.events("proxy.refused")} == {PROXY}
        with RawClient(target.secure_port, b"") as slow:
            assert slow.reply() == ""  # closed after the header timeout
        wait_until(lambda: slow_proxies_fill_all_slots(target), "two slow proxies to fill both slots")
        wait_until(lambda: is_greeted(target), "a client to be greeted again")
        with urllib.request.urlopen(f"http://127.0.0.1:{target.metrics_port}/metrics", timeout=MAX_WAIT_S) as page:
            assert re.search(rb"mtaq_proxy_headers_refused_total (9|[1-9][0-9]+)\.0", page.read())


# A real HAProxy.


class Frontends:
    """HAProxy frontends for *target*, one for each PROXY protocol variant."""

    def __init__(self, target: ProxiedRelay) -> None:
        self.configuration = DEFAULTS
        self.listens: dict[str, tuple[str, int]] = {}
        ssl_bind = f"ssl crt {target.pem}"
        for name, bind, port, options in (
            ("v1", "", target.port, "send-proxy"),
            ("v2", "", target.port, "send-proxy-v2"),
            ("v1-tls", "", target.secure_port, "send-proxy"),
            ("v2-tls", "", target.secure_port, "send-proxy-v2"),
            ("ssl-cn", ssl_bind, target.port, "send-proxy-v2-ssl-cn"),
            ("ssl-cipher", ssl_bind, target.port, "send-proxy-v2 proxy-v2-options ssl,ssl-cipher,crc32c,unique-id"),
        ):
            self.listens[name] = (FRONT, free_port(FRONT))
            self.configuration += (
                f"listen {name}\n    bind {FRONT}:{self.listens[name][1]} {bind}\n"
                f"    unique-id-format %{{+X}}o%ci:%cp\n    server mtaq 127.0.0.1:{port} {options}\n"
            )


@pytest.fixture(scope="module")
def frontends(relay: tuple[ProxiedRelay, Inbox], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Frontends]:
    """An HAProxy in front of the shared relay."""
    found = Frontends(relay[0])
    with Haproxy(tmp_path_factory.mktemp("haproxy"), found.configuration, listens=tuple(found.listens.values())):
        yield found


class SentMessage:
    """Sends one message to a frontend. *tls_mode* is ``plain``, ``starttls`` or ``tls``."""

    def __init__(self, target: ProxiedRelay, address: tuple[str, int], tls_mode: str) -> None:
        source = (CLIENT, 0)
        if tls_mode == "tls":
            client: smtplib.SMTP = smtplib.SMTP_SSL(
                *address, timeout=MAX_WAIT_S, source_address=source, context=target.trust, local_hostname="client.test"
            )
        else:
            client = smtplib.SMTP(*address, timeout=MAX_WAIT_S, source_address=source, local_hostname="client.test")
        with client:
            client.ehlo()
            if tls_mode == "starttls":
                client.starttls(context=target.trust)
                client.ehlo()
            assert client.sock is not None
            self.port = client.sock.getsockname()[1]
            self.offers_starttls = client.has_extn("starttls")
            client.sendmail("ada@example.org", ["grace@example.com"], b"Subject: hello\r\n\r\nit works\r\n")


@pytest.mark.parametrize(
    ("front", "tls_mode"),
    [("v1", "plain"), ("v2", "plain"), ("v1", "starttls"), ("v2", "starttls"), ("v1-tls", "tls"), ("v2-tls", "tls")],
)
@pytest.mark.usefixtures("frontends")
class TestBehindHaproxy:
    """HAProxy passes the TCP stream through."""

    pytestmark = needs_haproxy

    def test_inbox_json_has_client_frontend_and_proxy_addresses(
        self, relay: tuple[ProxiedRelay, Inbox], frontends: Frontends, front: str, tls_mode: str
    ) -> None:
        target, inbox = relay
        sent = SentMessage(target, frontends.listens[front], tls_mode)
        found = inbox.next()
        connection = found["connection"]
        assert (connection["remote-ip"], connection["remote-port"]) == (CLIENT, sent.port)
        assert (connection["local-ip"], connection["local-port"]) == frontends.listens[front]
        assert connection["proxy"]["ip"] == PROXY
        assert connection["secure"] is (tls_mode != "plain")
        assert sent.offers_starttls is (tls_mode == "plain")
        assert found["ips"] == [FRONT]


@pytest.mark.parametrize(("front", "cipher"), [("ssl-cn", ""), ("ssl-cipher", "TLS_AES_256_GCM_SHA384")])
class TestBehindTlsTerminatingHaproxy:
    """HAProxy terminates TLS."""

    pytestmark = needs_haproxy

    def test_tls_terminated_by_proxy_marks_session_secure_and_hides_starttls(
        self, relay: tuple[ProxiedRelay, Inbox], frontends: Frontends, front: str, cipher: str
    ) -> None:
        target, inbox = relay
        sent = SentMessage(target, frontends.listens[front], "tls")
        connection = inbox.next()["connection"]
        assert connection["secure"] is True
        assert connection["tls"] == {"version": "TLSv1.3", "cipher": cipher}
        assert connection["remote-ip"] == CLIENT
        assert not sent.offers_starttls


# The examples in the guide.

GUIDE = section("inbound-smtp.md", "PROXY protocol")


class TestProxyProtocolGuide:
    """The guide's examples run unchanged, except for their addresses."""

    pytestmark = needs_haproxy

    def test_documented_haproxy_configuration_accepts_mail_and_health_checks(self, tmp_path: Path) -> None:
        target = ProxiedRelay(tmp_path)
        [configuration] = blocks(GUIDE)
        ports = {name: free_port(FRONT) for name in ("smtp", "smtps", "terminated")}
        for old, new in (
            ("smtp-port: 25\n", f"smtp-port: {target.port}\n"),
            ("smtp-secure-port: 465\n", f"smtp-secure-port: {target.secure_port}\n"),
            ("10.0.0.5", PROXY),
            ("198.51.100.0/24", CLIENT),
            ("192.0.2.10", FRONT),
        ):
            assert old in configuration
            configuration = configuration.replace(old, new)
        for line in configuration.splitlines():
            key, _, value = line.partition(": ")
            target.options[key] = value
        passthrough, terminating = blocks(GUIDE, "haproxy")
        passthrough, terminating = (
            text.replace("10.0.0.11:25", f"127.0.0.1:{target.port}")
            .replace("10.0.0.11:465", f"127.0.0.1:{target.secure_port}")
            .replace("192.0.2.10:25", f"{FRONT}:{ports['smtp']}")
            .replace("/etc/haproxy/mail.example.com.pem", str(target.pem))
            for text in (passthrough, terminating)
        )
        passthrough = passthrough.replace("192.0.2.10:465", f"{FRONT}:{ports['smtps']}")
        terminating = terminating.replace("192.0.2.10:465", f"{FRONT}:{ports['terminated']}").replace(
            "smtps", "terminated"
        )
        with running(target) as (_, inbox):
            listens = tuple((FRONT, port) for port in ports.values())
            with Haproxy(tmp_path, passthrough + terminating, listens=listens):
                for name, tls_mode in (("smtp", "starttls"), ("smtps", "tls"), ("terminated", "tls")):
                    SentMessage(target, (FRONT, ports[name]), tls_mode)
                    found = inbox.next()
                    assert found["connection"]["remote-ip"] == CLIENT
                    assert found["connection"]["secure"] is True
                    assert "ips" not in found  # the frontend's IP is in smtp-unmappable-ips
                checks = wait_until(
                    lambda: [e for e in target.events("session.closed") if e.get("helo") == "haproxy.example.com"],
                    "a health check",
                )
                assert (checks[0]["peer_ip"], checks[0]["proxy_ip"]) == (PROXY, PROXY)
