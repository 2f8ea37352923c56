"""The secure port of the console: its certificate, and the ciphers that its operator wants."""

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

WANTED, OTHER = "ECDHE-ECDSA-AES256-GCM-SHA384", "ECDHE-ECDSA-CHACHA20-POLY1305"


def is_open(port: int) -> bool:
    """Does our console listen?"""
    with socket.socket() as trial:
        return trial.connect_ex(("127.0.0.1", port)) == 0


def shake_hands(port: int, authority: trustme.CA, cipher: str) -> str | None:
    """Return the cipher of a connection by TLS 1.2 with this one alone; ``None`` when it is refused."""
    context = ssl.create_default_context()
    authority.configure_trust(context)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(cipher)
    with socket.create_connection(("127.0.0.1", port), timeout=60) as plain:
        try:
            with context.wrap_socket(plain, server_hostname="console.test") as client:
                chosen = client.cipher()
                return None if chosen is None else chosen[0]
        except ssl.SSLError:
            return None


async def test_ciphers_are_those_that_were_named(tmp_path: Path) -> None:
    """``www-ciphers`` works as ``smtp-ciphers`` does: for TLS 1.2."""
    authority, port = trustme.CA(), free_port()
    authority.issue_cert("console.test").private_key_and_cert_chain_pem.write_to_path(str(tmp_path / "console.pem"))
    given = {
        "data-directory": tmp_path, "run-directory": tmp_path, "rabbitmq-address": f"embedded://{tmp_path}/queue",
        "www-certificate": tmp_path / "console.pem", "www-private-key": tmp_path / "console.pem", "www-ciphers": WANTED,
    }  # fmt: skip
    settings = load(path=None, environ={}, overrides=[f"--{name}={value}" for name, value in given.items()])
    stop = asyncio.Event()
    serving = asyncio.create_task(
        WebConsole(settings, event_log()[0]).run(bind(["127.0.0.1"], [port], implicit_tls=True), stop)
    )
    try:
        await asyncio.to_thread(wait_until, lambda: is_open(port), "the console to listen")
        assert await asyncio.to_thread(shake_hands, port, authority, WANTED) == WANTED
        assert await asyncio.to_thread(shake_hands, port, authority, OTHER) is None
    finally:
        stop.set()
        await serving
