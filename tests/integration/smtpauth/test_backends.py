"""``smtp-auth`` backends against slapd, FreeRADIUS, PAM and a web server, and against unavailable or broken servers."""

from __future__ import annotations

import asyncio
import os
import ssl
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trustme

from mtaq.config.logins import parse_auth_backends
from mtaq.model.login import AuthVerdict
from mtaq.receive.auth.authenticator import Authenticator
from mtaq.receive.auth.build import build_authenticator
from tests.support.login_servers import (
    BASE_DN,
    FREERADIUS,
    PASSWORD,
    SLAPD,
    LdapServer,
    WebServer,
    free_port,
    running_freeradius,
    running_slapd,
    running_web_server,
    system_account,
)

ODD_NAME = '# "lead", <x>;=+\\é '
SECRET = "shared-secret"
ACCEPTED, REFUSED, UNAVAILABLE = AuthVerdict.ACCEPTED, AuthVerdict.REFUSED, AuthVerdict.UNAVAILABLE


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    """The CA that issues the servers' certificates."""
    return trustme.CA()


@pytest.fixture(scope="module")
def client_context(authority: trustme.CA) -> ssl.SSLContext:
    """A client TLS context that trusts the test CA."""
    context = ssl.create_default_context()
    authority.configure_trust(context)
    return context


@pytest.fixture
def reasons() -> list[str]:
    """Collects the reasons why backends were unavailable."""
    return []


@pytest.fixture
async def authenticate(reasons: list[str], client_context: ssl.SSLContext) -> AsyncIterator[Authenticate]:
    """A function that checks credentials against an ``smtp-auth`` value."""
    authenticators: list[Authenticator] = []

    async def check(backend_urls: str, user: str, password: str = PASSWORD, *, timeout_s: float = 10.0) -> AuthVerdict:
        authenticator = build_authenticator(
            parse_auth_backends(backend_urls), clock=lambda: 0.0,
            on_unavailable=lambda backend_url, reason: reasons.append(f"{backend_url}: {reason}"), scram_secret=b"",
            timeout_s=timeout_s, verify=client_context,
        )  # fmt: skip
        authenticators.append(authenticator)
        return await authenticator.check(user, password, client_ip="192.0.2.1")

    yield check
    for authenticator in authenticators:
        await authenticator.close()


Authenticate = Callable[..., "asyncio.Future[AuthVerdict]"]


@pytest.fixture(scope="module")
def slapd(tmp_path_factory: pytest.TempPathFactory, authority: trustme.CA) -> Iterator[LdapServer]:
    """An LDAP directory with ``ada``, a user with special characters in the name, and ``guest`` in a nested OU."""
    directory = tmp_path_factory.mktemp("slapd")
    certificate = authority.issue_cert("127.0.0.1")
    certificate.cert_chain_pems[0].write_to_path(directory / "tls.pem")
    certificate.private_key_pem.write_to_path(directory / "tls.key")
    users = {
        f"uid=ada,{BASE_DN}": "ada",
        f"uid=\\23 \\22lead\\22\\2c \\3cx\\3e\\3b\\3d\\2b\\5cé\\20,{BASE_DN}": ODD_NAME,
        f"uid=guest,ou=guests,{BASE_DN}": "guest",
    }
    with running_slapd(directory, users, certificate=directory / "tls.pem", key=directory / "tls.key") as ldap_server:
        yield ldap_server


@pytest.mark.peers
@pytest.mark.skipif(not os.path.exists(SLAPD), reason="install slapd (Debian package) to run this")
class TestLdap:
    """``ldap://`` and ``ldaps://``, against slapd."""

    @pytest.mark.parametrize("user", ["ada", ODD_NAME])
    async def test_correct_password_is_accepted_over_ldap_and_ldaps(
        self, slapd: LdapServer, authenticate: Authenticate, user: str
    ) -> None:
        assert await authenticate(f"ldap://127.0.0.1:{slapd.port}/{BASE_DN}", user) is ACCEPTED
        assert await authenticate(f"ldaps://127.0.0.1:{slapd.tls_port}/{BASE_DN}", user) is ACCEPTED

    @pytest.mark.parametrize(
        ("user", "password"),
        [
            ("ada", "wrong"),
            ("nobody", PASSWORD),
            ("ada", ""),
            ("", PASSWORD),
            ("*", PASSWORD),
            ("*)(uid=*", PASSWORD),
            ("ada,dc=evil", PASSWORD),
            ("guest,ou=guests", PASSWORD),
            ("ada+cn=ada", PASSWORD),
            ("#6164", PASSWORD),
            ("ada\0", PASSWORD),
            ("\\61da\\", PASSWORD),
        ],
    )
    async def test_ldap_rejects_wrong_or_empty_password_and_dn_injection(
        self, slapd: LdapServer, authenticate: Authenticate, user: str, password: str, reasons: list[str]
    ) -> None:
        assert await authenticate(f"ldap://127.0.0.1:{slapd.port}/{BASE_DN}", user, password) is REFUSED
        assert reasons == []

    async def test_ldap_user_in_nested_ou_is_accepted_when_base_dn_includes_it(
        self, slapd: LdapServer, authenticate: Authenticate
    ) -> None:
        """This shows that the target of the DN injection test exists."""
        assert await authenticate(f"ldap://127.0.0.1:{slapd.port}/ou=guests,{BASE_DN}", "guest") is ACCEPTED

    async def test_ldaps_server_with_wrong_certificate_name_is_unavailable(
        self, slapd: LdapServer, authenticate: Authenticate, reasons: list[str]
    ) -> None:
        assert await authenticate(f"ldaps://localhost:{slapd.tls_port}/{BASE_DN}", "ada") is UNAVAILABLE
        assert "certificate" in reasons[0].lower()


