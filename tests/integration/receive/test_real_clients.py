"""Real mail clients send through every port, directly and through HAProxy.

Each test sends one message with one client on one route, and checks the connection details in the inbox JSON.
"""

from __future__ import annotations

import json
import os
import shutil
import smtplib
import subprocess
import uuid
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import pytest

from tests.benchmarks.postfix import Postfix, can_run_postfix
from tests.support.directories import public_directory
from tests.support.haproxy import DEFAULTS, PROGRAM, Haproxy
from tests.support.inbound_relay import EXCHANGER, PASSWORD, SUBMISSION, USER, InboundRelay, messages
from tests.support.instance import free_port, wait_until
from tests.support.programs import program_path
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.peers

#: Debian's Node.js packages, which other Node.js builds do not find by default.
NODE_PATH = "/usr/share/nodejs"

#: HAProxy's listening IP and its source IP.
FRONT, PROXY = "127.0.0.4", "127.0.0.7"

#: A backend with a plaintext password, so that SCRAM is offered too.
LOGINS = f"hardcoded://{USER}:{PASSWORD.replace(' ', '%20').replace(',', '%2C')}"

Tls = Literal["none", "starttls", "implicit"]


@dataclass(frozen=True)
class Route:
    """One way for a client to reach the relay.

    Attributes:
        name: The route's name, which is also the first label of its recipient domain.
        ip: The IP that the client connects to.
        port: The port that the client connects to.
        tls: How TLS is negotiated.
        mechanism: The AUTH mechanism, or empty for none.
        host: The host name in the certificate.
    """

    name: str
    ip: str
    port: int
    tls: Tls
    mechanism: str
    host: str

    @property
    def recipient(self) -> str:
        """A recipient for this route. On the MX routes, its domain is local."""
        return f"grace@{self.name}.example.com"


#: The port, TLS mode and AUTH mechanism of each route. ``proxied-`` routes go through HAProxy.
ROUTES: dict[str, tuple[str, Tls, str]] = {
    "mx": ("mx", "none", ""),
    "submission-plain": ("submission", "starttls", "PLAIN"),
    "submission-login": ("submission", "starttls", "LOGIN"),
    "secure": ("secure", "implicit", "PLAIN"),
    "proxied-mx": ("mx", "none", ""),
    "proxied-submission": ("submission", "starttls", "PLAIN"),
    "proxied-secure": ("secure", "implicit", "LOGIN"),
}


