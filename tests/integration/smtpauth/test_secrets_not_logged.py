"""No password or configured secret appears in anything that a relay writes, at any log level.

Clients authenticate with every mechanism, with correct and incorrect passwords. Authentication backends, hooks, the
broker and the database are either down or echo their input. The logs, command output, process lists, environments,
metrics and all written files are then searched for each secret in plain, percent-encoded, base64 and hex form.

The exceptions and reprs of the backends are covered by ``test_backend_password_leaks.py``.
"""

from __future__ import annotations

import base64
import os
import socket
import socketserver
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import quote, quote_plus

import pytest
import trustme

from tests.support.cli import run_cli
from tests.support.instance import Relay, free_port, wait_until
from tests.support.raw_smtp import RawSmtpClient
from tests.support.waiting import MAX_WAIT_S
from tests.unit.protocols.smtp.test_scram import client_final

CONTENT = b"Subject: hello\r\n\r\nhello\r\n"

#: One secret per purpose. They remain distinguishable in every encoding.
SECRETS = {
    word: f"{word}@Zeph1r/2wells+{number}?"
    for number, word in enumerate(
        ("right", "wrong", "radius", "query", "hook", "hookkey", "step", "broker", "database", "typed", "content")
    )
}
CORRECT_PASSWORD, WRONG_PASSWORD = SECRETS["right"], SECRETS["wrong"]


def encodings(secret: str) -> Iterator[bytes]:
    """Yield the encodings in which *secret* could leak."""
    raw = secret.encode()
    yield raw
    yield quote(secret, safe="").encode()
    yield quote(secret).encode()
    yield quote_plus(secret).encode()
    yield raw.hex().encode()
    for before in range(3):  # base64 depends on the secret's offset within a longer text
        encoded = base64.b64encode(b"\0" * before + raw)
        whole = encoded[4 * -(-before // 3) : 4 * ((before + len(raw)) // 3)]
        yield whole
        yield whole.replace(b"+", b"-").replace(b"/", b"_")


@pytest.mark.parametrize("secret", SECRETS.values(), ids=SECRETS.keys())
def test_leak_detector_finds_secret_in_every_encoding(secret: str) -> None:
    """Otherwise the other tests in this file would prove nothing."""
    texts = [f"x{secret}".encode(), quote(secret, safe="").encode(), f"\0ada\0{secret}".encode().hex().encode()]
    texts += [base64.b64encode(f"{before}{secret} after".encode()) for before in ("", "a", "ab", "\0ada\0")]
    for text in texts:
        assert find_secrets(text) == {secret}


def find_secrets(text: bytes) -> set[str]:
    """Return the secrets that occur in *text*."""
    return {secret for secret in SECRETS.values() if any(encoding in text for encoding in encodings(secret))}


class Echo(socketserver.BaseRequestHandler):
    """Echoes its input. An HTTP request gets an error response that quotes it."""

    def handle(self) -> None:
        if isinstance(self.request, tuple):
            data, sock = self.request
            sock.sendto(data, self.client_address)
            return
        data = self.request.recv(65_536)
        if data[:4] in (b"GET ", b"POST"):
            data = b"HTTP/1.1 599 " + data.replace(b"\r\n", b" ") + b"\r\n\r\n" + data
        self.request.sendall(data)


@contextmanager
def echo_server() -> Iterator[int]:
    """Run ``Echo`` on the same TCP and UDP port."""
    with ExitStack() as stack:
        tcp = stack.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo))
        port = tcp.server_address[1]
        udp = stack.enter_context(socketserver.ThreadingUDPServer(("127.0.0.1", port), Echo))
        for server in (tcp, udp):
            server.daemon_threads = True
            threading.Thread(target=server.serve_forever, daemon=True).start()
            stack.callback(server.shutdown)
        yield port


LOGIN_SCRIPT = "#!/bin/sh\ncat; cat >&2; read x; kill -9 $$\n"


