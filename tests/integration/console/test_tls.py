"""TLS on the console's HTTPS port."""

from __future__ import annotations

import asyncio
import socket
import ssl
from pathlib import Path

import trustme

from mtaq.config import load
from mtaq.console.main import WebConsole
from mtaq.net.listeners import bind
from tests.support.instance import wait_until
from tests.support.ports import free_port
from tests.unit.receive.fakes import event_log

ALLOWED_CIPHER, OTHER_CIPHER = "ECDHE-ECDSA-AES256-GCM-SHA384", "ECDHE-ECDSA-CHACHA20-POLY1305"


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def handshake(port: int, authority: trustme.CA, cipher: str) -> str | None:
    """Offer only *cipher* over TLS 1.2, and return the negotiated cipher, or ``None`` if the handshake fails."""
    context = ssl.create_default_context()
    authority.configure_trust(context)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(cipher)
    with socket.create_connection(("127.0.0.1", port), timeout=60) as plain:
        try:
            with context.wrap_socket(plain, server_hostname="console.test") as client:
                negotiated = client.cipher()
                return None if negotiated is None else negotiated[0]
        except ssl.SSLError:
            return None


async def test_www_ciphers_restricts_tls_1_2_ciphers_of_console(tmp_path: Path) -> None:
    authority, port = trustme.CA(), free_port()
    authority.issue_cert("console.test").private_key_and_cert_chain_pem.write_to_path(str(tmp_path / "console.pem"))
    options = {
        "data-directory": tmp_path, "run-directory": tmp_path, "rabbitmq-address": f"embedded://{tmp_path}/queue",
        "www-certificate": tmp_path / "console.pem", "www-private-key": tmp_path / "console.pem",
        "www-ciphers": ALLOWED_CIPHER,
    }  # fmt: skip
    settings = load(path=None, environ={}, overrides=[f"--{name}={value}" for name, value in options.items()])
    stop = asyncio.Event()
    serving = asyncio.create_task(
        WebConsole(settings, event_log()[0]).run(bind(["127.0.0.1"], [port], implicit_tls=True), stop)
    )
    try:
        await asyncio.to_thread(wait_until, lambda: is_listening(port), "the console to listen")
        assert await asyncio.to_thread(handshake, port, authority, ALLOWED_CIPHER) == ALLOWED_CIPHER
        assert await asyncio.to_thread(handshake, port, authority, OTHER_CIPHER) is None
    finally:
        stop.set()
        await serving
