"""The SMTP server frees the connection slots of clients that abort, stall or exceed the limit."""

from __future__ import annotations

import contextlib
import socket
import ssl
import struct
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trustme

from tests.support.instance import Relay, free_port, wait_until
from tests.support.raw_smtp import RawSmtpClient
from tests.support.waiting import MAX_WAIT_S

#: The start of a TLS record that is never completed.
PARTIAL_CLIENT_HELLO = b"\x16\x03\x01\x02\x00"
MAX_CONNECTIONS = 3


class LimitedRelay(Relay):
    """An SMTP server with three connection slots, short timeouts and an implicit TLS port (``secure_port``)."""

    def __init__(self, directory: Path, **options: object) -> None:
        pem = directory / "both.pem"
        trustme.CA().issue_cert("relay.test").private_key_and_cert_chain_pem.write_to_path(str(pem))
        self.secure_port = free_port()
        defaults: dict[str, object] = {
            "smtp_secure_port": self.secure_port, "smtp_certificate": pem, "smtp_key": pem, "smtp_threads": 1,
            "smtp_connections_in": MAX_CONNECTIONS, "smtp_connections_wait": 1, "smtp_timeout": 2,
        }  # fmt: skip
        super().__init__(directory, f"embedded://{directory / 'queue'}", command="receive")
        self.options |= {key.replace("_", "-"): value for key, value in (defaults | options).items()}

    def sessions_open(self) -> float:
        """Return the ``mtaq_sessions_open`` metric."""
        with urllib.request.urlopen(f"http://127.0.0.1:{self.metrics_port}/metrics", timeout=MAX_WAIT_S) as page:
            [line] = [line for line in page.read().splitlines() if line.startswith(b"mtaq_sessions_open ")]
        return float(line.split()[1])

    def assert_all_slots_free(self) -> None:
        """Check that ``MAX_CONNECTIONS`` clients can connect at once, and that no error was logged."""
        wires: list[RawSmtpClient] = []

        def fill() -> bool:
            while len(wires) < MAX_CONNECTIONS:
                wire = RawSmtpClient(self.port)
                if not wire.greeting.startswith("220"):
                    wire.close()
                    return False
                wires.append(wire)
            return True

        try:
            wait_until(fill, "all slots to be free", 15)
        finally:
            for wire in wires:
                wire.close()
        wait_until(lambda: self.sessions_open() == 0, "the session gauge to reach zero", 15)
        errors = [event for event in self.events() if event["event"] in ("bug", "library", "worker.died")]
        assert errors == []


@pytest.fixture
def relay(tmp_path: Path) -> Iterator[LimitedRelay]:
    relay = LimitedRelay(tmp_path)
    try:
        relay.start()
        relay.wait_ready()
        yield relay
    finally:
        relay.cleanup()


def reset(client: socket.socket) -> None:
    """Close with RST."""
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()


def connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), 30)


def begin_starttls(port: int) -> socket.socket:
    """Connect and send STARTTLS, but do not start the handshake."""
    client = connect(port)
    file = client.makefile("rb")
    file.readline()
    client.sendall(b"EHLO client.test\r\n")
    while file.readline()[3:4] == b"-":
        pass
    client.sendall(b"STARTTLS\r\n")
    assert file.readline().startswith(b"220")
    file.close()
    return client


ABORTS: dict[str, Callable[[socket.socket], None]] = {
    "close": socket.socket.close,
    "reset": reset,
    "half-close": lambda client: client.shutdown(socket.SHUT_WR),
    "garbage": lambda client: client.sendall(b"EHLO again.test\r\n" * 9),
    "silence": lambda client: None,
}


@pytest.mark.parametrize("secure", [False, True])
def test_aborted_tls_handshake_releases_connection_slot(relay: LimitedRelay, secure: bool) -> None:
    for abort in ABORTS.values():
        for prefix in (b"", PARTIAL_CLIENT_HELLO):
            clients = [
                connect(relay.secure_port) if secure else begin_starttls(relay.port) for _ in range(MAX_CONNECTIONS)
            ]
            for client in clients:
                client.sendall(prefix)
                abort(client)
            relay.assert_all_slots_free()
            for client in clients:
                client.close()
    assert relay.stop() == 0
    assert "Traceback" not in relay.log.read_text()


def test_implicit_tls_client_over_connection_limit_is_closed_before_handshake(relay: LimitedRelay) -> None:
    """Otherwise it could keep a connection open without holding a slot."""
    held = [RawSmtpClient(relay.port) for _ in range(MAX_CONNECTIONS)]
    with connect(relay.secure_port) as client:
        client.sendall(PARTIAL_CLIENT_HELLO)
        with contextlib.suppress(ConnectionResetError):
            assert client.recv(100) == b""
    for wire in held:
        wire.close()
    relay.assert_all_slots_free()


@pytest.mark.parametrize("where", ["greeting", "data", "bdat", "tls"])
def test_idle_client_gets_421_after_smtp_timeout_at_every_stage(relay: LimitedRelay, where: str) -> None:
    envelope = b"EHLO client.test\r\nMAIL FROM:<ada@example.org>\r\nRCPT TO:<grace@example.com>\r\n"
    client = connect(relay.secure_port if where == "tls" else relay.port)
    if where == "tls":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        client = context.wrap_socket(client)
    else:
        client.recv(4096, socket.MSG_PEEK)  # wait for the greeting, so as not to count as an early talker
        client.sendall(
            {"greeting": b"", "data": envelope + b"DATA\r\nSubj", "bdat": envelope + b"BDAT 99\r\nSubj"}[where]
        )
    received = b""
    while block := client.recv(4096):
        received += block
    assert received.splitlines()[-1].startswith(b"421 4.4.2")
    client.close()
    relay.assert_all_slots_free()