class Harness:
    """The relay, haproxy in front of it, and its inbox."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        self.relay = InboundRelay(directory, smtp_proxy=PROXY)
        for port in (self.relay.submission, self.relay.secure):
            self.relay.options[f"smtp-auth@{port}"] = LOGINS
        self.relay.start()
        stack.callback(self.relay.cleanup)
        self.relay.wait_ready()
        self.relay.local("add", "*@mx.example.com", "*@proxied-mx.example.com")
        self.frontend_ports = {name: free_port(FRONT) for name in ("mx", "submission", "secure")}
        sections = (
            f"listen {name}\n    bind {FRONT}:{front}\n"
            f"    server relay 127.0.0.1:{getattr(self.relay, name)} send-proxy-v2 source {PROXY}\n"
            for name, front in self.frontend_ports.items()
        )
        listens = tuple((FRONT, front) for front in self.frontend_ports.values())
        stack.enter_context(Haproxy(directory, DEFAULTS + "".join(sections), listens=listens))
        self._inbox = messages(self.relay.address, "inbox")
        stack.callback(self._inbox.close)
        wait_until(self._knows_local_addresses, "the local addresses to be known")

    def route(self, name: str) -> Route:
        port, tls, mechanism = ROUTES[name]
        host = EXCHANGER if port == "mx" else SUBMISSION
        if name.startswith("proxied-"):
            return Route(name, FRONT, self.frontend_ports[port], tls, mechanism, host)
        return Route(name, "127.0.0.1", getattr(self.relay, port), tls, mechanism, host)

    def wait_for_connection_details(self, route: Route, subject: str) -> dict[str, Any]:
        """Wait for a message, check that it came by *route*, and return its ``connection`` property."""
        message = next(message for message in self._inbox if f"Subject: {subject}\r\n" in message["mime"])
        assert message["recipient"] == route.recipient
        connection: dict[str, Any] = message["connection"]
        assert (connection["local-ip"], connection["local-port"]) == (route.ip, route.port)
        assert connection["remote-ip"] == "127.0.0.1"
        assert connection.get("proxy", {}).get("ip") == (PROXY if route.ip == FRONT else None)
        assert connection.get("user") == (USER if route.mechanism else None)
        assert connection["secure"] is ("tls" in connection)
        if route.tls != "none":
            assert connection["tls"]["version"] in ("TLSv1.2", "TLSv1.3")
        assert message["tags"] == ["mx" if route.name.endswith("mx") else "submission"]
        return connection

    def mechanisms(self) -> list[str]:
        """Return the AUTH mechanisms of all logins so far."""
        return [event["mechanism"] for event in self.relay.events("login.accepted")]

    def _knows_local_addresses(self) -> bool:
        with smtplib.SMTP("127.0.0.1", self.relay.mx, timeout=MAX_WAIT_S) as client:
            client.ehlo()
            client.mail("ada@example.org")
            return client.rcpt("grace@proxied-mx.example.com")[0] == 250


@pytest.fixture(scope="module")
def harness() -> Iterator[Harness]:
    if PROGRAM is None:
        pytest.skip("install haproxy (Debian package) to run this")
    with ExitStack() as stack:
        yield Harness(stack.enter_context(public_directory()), stack)


def run(command: list[str], text: str = "", **environment: str) -> str:
    """Run a client with *text* on stdin, expect success, and return its output."""
    result = subprocess.run(
        command,
        input=text,
        capture_output=True,
        text=True,
        timeout=MAX_WAIT_S,
        check=False,
        env=os.environ | environment,
    )
    assert result.returncode == 0, f"{command}\n{result.stdout}\n{result.stderr}"
    return result.stdout


def content(route: Route, subject: str) -> str:
    """Return a message for a client's stdin."""
    return f"From: <{USER}>\nTo: <{route.recipient}>\nSubject: {subject}\n\n.it works\n"


# The clients. Each sends one message over a route, and trusts only the relay's CA.


def send_with_swaks(harness: Harness, route: Route, subject: str) -> None:
    command = ["swaks", "--server", route.ip, "--port", str(route.port), "--from", USER, "--to", route.recipient]
    command += ["--header", f"Subject: {subject}", "--suppress-data"]
    if route.tls != "none":
        command.append("-tls" if route.tls == "starttls" else "-tlsc")
        command += ["--tls-verify", "--tls-ca-path", str(harness.relay.authority)]
    if route.mechanism:
        command += ["--auth", route.mechanism, "--auth-user", USER, "--auth-password", PASSWORD]
    run(command)


def send_with_curl(harness: Harness, route: Route, subject: str) -> None:
    name = route.host if route.tls != "none" else route.ip
    scheme = "smtps" if route.tls == "implicit" else "smtp"
    command = ["curl", "--silent", "--show-error", "--url", f"{scheme}://{name}:{route.port}/client.test"]
    command += ["--connect-to", f"{name}:{route.port}:{route.ip}:{route.port}", "--upload-file", "-", "--crlf"]
    command += ["--mail-from", USER, "--mail-rcpt", route.recipient]
    if route.tls != "none":
        command += ["--ssl-reqd", "--cacert", str(harness.relay.authority)]
    if route.mechanism:
        command += ["--login-options", f"AUTH={route.mechanism}", "--user", f"{USER}:{PASSWORD}"]
    run(command, content(route, subject))


def send_with_msmtp(harness: Harness, route: Route, subject: str) -> None:
    lines = [
        "account default", f"host {route.ip}", f"port {route.port}", f"from {USER}",
        f"tls {'off' if route.tls == 'none' else 'on'}", f"tls_starttls {'on' if route.tls == 'starttls' else 'off'}",
        f"tls_trust_file {harness.relay.authority}", f"tls_host_override {route.host}",
    ]  # fmt: skip
    if route.mechanism:
        lines += [f"auth {route.mechanism.lower()}", f"user {USER}", f'password "{PASSWORD}"']
    configuration = harness.directory / "msmtprc"
    configuration.write_text("\n".join(lines) + "\n")
    configuration.chmod(0o600)
    run(["msmtp", "--file", str(configuration), route.recipient], content(route, subject))


