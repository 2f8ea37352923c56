"""Token requests: rotated refresh tokens, client authentication and proxies, against real servers on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
import time
from dataclasses import replace
from datetime import timedelta

import psycopg
import pytest
import trustme

from mtaq.config.smarthost import OAuth2Login
from mtaq.deliver.routing.oauth2 import RETRY_S, UNSAVED_REFRESH_S, TokenError, TokenSource
from mtaq.model.times import utc_now
from mtaq.net import streams
from mtaq.net.http import basic_auth_header
from mtaq.rules.database import Database
from mtaq.rules.refresh_tokens import LEASE, RefreshTokenStore
from tests.support.providers import USER, TokenServer


@pytest.fixture
def tokens():
    with TokenServer() as server:
        server.rotates = True
        yield server


@pytest.fixture
def login(tokens) -> OAuth2Login:
    secret, token = tokens.client_secret, tokens.refresh_token
    return OAuth2Login(user=USER, token_url=tokens.url, client_id="id", client_secret=secret, refresh_token=token)


@pytest.fixture
def address(tmp_path) -> str:
    return f"sqlite:///{tmp_path}/rules.db"


def start_worker(login: OAuth2Login, address: str | None = None, **options) -> TokenSource:
    options = {"now": time.monotonic, "on_change": lambda error: None} | options
    return TokenSource(login, store=address and RefreshTokenStore(address), **options)


async def check_workers_share_the_token(tokens, login: OAuth2Login, address: str) -> None:
    for _restart in range(2):
        access_tokens = await asyncio.gather(*(start_worker(login, address).get() for _ in range(3)))
        assert all(map(tokens.is_valid, access_tokens))
    assert len({request["refresh_token"] for request in tokens.requests}) == len(tokens.requests) == 6


async def test_rotating_refresh_token_is_shared_by_workers_and_survives_restart(tokens, login, address):
    await check_workers_share_the_token(tokens, login, address)
    with contextlib.closing(Database(address)) as database:
        versions, rules = database.read()
    assert not any([*versions.values(), *rules.values()]), "a token must not look like a change of the rules"


async def test_refresh_token_is_shared_when_postgresql_user_owns_no_tables(tokens, login, postgresql):
    address = postgresql.create_database()
    with contextlib.closing(Database(address)) as database:
        database.open()
    user = f"user_{address.rpartition('_')[2]}"
    with psycopg.connect(address, autocommit=True) as connection:
        connection.execute(f"CREATE USER {user} PASSWORD 'secret'")
        connection.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {user}")
    restricted_address = f"postgresql://{user}:secret@{address.rpartition('@')[2]}"
    await check_workers_share_the_token(tokens, login, restricted_address)


async def test_newly_configured_oauth2_refresh_token_replaces_stored_one(tokens, login, address):
    await start_worker(login, address).get()
    tokens.refresh_token = "after-a-new-login"
    assert tokens.is_valid(await start_worker(replace(login, refresh_token="after-a-new-login"), address).get())


async def test_stored_oauth2_refresh_token_is_tried_again_after_invalid_grant_error(tokens, login, address):
    await start_worker(login, address).get()
    now = 0.0
    worker = start_worker(login, address, now=lambda: now)
    tokens.response = 400, b'{"error": "invalid_grant"}'
    for _stored_then_configured in range(2):
        with pytest.raises(TokenError):
            await worker.get()
        now, tokens.response = now + RETRY_S, None
    assert tokens.is_valid(await worker.get())


async def test_oauth2_refresh_token_is_saved_once_database_recovers(tokens, login, tmp_path):
    now, problems, address = 0.0, [], f"sqlite:///{tmp_path}/later/rules.db"
    worker = start_worker(login, address, now=lambda: now, on_unsaved=problems.append)
    assert tokens.is_valid(await worker.get())
    assert len(problems) == 1
    assert tokens.refresh_token not in problems[0]
    (tmp_path / "later").mkdir()
    now += UNSAVED_REFRESH_S
    await worker.get()
    assert tokens.is_valid(await start_worker(login, address).get())


def test_oauth2_token_refresh_lock_held_by_dead_process_expires(login, address):
    now = utc_now()
    store = RefreshTokenStore(address, lambda: now)
    assert store.try_lease(login) is not None
    assert store.try_lease(login) is None
    now += LEASE + timedelta(seconds=1)
    assert store.try_lease(login) is not None


async def test_oauth2_client_falls_back_to_basic_auth_and_keeps_using_it(tokens, login):
    tokens.requires_basic_auth, tokens.client_secret, tokens.lifetime_s = True, "with: a+space%", 0
    worker = start_worker(replace(login, client_secret=tokens.client_secret))
    assert await worker.get() != await worker.get()
    assert ["client_secret" in request for request in tokens.requests] == [True, False, False]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("text", [" abc \r\n", '{"access_token": "abc"}\r\n'])
async def test_oauth2_token_file_may_use_utf8_or_utf16(tmp_path, encoding: str, text: str):
    (tmp_path / "token").write_bytes(text.encode(encoding))
    assert await start_worker(OAuth2Login(user=USER, token_file=str(tmp_path / "token"))).get() == "abc"


@pytest.fixture
async def proxy(tokens, monkeypatch, tmp_path):
    """A proxy that requires a login, and tunnels to the token endpoint, which now uses TLS. Yields its requests."""
    authority, context, requests = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), []
    authority.issue_cert("127.0.0.1").configure_cert(context)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    tokens.tls = context

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append((await reader.readuntil(b"\r\n\r\n")).decode())
        if basic_auth_header("me", "p@ss") not in requests[-1]:
            writer.write(b"HTTP/1.1 407 Login required\r\nContent-Length: 0\r\n\r\n")
            writer.close()
            return
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", tokens.server_port)
        writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
        await asyncio.gather(copy(reader, upstream_writer), copy(upstream_reader, writer))

    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    streams.system_context.cache_clear()
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        monkeypatch.setenv("HTTPS_PROXY", f"http://me:p%40ss@127.0.0.1:{server.sockets[0].getsockname()[1]}")
        yield requests
    streams.system_context.cache_clear()


def over_tls(login: OAuth2Login, host: str = "127.0.0.1") -> TokenSource:
    return start_worker(replace(login, token_url=login.token_url.replace("http://127.0.0.1", f"https://{host}")))


async def test_token_request_uses_https_proxy_unless_host_is_in_no_proxy(tokens, login, proxy, monkeypatch):
    tokens.rotates = False
    assert tokens.is_valid(await over_tls(login).get())
    monkeypatch.setenv("NO_PROXY", "example.test, 127.0.0.1")
    assert tokens.is_valid(await over_tls(login).get())
    assert [request.split()[:2] for request in proxy] == [["CONNECT", f"127.0.0.1:{tokens.server_port}"]]


async def test_token_endpoint_certificate_is_verified_through_proxy(tokens, login, proxy):
    with pytest.raises(TokenError, match="certificate"):
        await over_tls(login, "localhost").get()
    assert (len(proxy), tokens.requests) == (1, [])


@pytest.mark.parametrize(
    ("old", "new", "expected"), [("p%40ss", "hunter2", "407"), ("http://me:", "socks5://me:hunter2", "proxy")]
)
async def test_proxy_errors_do_not_reveal_proxy_password(
    tokens, login, proxy, monkeypatch, old: str, new: str, expected: str
):
    monkeypatch.setenv("HTTPS_PROXY", os.environ["HTTPS_PROXY"].replace(old, new))
    with pytest.raises(TokenError, match=expected) as error:
        await over_tls(login).get()
    assert "hunter2" not in str(error.value)
    assert not error.value.is_rejection
