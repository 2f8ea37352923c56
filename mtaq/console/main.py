"""The web console service, which runs the HTTP servers until it is stopped.

Mail flow does not depend on it; a crash only loses recent statistics.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import ssl
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import uvicorn
from starlette.datastructures import URL
from starlette.requests import Request
from starlette.responses import RedirectResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from mtaq.config import Settings
from mtaq.console.app import make_app
from mtaq.console.console import Console
from mtaq.model.errors import ConfigError
from mtaq.net.certificates import ServerTls, TlsOptions
from mtaq.net.listeners import Listener
from mtaq.telemetry.events import EventLog

#: How long in-flight requests may take to finish at shutdown.
GRACE_S = 2
TRIM_EVERY_S = 20.0
#: Limits how long the history thread can hold the GIL while a request is waiting.
SWITCH_S = 0.0005


async def save_memory() -> None:
    """Limit glibc to one malloc arena and periodically return free memory to the system."""
    with contextlib.suppress(OSError, AttributeError):  # not glibc
        library = ctypes.CDLL(None)
        library.mallopt(_M_ARENA_MAX, 1)
        while True:
            library.malloc_trim(0)
            await asyncio.sleep(TRIM_EVERY_S)


_M_ARENA_MAX = -8


class WebConsole:
    """The console's HTTP service."""

    def __init__(self, settings: Settings, events: EventLog) -> None:
        self._settings = settings
        self._events = events

    async def run(self, listeners: Sequence[Listener], stop: asyncio.Event) -> None:
        """Serve on *listeners* until *stop* is set.

        Raises:
            ConfigError: The certificate is unusable.
            OSError: Another console is already running for this instance.
        """
        sys.setswitchinterval(SWITCH_S)
        saving = asyncio.create_task(save_memory())
        console = Console(self._settings, self._events)
        app = make_app(console, self._events)
        secure = [listener for listener in listeners if listener.implicit_tls]
        plain = [listener for listener in listeners if not listener.implicit_tls]
        servers = []
        if secure:
            servers.append((self._server(app, self._tls()), secure))
        if plain:
            servers.append((self._server(_to_https(secure[0].port) if secure else app), plain))
        await console.start()
        serving = [asyncio.create_task(server.serve([listener.sock for listener in some])) for server, some in servers]
        stopping = asyncio.create_task(stop.wait())
        await asyncio.wait({*serving, stopping}, return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        for server, _ in servers:
            server.should_exit = True
        await asyncio.gather(*serving)
        saving.cancel()
        await console.stop()

    def _server(self, app: ASGIApp, tls: ServerTls | None = None) -> uvicorn.Server:
        return _Server(
            uvicorn.Config(
                app, http="h11", ws="none", lifespan="off", log_config=None, access_log=False, server_header=False,
                proxy_headers=False, timeout_graceful_shutdown=GRACE_S,
                ssl_context_factory=None if tls is None else lambda config, default: _renewing(tls),
            )
        )  # fmt: skip

    def _tls(self) -> ServerTls:
        options = self._settings.console
        if options.www_certificate is None or options.www_private_key is None:
            raise ConfigError("requires www-certificate and www-private-key", key="www-secure-port")
        files = TlsOptions(
            certificate=Path(options.www_certificate), key=Path(options.www_private_key), ciphers=options.www_ciphers
        )
        return ServerTls(files, events=self._events)


def _renewing(tls: ServerTls) -> ssl.SSLContext:
    """Return a TLS context that uses the latest certificate for each handshake."""

    def choose(session: ssl.SSLObject | ssl.SSLSocket, name: str | None, context: ssl.SSLContext) -> None:
        session.context = tls.context

    first = tls.context
    first.sni_callback = choose
    return first


def _to_https(port: int) -> ASGIApp:
    """Return an application that redirects all requests to HTTPS on *port*."""

    async def send_there(scope: Scope, receive: Receive, send: Send) -> None:
        url: URL = Request(scope).url.replace(scheme="https", port=port)
        await RedirectResponse(str(url), status_code=308)(scope, receive, send)

    return send_there


class _Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Disable uvicorn's signal handlers; the process installs its own."""
        yield
