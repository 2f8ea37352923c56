"""Real authentication backends, each private to a test: slapd, FreeRADIUS, a system account and a web server.

The servers listen on free loopback ports, and keep their files in a directory that the test provides.
"""

from __future__ import annotations

import base64
import contextlib
import secrets
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.support.ports import free_port
from tests.support.processes import running, sleep_before_retry, wait_for_tcp
from tests.support.programs import program_path
from tests.support.waiting import MAX_WAIT_S

SLAPD = program_path("slapd")
FREERADIUS = program_path("freeradius")
BASE_DN = "ou=people,dc=example,dc=com"
PASSWORD = "corréct horse"
"""The password of every user."""


@dataclass(frozen=True)
class LdapServer:
    """A running slapd.

    Attributes:
        port: The plaintext port.
        tls_port: The implicit TLS port.
    """

    port: int
    tls_port: int


@contextlib.contextmanager
def running_slapd(directory: Path, users: dict[str, str], *, certificate: Path, key: Path) -> Iterator[LdapServer]:
    """Run slapd. *users* maps each DN, below ``dc=example,dc=com``, to its ``uid``."""
    (directory / "db").mkdir()
    (directory / "data.ldif").write_text("\n".join(_ldif(users)), "utf-8")
    (directory / "slapd.conf").write_text(_SLAPD_CONF.format(directory=directory, certificate=certificate, key=key))
    subprocess.run(
        [program_path("slapadd"), "-q", "-f", directory / "slapd.conf", "-l", directory / "data.ldif"],
        check=True, capture_output=True,
    )  # fmt: skip
    ldap_server = LdapServer(free_port(), free_port())
    urls = f"ldap://127.0.0.1:{ldap_server.port} ldaps://127.0.0.1:{ldap_server.tls_port}"
    with running([SLAPD, "-d", "0", "-f", str(directory / "slapd.conf"), "-h", urls]) as process:
        for port in (ldap_server.port, ldap_server.tls_port):
            wait_for_tcp(port, process, seconds=MAX_WAIT_S)
        yield ldap_server


_SLAPD_CONF = """\
include /etc/ldap/schema/core.schema
include /etc/ldap/schema/cosine.schema
include /etc/ldap/schema/inetorgperson.schema
modulepath /usr/lib/ldap
moduleload back_mdb
TLSCertificateFile {certificate}
TLSCertificateKeyFile {key}
pidfile {directory}/slapd.pid
database mdb
suffix "dc=example,dc=com"
directory {directory}/db
"""


def _ldif(users: dict[str, str]) -> Iterator[str]:
    yield "dn: dc=example,dc=com\nobjectClass: dcObject\nobjectClass: organization\ndc: example\no: example\n"
    yield f"dn: {BASE_DN}\nobjectClass: organizationalUnit\nou: people\n"
    yield f"dn: ou=guests,{BASE_DN}\nobjectClass: organizationalUnit\nou: guests\n"
    for dn, uid in users.items():
        yield f"dn:: {_base64(dn)}\nobjectClass: inetOrgPerson\nuid:: {_base64(uid)}"
        yield f"cn:: {_base64(uid)}\nsn: x\nuserPassword:: {_base64(PASSWORD)}\n"


def _base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


@contextlib.contextmanager
def running_freeradius(directory: Path, *, secret: str, users: tuple[str, ...], signing: bool = True) -> Iterator[int]:
    """Run FreeRADIUS and yield its port. It requires signed requests, and signs its replies if *signing* is set."""
    port = free_port(kind=socket.SOCK_DGRAM)
    (directory / "dictionary").write_text("$INCLUDE /usr/share/freeradius/dictionary\n")
    (directory / "users").write_text("".join(f'{user} Cleartext-Password := "{PASSWORD}"\n' for user in users))
    (directory / "radiusd.conf").write_text(_RADIUSD_CONF.format(directory=directory, port=port, secret=secret))
    if signing:
        (directory / "signing").write_text(SIGNING)
    with running([FREERADIUS, "-f", "-l", "stdout", "-d", str(directory), "-n", "radiusd"]) as process:
        _wait_for_udp(port, process)
        yield port


_RADIUSD_CONF = """\
raddbdir = {directory}
run_dir = {directory}
logdir = {directory}
libdir = /usr/lib/freeradius
pidfile = {directory}/radiusd.pid
security {{
    reject_delay = 0
}}
modules {{
    pap {{
    }}
    files {{
        filename = {directory}/users
    }}
}}
client loopback {{
    ipaddr = 127.0.0.1
    secret = {secret}
    require_message_authenticator = yes
}}
server default {{
    listen {{
        type = auth
        ipaddr = 127.0.0.1
        port = {port}
    }}
    authorize {{
        files
        pap
    }}
    authenticate {{
        Auth-Type PAP {{
            pap
        }}
    }}
    $-INCLUDE {directory}/signing
}}
"""

#: Versions before 3.2.5 sign replies only if configured to. Rejections use a separate section.
SIGNING = """\
post-auth {
    update reply {
        Message-Authenticator := 0x00
    }
    Post-Auth-Type REJECT {
        update reply {
            Message-Authenticator := 0x00
        }
    }
}
"""


@contextlib.contextmanager
def system_account() -> Iterator[str]:
    """Create a system account with ``PASSWORD``, and yield its name. Needs root."""
    user = f"mtaq{secrets.token_hex(4)}"
    subprocess.run([program_path("useradd"), "--no-create-home", user], check=True, capture_output=True)
    try:
        subprocess.run(
            [program_path("chpasswd")], input=f"{user}:{PASSWORD}\n".encode(), check=True, capture_output=True
        )
        yield user
    finally:
        subprocess.run([program_path("userdel"), user], check=True, capture_output=True)


@dataclass
class WebServer:
    """A web server that checks HTTP Basic credentials.

    Attributes:
        users: The users that get status 200. All others get 401.
        status: If set, the status of every response.
        asked: The Authorization header of each request.
    """

    port: int
    users: tuple[str, ...]
    status: int | None = None
    asked: list[str] = field(default_factory=list)

    def answer_to(self, authorization: str) -> int:
        """Record a request and return its status."""
        self.asked.append(authorization)
        if self.status is not None:
            return self.status
        known = (f"Basic {_base64(f'{user}:{PASSWORD}')}" for user in self.users)
        return 200 if authorization in known else 401


@contextlib.contextmanager
def running_web_server(users: tuple[str, ...], *, tls: ssl.SSLContext | None = None) -> Iterator[WebServer]:
    """Run a web server in a thread."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(web.answer_to(self.headers.get("Authorization", "")))
            self.send_header("Location", "/elsewhere")
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, format: str, *args: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    web = WebServer(server.server_port, users)
    if tls is not None:
        server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield web
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def _wait_for_udp(port: int, process: subprocess.Popen[bytes]) -> None:
    """Wait until the UDP port is in use, which is detected by failing to bind it."""
    deadline_s = time.monotonic() + MAX_WAIT_S
    while True:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            try:
                sock.bind(("127.0.0.1", port))
            except OSError:
                return
        sleep_before_retry(process, deadline_s)