def options(directory: Path, port: int, relay: Relay, extra_ports: list[int], log_format: str) -> dict[str, object]:
    """Return settings with a secret in every key that can hold one. *port* is the port of all backends."""
    pem, login, secret = (
        directory / "both.pem",
        directory / "login",
        {name: quote(s, safe="") for name, s in SECRETS.items()},
    )
    trustme.CA().issue_cert("relay.test").private_key_and_cert_chain_pem.write_to_path(str(pem))
    login.write_text(LOGIN_SCRIPT)
    login.chmod(0o755)
    (directory / "users").write_bytes(b"ada\n\xff:\xff\nada:$6$x\n")
    hardcoded_port, backends_port, secure_port = extra_ports
    return {
        "smtp-port": f"{relay.port},{hardcoded_port},{backends_port}", "smtp-secure-port": secure_port,
        "smtp-certificate": pem, "smtp-key": pem, "log-level": "debug", "log-format": log_format,
        "smtp-auth-failures": 1000, "smtp-protection": "false", "rabbitmq-refused": "refused",
        f"smtp-auth@{hardcoded_port}": f"hardcoded://ada:{secret['right']}",
        f"smtp-auth@{secure_port}": f"hardcoded://ada:{secret['right']}",
        f"smtp-auth@{backends_port}": " ".join((
            f"ldap://127.0.0.1:{port}/dc=example", f"ldaps://127.0.0.1:{port}/dc=example",
            f"radius://mtaq:{secret['radius']}@127.0.0.1:{port}", f"http://127.0.0.1:{port}/?key={secret['query']}",
            f"https://127.0.0.1:{port}/", f"file://{directory}/users", f"exec://{login}",
            *(["users://nobody-known"] if os.access("/etc/shadow", os.R_OK) else []),
        )),
        f"smtp-relay@{hardcoded_port}": "range", f"smtp-relay@{secure_port}": "range",
        f"smtp-relay@{backends_port}": "range",
        f"smtp-hook@{backends_port}": f"http://hook:{secret['hook']}@127.0.0.1:{port}/?key={secret['hookkey']}",
        f"smtp-pipeline@{relay.port}": f"http://step:{secret['step']}@127.0.0.1:{port}/",
    }  # fmt: skip


def log_in(wire: RawSmtpClient, password: str) -> list[str]:
    """Try every mechanism with *password*; return the last replies."""
    plain, ada, encoded_password = (
        base64.b64encode(text.encode()).decode() for text in (f"\0ada\0{password}", "ada", password)
    )
    replies = [wire.say(f"AUTH PLAIN {plain}")]
    if replies[0].startswith("235"):
        return replies
    wire.say("AUTH PLAIN")
    replies.append(wire.say(plain))
    wire.say("AUTH LOGIN")
    wire.say(ada)
    replies.append(wire.say(encoded_password))
    wire.say("AUTH LOGIN")  # the password as the user name, a common mistake
    wire.say(encoded_password)
    replies.append(wire.say(encoded_password))
    wire.say(f"AUTH PLAIN {plain[:-2]}!")
    wire.say(f"AUTH {encoded_password}")
    wire.say(encoded_password)
    return replies


def log_in_by_scram(wire: RawSmtpClient, password: str) -> str:
    """Try SCRAM with *password*; return the last reply."""
    first = "n,,n=ada,r=fyko+d2lbbFgONRv9qkxdawL"
    challenge = wire.say("AUTH SCRAM-SHA-256 " + base64.b64encode(first.encode()).decode())
    final = client_final(password, first, base64.b64decode(challenge.removeprefix("334 ")))
    reply = wire.say(base64.b64encode(final))
    return wire.say("") if reply.startswith("334") else reply


def connect_with_starttls(port: int) -> RawSmtpClient:
    """Connect, negotiate STARTTLS and send EHLO again."""
    wire = RawSmtpClient(port)
    wire.say("EHLO client.test")
    wire.start_tls()
    wire.say("EHLO client.test")
    return wire


def send(wire: RawSmtpClient, content: bytes = CONTENT) -> str:
    """Send a message; return the last reply."""
    for command in ("MAIL FROM:<ada@example.org>", "RCPT TO:<grace@example.com>"):
        reply = wire.say(command)
        if not reply.startswith("250"):
            return reply
    return wire.data(content)


