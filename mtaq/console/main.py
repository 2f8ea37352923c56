"""The web console service, which runs the HTTP servers until it is stopped.

Mail flow does not depend on it; a crash only loses recent statistics.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import gc
import ssl
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import uvicorn
from starlette.datastructures import URL
from starlette.requests import Request
from starlette.responses import RedirectResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from mtaq.config import Settings
from mtaq.config.console import ConsoleOptions
from mtaq.console.app import create_app
from mtaq.console.console import Console
from mtaq.console.proxy import apply_forwarded_headers
from mtaq.model.errors import ConfigError
from mtaq.net.certificates import ServerTls, TlsOptions
from mtaq.net.listeners import Listener
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.storage.sqlite.temp_files import has_temp_directory
from mtaq.telemetry.events import EventLog

#: How long in-flight requests may take to finish at shutdown.
SHUTDOWN_GRACE_S = 2
TRIM_INTERVAL_S = 20.0
#: Limits how long the history thread can hold the GIL while a request is waiting.
SWITCH_INTERVAL_S = 0.0001
#: More objects than a batch of history events has, so that indexing rarely triggers a full garbage collection.
GC_THRESHOLD = 10_000


async def trim_memory_loop() -> None:
    """Limit glibc to one malloc arena and periodically return free memory to the system."""
    with contextlib.suppress(OSError, AttributeError):  # not glibc
        libc = ctypes.CDLL(None)
        libc.mallopt(_M_ARENA_MAX, 1)
        while True:
            libc.malloc_trim(0)
            await asyncio.sleep(TRIM_INTERVAL_S)


_M_ARENA_MAX = -8


class WebConsole:
    """The console's HTTP service."""

    def __init__(self, settings: Settings, events: EventLog) -> None:
        self._settings = settings
        self._events = events

    async def run(self, listeners: Sequence[Listener], stop: asyncio.Event) -> None:
        """Serve HTTP requests on the listening sockets until the *stop* event is set.

        Raises:
            ConfigError: The certificate is unusable.
            OSError: Another console is already running for this instance.
        """
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        if not has_temp_directory():  # uploads are spooled to unnamed temporary files
            tempfile.tempdir = self._settings.process.data_directory
        tasks = BackgroundTasks(self._events)
        tasks.start(trim_memory_loop())
        console = Console(self._settings, self._events)
        app = create_app(console, self._events)
        gc.freeze()  # or every full collection scans the web framework's objects, and stalls the requests
        gc.set_threshold(GC_THRESHOLD)
        tls_listeners = [listener for listener in listeners if listener.implicit_tls]
        plain_listeners = [listener for listener in listeners if not listener.implicit_tls]
        servers = []
        if tls_listeners:
            servers.append((self._create_server(app, stop, self._load_tls()), tls_listeners))
        if plain_listeners:
            plain_app = _redirect_to_https(app, tls_listeners[0].port, self._settings.console) if tls_listeners else app
            servers.append((self._create_server(plain_app, stop), plain_listeners))
        await console.start()
        server_tasks = [
            asyncio.create_task(server.serve([listener.sock for listener in server_listeners]))
            for server, server_listeners in servers
        ]
        await asyncio.wait({*server_tasks, tasks.start(stop.wait())}, return_when=asyncio.FIRST_COMPLETED)
        for server, _ in servers:
            server.should_exit = True
        await asyncio.gather(*server_tasks)
        await tasks.stop()
        await console.stop()

    def _create_server(self, app: ASGIApp, stop: asyncio.Event, tls: ServerTls | None = None) -> uvicorn.Server:
        return _Server(
            stop,
            uvicorn.Config(
                app, http="h11", ws="none", lifespan="off", log_config=None, access_log=False, server_header=False,
                proxy_headers=False, timeout_graceful_shutdown=SHUTDOWN_GRACE_S,
                ssl_context_factory=None if tls is None else lambda config, default: _make_reloading_tls_context(tls),
            )
        )  # fmt: skip

    def _load_tls(self) -> ServerTls:
        options = self._settings.console
        if options.www_certificate is None or options.www_private_key is None:
            raise ConfigError("requires www-certificate and www-private-key", key="www-secure-port")
        tls_options = TlsOptions(
            certificate=Path(options.www_certificate), key=Path(options.www_private_key), ciphers=options.www_ciphers
        )
        return ServerTls(tls_options, events=self._events)


def _make_reloading_tls_context(tls: ServerTls) -> ssl.SSLContext:
    """Return a TLS context that uses the latest certificate for each handshake."""

    def use_latest_context(session: ssl.SSLObject | ssl.SSLSocket, name: str | None, context: ssl.SSLContext) -> None:
        session.context = tls.context

    initial_context = tls.context
    initial_context.sni_callback = use_latest_context
    return initial_context


def _redirect_to_https(app: ASGIApp, port: int, options: ConsoleOptions) -> ASGIApp:
    """Redirect requests to HTTPS on *port*, except those that reached a trusted proxy over HTTPS."""

    async def redirect(scope: Scope, receive: Receive, send: Send) -> None:
        if apply_forwarded_headers(scope, options)["scheme"] == "https":
            await app(scope, receive, send)
            return
        url: URL = Request(scope).url.replace(scheme="https", port=port)
        await RedirectResponse(str(url), status_code=308)(scope, receive, send)

    return redirect


class _Server(uvicorn.Server):
    def __init__(self, stop: asyncio.Event, config: uvicorn.Config) -> None:
        super().__init__(config)
        self._stop = stop

    async def main_loop(self) -> None:
        """Update the Date header once a second until stopped, without uvicorn's ten wakeups a second."""
        while not self._stop.is_set() and not await self.on_tick(0):
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stop.wait(), 1.0)

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Disable uvicorn's signal handlers; the process installs its own."""
        yield
