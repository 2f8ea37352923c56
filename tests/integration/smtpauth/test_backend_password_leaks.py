"""Authentication backends keep passwords out of their exceptions, logs and reprs."""

from __future__ import annotations

import asyncio
import base64
import logging
import traceback
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from mtaq.config.logins import parse_auth_backends
from mtaq.model.login import AuthVerdict
from mtaq.receive.auth.build import build_authenticator
from tests.support.login_servers import free_port

PASSWORD = "hunter2-is-secret"
SECRETS = (PASSWORD, "shared-with-radius", base64.b64encode(f"ada:{PASSWORD}".encode()).decode())


class EchoDatagrams(asyncio.DatagramProtocol):
    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.transport.sendto(data, addr)


@asynccontextmanager
async def echo_servers() -> AsyncIterator[int]:
    """Run TCP and UDP servers on one port that echo each request, including its password."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        data = await reader.read(65_536)
        writer.write(b"HTTP/1.1 599 " + data.replace(b"\r\n", b" ") + b"\r\n\r\n" if data[:1] == b"G" else data)
        writer.close()

    server = await asyncio.start_server(echo, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(EchoDatagrams, ("127.0.0.1", port))
    try:
        yield port
    finally:
        server.close()
        transport.close()


BACKEND_URLS = [
    f"hardcoded://ada:{PASSWORD}",
    "ldap://127.0.0.1:{port}/dc=x",
    "ldaps://127.0.0.1:{port}/dc=x",
    "http://127.0.0.1:{port}/",
    "https://127.0.0.1:{port}/",
    "radius://mtaq:shared-with-radius@127.0.0.1:{port}",
    "file://{directory}/absent",
    "exec://{directory}/login",
    "users://ada",
]


@pytest.mark.parametrize("form", BACKEND_URLS, ids=lambda form: form.partition(":")[0])
@pytest.mark.parametrize("is_echoing", [True, False], ids=["echo", "down"])
async def test_auth_backend_errors_logs_and_reprs_contain_no_password(
    form: str, is_echoing: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """This holds at debug level too, and even if the server echoes the password back."""
    caplog.set_level(logging.DEBUG)
    asyncio.get_running_loop().set_debug(True)
    (tmp_path / "login").write_text("#!/bin/sh\ncat; cat >&2; kill -9 $$\n")
    (tmp_path / "login").chmod(0o755)
    output: list[str] = []
    async with echo_servers() as port:
        text = form.format(port=port if is_echoing else free_port(), directory=tmp_path)
        parsed = parse_auth_backends(text)
        authenticator = build_authenticator(
            parsed,
            clock=lambda: 0.0,
            on_unavailable=lambda *details: output.extend(details),
            scram_secret=b"",
            timeout_s=0.5,
        )
        verdict = await authenticator.check("ada", PASSWORD, client_ip="192.0.2.1")
        backend = authenticator.backends[0].backend
        try:
            async with asyncio.timeout(0.5):
                await backend.check("ada", PASSWORD, "192.0.2.1")
        except OSError as error:
            output += traceback.format_exception(error)
        output += [repr(value) for value in (parsed, authenticator, authenticator.backends, backend, backend.name)]
        await authenticator.close()
    assert (verdict is AuthVerdict.ACCEPTED) is form.startswith("hardcoded")
    for secret in SECRETS:
        assert secret not in "\n".join(output)
        assert secret not in caplog.text