def mtaq(*arguments: str, given: str = "") -> bytes:
    """Run an ``mtaq`` command and return its stdout and stderr."""
    result = run_cli(*arguments, given=given.encode())
    return (result.stdout + result.stderr).encode()


def processes_of(relay: Relay) -> list[int]:
    """Return the PIDs of the supervisor and its children."""
    assert relay.process is not None
    children = Path(f"/proc/{relay.process.pid}/task/{relay.process.pid}/children").read_text().split()
    return [relay.process.pid, *map(int, children)]


def process_details(relay: Relay) -> bytes:
    """Return the command line, environment and name of each process."""
    files = [Path(f"/proc/{pid}/{name}") for pid in processes_of(relay) for name in ("cmdline", "environ", "comm")]
    return b"\n".join(path.read_bytes() for path in files)


def metrics_pages(relay: Relay) -> bytes:
    """Return every page of ``metrics-port``."""
    pages = b""
    for page in ("metrics", "ready", "live"):
        with urllib.request.urlopen(f"http://127.0.0.1:{relay.metrics_port}/{page}", timeout=MAX_WAIT_S) as reply:
            pages += reply.read()
    return pages


def written_files(directory: Path, relay: Relay) -> dict[Path, bytes]:
    """Return the content of every file that an instance wrote: logs, queues, state, counters, metrics."""
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and path != relay.configuration}


#: Only processes with a real startup have their own command line and environment in /proc.
VARIANTS = [pytest.param("json", True, marks=pytest.mark.real_startup), ("console", False)]


@pytest.mark.parametrize(("log_format", "servers_echo"), VARIANTS)
def test_smtp_auth_and_failing_backends_leak_no_secrets_to_logs_or_files(
    tmp_path: Path, log_format: str, servers_echo: bool
) -> None:
    with ExitStack() as stack:
        port = stack.enter_context(echo_server()) if servers_echo else free_port()
        relay = Relay(tmp_path, f"embedded://{tmp_path / 'queue'}", command="receive", smtp_threads=1)
        stack.callback(relay.cleanup)
        hardcoded_port, backends_port, secure_port = extra_ports = [free_port() for _ in range(3)]
        relay.options |= options(tmp_path, port, relay, extra_ports, log_format)
        relay.start()
        relay.wait_ready()
        with connect_with_starttls(hardcoded_port) as wire, connect_with_starttls(backends_port) as other:
            assert {reply[:3] for reply in log_in(wire, WRONG_PASSWORD)} == {"535"}
            assert log_in_by_scram(wire, WRONG_PASSWORD).startswith("535")
            assert log_in_by_scram(wire, CORRECT_PASSWORD).startswith("235")
            plain = base64.b64encode(f"\0ada\0{CORRECT_PASSWORD}".encode()).decode()
            assert other.say(f"AUTH PLAIN {plain}").startswith("454 4.7.0")
            assert send(other).startswith("451 4.7.1")  # the hook
        with connect_with_starttls(hardcoded_port) as wire:
            assert log_in(wire, CORRECT_PASSWORD)[0].startswith("235 2.7.0")
            assert send(wire).startswith("250")
            assert send(wire, b"x-mq-tags: a\r\n" + CONTENT).startswith("550")
        with RawSmtpClient(relay.port) as unencrypted:  # sends credentials without STARTTLS
            unencrypted.say("EHLO client.test")
            log_in(unencrypted, SECRETS["typed"])
            assert send(unencrypted, f"X-Secret: {SECRETS['content']}\r\n\r\n".encode() + CONTENT).startswith(
                "451 4.7.1"
            )
        with socket.create_connection(("127.0.0.1", secure_port), 30) as plaintext_client:
            plaintext_client.sendall(f"EHLO a\r\nAUTH PLAIN {SECRETS['typed']}\r\n".encode())
        output = [process_details(relay), metrics_pages(relay)]
        configuration = ("--config", str(relay.configuration))
        output += [mtaq("config", command, *configuration) for command in ("show", "check")]
        for number, password in (
            (hardcoded_port, CORRECT_PASSWORD),
            (hardcoded_port, WRONG_PASSWORD),
            (backends_port, WRONG_PASSWORD),
        ):
            command = ("check-auth", "ada", "--password-stdin", "--port", str(number))
            output.append(mtaq(*command, *configuration, given=f"{password}\n"))
        relay.options["smtp-maxsize"] = "1MB"
        relay.write_configuration()
        output.append(mtaq("reload", *configuration))
        wait_until(lambda: b"smtp-maxsize" in relay.log.read_bytes(), "the reload")
        assert relay.stop() == 0
        assert b": accepted" in b"".join(output)
        assert b"login.back_end_lost" in relay.log.read_bytes()
        assert b"hook.failed" in relay.log.read_bytes()
        assert find_secrets(b"\n".join(output)) == set()
        for path, written in written_files(tmp_path, relay).items():
            assert find_secrets(written) == set(), path