@pytest.fixture(scope="module")
def freeradius(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """The port of a RADIUS server with the user ``ada``."""
    with running_freeradius(tmp_path_factory.mktemp("radius"), secret=SECRET, users=("ada",)) as port:
        yield port


@pytest.mark.peers
@pytest.mark.skipif(not os.path.exists(FREERADIUS), reason="install freeradius (Debian package) to run this")
class TestRadius:
    """``radius://``, against freeradius."""

    @pytest.mark.parametrize(
        ("user", "password", "verdict"),
        [
            ("ada", PASSWORD, ACCEPTED),
            ("ada", "wrong", REFUSED),
            ("ada", "a long password that takes more than one block of sixteen octets", REFUSED),
            ("nobody", PASSWORD, REFUSED),
            ("ada", "x" * 129, REFUSED),
        ],
    )
    async def test_radius_accepts_only_correct_credentials(
        self, freeradius: int, authenticate: Authenticate, user: str, password: str, verdict: AuthVerdict
    ) -> None:
        assert await authenticate(f"radius://mtaq:{SECRET}@127.0.0.1:{freeradius}", user, password) is verdict

    async def test_radius_backend_with_wrong_shared_secret_is_unavailable(
        self, freeradius: int, authenticate: Authenticate
    ) -> None:
        assert await authenticate(f"radius://mtaq:other@127.0.0.1:{freeradius}", "ada", timeout_s=1.0) is UNAVAILABLE

    async def test_radius_reply_without_message_authenticator_is_not_trusted(
        self, tmp_path: Path, authenticate: Authenticate
    ) -> None:
        """An on-path attacker could have forged it."""
        with running_freeradius(tmp_path, secret=SECRET, users=("ada",), signing=False) as port:
            assert await authenticate(f"radius://mtaq:{SECRET}@127.0.0.1:{port}", "ada", timeout_s=1.0) is UNAVAILABLE


@pytest.fixture(scope="module")
def account() -> Iterator[str]:
    """A temporary system account."""
    with system_account() as user:
        yield user


@pytest.mark.peers
@pytest.mark.system
class TestSystemUsers:
    """``users://``, against PAM and a temporary account."""

    async def test_pam_backend_accepts_system_account_listed_by_name_or_wildcard(
        self, account: str, authenticate: Authenticate
    ) -> None:
        assert await authenticate(f"users://root,{account}", account) is ACCEPTED
        assert await authenticate("users://mtaq*", account) is ACCEPTED

    async def test_wrong_password_and_unlisted_or_unknown_system_account_are_rejected(
        self, account: str, authenticate: Authenticate, reasons: list[str]
    ) -> None:
        assert await authenticate("users://mtaq*", account, "wrong") is REFUSED
        assert await authenticate("users://root,MTAQ*,client*", account) is REFUSED
        assert await authenticate("users://*", "no-such-account") is REFUSED
        assert reasons == []

    async def test_expired_system_account_is_rejected(self, authenticate: Authenticate) -> None:
        with system_account() as user:
            subprocess.run(["/usr/sbin/usermod", "--expiredate", "1", user], check=True)
            assert await authenticate("users://mtaq*", user) is REFUSED


class TestHttp:
    """``http(s)://``, against a web server."""

    @pytest.fixture
    def web(self) -> Iterator[WebServer]:
        """A web server with the user ``ada``."""
        with running_web_server(("ada",)) as server:
            yield server

    async def test_http_backend_accepts_only_correct_basic_auth_credentials(
        self, web: WebServer, authenticate: Authenticate
    ) -> None:
        url = f"http://127.0.0.1:{web.port}/login"
        assert await authenticate(url, "ada") is ACCEPTED
        assert await authenticate(url, "ada", "wrong") is REFUSED
        assert await authenticate(url, "bob") is REFUSED

    async def test_http_backend_rejects_username_with_colon_without_request(
        self, web: WebServer, authenticate: Authenticate
    ) -> None:
        """Basic authentication would split the name at the colon."""
        assert await authenticate(f"http://127.0.0.1:{web.port}/", "ada:x") is REFUSED
        assert web.asked == []

    @pytest.mark.parametrize(
        ("status", "verdict"),
        [
            (204, ACCEPTED),
            (403, REFUSED),
            (302, UNAVAILABLE),
            (404, UNAVAILABLE),
            (429, UNAVAILABLE),
            (500, UNAVAILABLE),
        ],
    )
    async def test_http_backend_maps_status_code_to_verdict_without_following_redirects(
        self, web: WebServer, authenticate: Authenticate, status: int, verdict: AuthVerdict
    ) -> None:
        web.status = status
        assert await authenticate(f"http://127.0.0.1:{web.port}/", "ada") is verdict
        assert len(web.asked) == 1

    async def test_https_backend_verifies_certificate_hostname(
        self, authority: trustme.CA, authenticate: Authenticate, reasons: list[str]
    ) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        authority.issue_cert("localhost").configure_cert(context)
        with running_web_server(("ada",), tls=context) as web:
            assert await authenticate(f"https://localhost:{web.port}/", "ada") is ACCEPTED
            assert await authenticate(f"https://127.0.0.1:{web.port}/", "ada") is UNAVAILABLE
            assert "certificate" in reasons[0].lower()
            assert len(web.asked) == 1


TCP_BACKEND_URLS = ["ldap://127.0.0.1:{port}/dc=x", "ldaps://127.0.0.1:{port}/dc=x", "http://127.0.0.1:{port}/"]
RADIUS_URL = "radius://mtaq:secret@127.0.0.1:{port}"


@pytest.mark.parametrize("backend_url", [*TCP_BACKEND_URLS, RADIUS_URL])
async def test_unreachable_auth_backend_is_reported_as_unavailable(
    backend_url: str, authenticate: Authenticate, reasons: list[str]
) -> None:
    assert await authenticate(backend_url.format(port=free_port()), "ada") is UNAVAILABLE
    assert len(reasons) == 1
    assert PASSWORD not in reasons[0]


@pytest.mark.parametrize("backend_url", TCP_BACKEND_URLS)
@pytest.mark.parametrize("reply", [None, b"", b"0", b"0\x84\xff\xff\xff\xff", b"HTTP/1.1 200", b"\0" * 100])
async def test_silent_or_garbled_tcp_auth_backend_is_unavailable(
    backend_url: str, reply: bytes | None, authenticate: Authenticate
) -> None:
    async with fixed_reply_server(reply) as port:
        assert await authenticate(backend_url.format(port=port), "ada", timeout_s=0.5) is UNAVAILABLE


@pytest.mark.parametrize("reply", [None, b"", b"\x02", b"\x02" * 20, b"\0" * 4000])
async def test_silent_or_garbled_radius_server_is_unavailable(reply: bytes | None, authenticate: Authenticate) -> None:
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(lambda: FixedReplyProtocol(reply), ("127.0.0.1", 0))
    port = transport.get_extra_info("sockname")[1]
    assert await authenticate(RADIUS_URL.format(port=port), "ada", timeout_s=0.5) is UNAVAILABLE
    transport.close()


async def test_next_auth_backend_is_tried_when_first_is_down(
    tmp_path: Path, authenticate: Authenticate, reasons: list[str]
) -> None:
    """If the second backend rejects the login, the verdict is still "unavailable"."""
    backend_urls = f"http://127.0.0.1:{free_port()}/ hardcoded://ada:secret"
    assert await authenticate(backend_urls, "ada", "secret") is ACCEPTED
    assert await authenticate(backend_urls, "ada", "wrong") is UNAVAILABLE
    assert len(reasons) == 2


class FixedReplyProtocol(asyncio.DatagramProtocol):
    """Answers every datagram with *reply*, or not at all if it is ``None``."""

    def __init__(self, reply: bytes | None) -> None:
        self.reply = reply

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: object) -> None:
        if self.reply is not None:
            self.transport.sendto(self.reply, addr)  # type: ignore[attr-defined]  # a datagram transport


@asynccontextmanager
async def fixed_reply_server(reply: bytes | None) -> AsyncIterator[int]:
    """Run a server that sends *reply* and closes, or with ``None`` stays silent; yield its port."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            if reply is None:
                await asyncio.sleep(60)
            writer.write(reply or b"")
            await writer.drain()
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