def send_with_smtplib(harness: Harness, route: Route, subject: str) -> None:
    session: smtplib.SMTP
    if route.tls == "implicit":
        session = smtplib.SMTP_SSL(route.ip, route.port, timeout=MAX_WAIT_S, context=harness.relay.trust)
    else:
        session = smtplib.SMTP(route.ip, route.port, timeout=MAX_WAIT_S)
    with session:
        if route.tls == "starttls":
            session.starttls(context=harness.relay.trust)
        session.ehlo()
        if route.mechanism:
            session.user, session.password = USER, PASSWORD
            session.auth(route.mechanism, getattr(session, f"auth_{route.mechanism.lower()}"))
        assert session.sendmail(USER, [route.recipient], content(route, subject)) == {}


NODEMAILER = """
const {options, message} = JSON.parse(require("fs").readFileSync(0));
require("nodemailer").createTransport(options).sendMail(message, (error) => {
  if (error) { console.error(error); process.exit(1); }
});
"""


def send_with_nodemailer(harness: Harness, route: Route, subject: str) -> None:
    options: dict[str, Any] = {
        "host": route.ip, "port": route.port, "secure": route.tls == "implicit",
        "ignoreTLS": route.tls == "none", "requireTLS": route.tls == "starttls",
        "tls": {"ca": harness.relay.authority.read_text(), "servername": route.host},
    }  # fmt: skip
    if route.mechanism:
        options |= {"auth": {"user": USER, "pass": PASSWORD}, "authMethod": route.mechanism}
    message = {"from": USER, "to": route.recipient, "subject": subject, "text": ".it works"}
    run(["node", "-e", NODEMAILER], json.dumps({"options": options, "message": message}), NODE_PATH=NODE_PATH)