@pytest.mark.parametrize("part", ["broker", "database"])
@pytest.mark.parametrize(("log_format", "servers_echo"), VARIANTS)
def test_broker_and_database_connection_errors_leak_no_password(
    tmp_path: Path, part: str, log_format: str, servers_echo: bool
) -> None:
    with ExitStack() as stack:
        port = stack.enter_context(echo_server()) if servers_echo else free_port()
        relay = Relay(
            tmp_path, f"embedded://{tmp_path}/queue", smtp_threads=1, log_level="debug", log_format=log_format
        )
        location = f"mtaq:{quote(SECRETS[part], safe='')}@127.0.0.1:{port}/mtaq"
        if part == "broker":
            relay.options["rabbitmq-address"] = f"amqp://{location}"
        else:
            relay.options["database-address"] = f"postgresql://{location}"
        stack.callback(relay.cleanup)
        relay.start()
        lost = b"broker.lost" if part == "broker" else b"state.lost"
        wait_until(lambda: lost in relay.log.read_bytes(), "the outage to be logged")
        configuration = ("--config", str(relay.configuration))
        output = [process_details(relay)] + [mtaq("config", command, *configuration) for command in ("show", "check")]
        output.append(mtaq("block", "list", *configuration))
        assert relay.stop() == 0
        assert b"mtaq:***@" in b"".join(output)
        assert find_secrets(b"\n".join(output)) == set()
        for path, written in written_files(tmp_path, relay).items():
            assert find_secrets(written) == set(), path


SECRET = SECRETS["typed"]
INVALID_LINES = [
    f"smtp-auth: hardcoded://ada{SECRET}",
    f"smtp-auth: hardcoded://ada:{SECRET}:x",
    f"smtp-auth: radius://mtaq:{SECRET}@",
    f"smtp-auth: ldap://ada:{quote(SECRET, safe='')}@127.0.0.1/dc=x",
    f"smtp-auth: http://ada:{quote(SECRET, safe='')}@127.0.0.1/",
    f"smtp-auth: {SECRET}",
    f"smtp-auth: hardcoded://ada:{SECRET}%",
    f"rabbitmq-address: amqp://mtaq:{quote(SECRET, safe='')}@127.0.0.1:port/",
    f"rabbitmq-address: amqpx://mtaq:{quote(SECRET, safe='')}@127.0.0.1/",
    f"rabbitmq-address: {SECRET}",
    f"database-address: mysql://mtaq:{quote(SECRET, safe='')}@127.0.0.1/x",
    f"database-address: {SECRET}",
    f"smtp-hook: http://hook:{quote(SECRET, safe='')}@127.0.0.1:port/",
    f"smtp-hook: ftp://hook:{quote(SECRET, safe='')}@127.0.0.1/",
    f"smtp-pipeline: parse-full,http://hook:{quote(SECRET, safe='')}@:0/,what",
]


@pytest.mark.parametrize("line", INVALID_LINES, ids=range(len(INVALID_LINES)))
def test_configuration_error_does_not_quote_password_from_invalid_line(tmp_path: Path, line: str) -> None:
    path = tmp_path / "mtaq.conf"
    path.write_text(f"smtp-port: 2525\n{line}\n")
    for command in (("config", "check"), ("config", "show"), ("receive",)):
        output = mtaq(*command, "--config", str(path))
        assert f"{path}:2: {line.partition(':')[0]}: ".encode() in output
        assert find_secrets(output) == set()