def send_with_openssl(harness: Harness, route: Route, subject: str) -> None:
    """Type the dialog into ``openssl s_client``, which uses TLS on every port."""
    command = ["openssl", "s_client", "-quiet", "-connect", f"{route.ip}:{route.port}", "-verify_return_error"]
    command += ["-CAfile", str(harness.relay.authority), "-verify_hostname", route.host]
    command += [] if route.tls == "implicit" else ["-starttls", "smtp"]
    lines = ["EHLO client.test", f"MAIL FROM:<{USER}>", f"RCPT TO:<{route.recipient}>", "DATA"]
    if route.mechanism == "PLAIN":
        lines.insert(1, "AUTH PLAIN " + encoded(f"\0{USER}\0{PASSWORD}"))
    elif route.mechanism == "LOGIN":
        lines[1:1] = ["AUTH LOGIN", encoded(USER), encoded(PASSWORD)]
    lines += [content(route, subject).replace("\n.", "\n..").replace("\n", "\r\n") + ".", "QUIT"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as client:
        assert client.stdin is not None
        assert client.stdout is not None
        try:
            # With STARTTLS, s_client does not print the replies from before the handshake.
            replies = [first_digit(client.stdout)] if route.tls == "implicit" else []
            for line in lines:
                client.stdin.write(line.encode() + b"\r\n")
                replies.append(first_digit(client.stdout))
            assert set(replies) <= {"2", "3"}, replies
        finally:
            client.kill()


def encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


def first_digit(stream: Any) -> str:
    """Read a reply and return the first digit of its code."""
    while (line := stream.readline())[3:4] == b"-":
        pass
    return line[:1].decode()


CLIENTS: dict[str, tuple[str, Callable[[Harness, Route, str], None]]] = {
    "swaks": (program_path("swaks"), send_with_swaks),
    "curl": (program_path("curl"), send_with_curl),
    "msmtp": (program_path("msmtp"), send_with_msmtp),
    "smtplib": ("", send_with_smtplib),
    "node-nodemailer": (f"{NODE_PATH}/nodemailer/package.json", send_with_nodemailer),
    "openssl": (program_path("openssl"), send_with_openssl),
}
"""For each client: a file that shows it is installed, and a function that sends with it."""


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("name", ROUTES)
def test_real_client_delivers_on_every_port_with_expected_tls_and_auth(
    harness: Harness, client: str, name: str
) -> None:
    program, send = CLIENTS[client]
    if program and not Path(program).exists():
        pytest.skip(f"install {client} (Debian package) to run this")
    route, subject, before = harness.route(name), f"{client} {uuid.uuid4().hex}", len(harness.mechanisms())
    send(harness, route, subject)
    connection = harness.wait_for_connection_details(route, subject)
    assert connection["secure"] is (route.tls != "none" or client == "openssl")
    assert harness.mechanisms()[before:] == ([route.mechanism] if route.mechanism else [])


@pytest.mark.skipif(shutil.which("msmtp") is None, reason="install msmtp (Debian package) to run this")
@pytest.mark.parametrize("name", ["submission-plain", "secure", "proxied-secure"])
def test_msmtp_authenticates_with_scram_sha_256(harness: Harness, name: str) -> None:
    known = harness.route(name)
    route = Route(known.name, known.ip, known.port, known.tls, "SCRAM-SHA-256", known.host)
    subject = f"scram {uuid.uuid4().hex}"
    send_with_msmtp(harness, route, subject)
    harness.wait_for_connection_details(route, subject)
    assert harness.mechanisms()[-1] == "SCRAM-SHA-256"


# Postfix


class Smarthost(Postfix):
    """A Postfix that relays all mail to mtaq, using for each domain the route of the same name."""

    name = "smarthost"

    def __init__(self, harness: Harness) -> None:
        routes = [harness.route(name) for name in ROUTES]
        settings = (
            f"smtp_tls_CAfile = {harness.relay.authority}\nsmtp_sasl_tls_security_options = noanonymous\n"
            "smtp_sasl_security_options = noanonymous\n"
            # Retry immediately if a busy machine caused a deferral.
            "minimal_backoff_time = 1s\nmaximal_backoff_time = 2s\nqueue_run_delay = 1s\n"
        )
        super().__init__(harness.directory, sessions=10, settings=settings)
        configuration = self.directory / "conf"
        transports = [f"{route.name}.example.com {route.name}:[{route.ip}]:{route.port}\n" for route in routes]
        passwords = {f"[{route.ip}]:{route.port} {USER}:{PASSWORD}\n" for route in routes if route.mechanism}
        for name, lines in (("transport", transports), ("passwords", passwords)):
            (configuration / name).write_text("".join(lines))
        with (configuration / "main.cf").open("a") as main:
            main.write(f"transport_maps = texthash:{configuration}/transport\n")
            main.write(f"smtp_sasl_password_maps = texthash:{configuration}/passwords\n")
        with (configuration / "master.cf").open("a") as master:
            master.write("tlsmgr unix - - n 1000? 1 tlsmgr\n")
            master.writelines(master_cf_entry(route) for route in routes)


def master_cf_entry(route: Route) -> str:
    """Return the master.cf entry for a Postfix transport that uses *route*."""
    options = [f"smtp_tls_security_level={'none' if route.tls == 'none' else 'secure'}"]
    options += [f"smtp_tls_wrappermode={'yes' if route.tls == 'implicit' else 'no'}"]
    options += [f"smtp_tls_secure_cert_match={route.host}"]
    if route.mechanism:
        options += ["smtp_sasl_auth_enable=yes", f"smtp_sasl_mechanism_filter={route.mechanism.lower()}"]
    return f"{route.name} unix - - n - - smtp\n" + "".join(f"    -o {option}\n" for option in options)


@pytest.fixture(scope="module")
def smarthost(harness: Harness) -> Iterator[Smarthost]:
    if not can_run_postfix():
        pytest.skip("install postfix (Debian package) and be root to run this")
    postfix = Smarthost(harness)
    postfix.start()
    try:
        yield postfix
    finally:
        postfix.stop()


@pytest.mark.parametrize("name", ROUTES)
def test_postfix_relays_through_mtaq_as_its_smarthost(harness: Harness, smarthost: Smarthost, name: str) -> None:
    route, subject = harness.route(name), f"postfix {uuid.uuid4().hex}"
    with smtplib.SMTP("127.0.0.1", smarthost.port, timeout=MAX_WAIT_S) as session:
        session.sendmail(USER, [route.recipient], content(route, subject))
    connection = harness.wait_for_connection_details(route, subject)
    assert connection["secure"] is (route.tls != "none")
    assert connection["helo"] == "postfix.test"
    log_prefix = f"to=<{route.recipient}>, relay={route.ip}[{route.ip}]:{route.port}"

    def sent_log_lines() -> list[str]:
        lines = smarthost.log.read_text().splitlines()
        return [line for line in lines if log_prefix in line and "status=sent (250" in line]

    wait_until(sent_log_lines, "Postfix to log the delivery")
