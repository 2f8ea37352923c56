"""The HTTP server on ``metrics-port``, for ``/metrics``, ``/live`` and ``/ready``.

It runs in its own thread, so slow clients cannot delay anything else. Only GET is supported. Disconnects are ignored,
and a failing page returns 500.
"""

from __future__ import annotations

import socket
import sys
import threading
from collections.abc import Callable, Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import TCPServer
from typing import Any, NamedTuple


class MonitorResponse(NamedTuple):
    """An HTTP response."""

    status: int
    content_type: str
    body: bytes


class MonitorServer:
    """An HTTP server that serves the given monitoring pages until it is closed.

    The host ``*`` means all IPv4 and IPv6 addresses.

    Raises:
        OSError: The port cannot be bound. The message names the address.
    """

    def __init__(self, host: str, port: int, pages: Mapping[str, Callable[[], MonitorResponse]]) -> None:
        handler_class = type("Handler", (_Handler,), {"pages": pages})
        server_class = _IPv6Server if ":" in host else _Server
        if host == "*":
            server_class, host = (_DualStackServer, "::") if socket.has_dualstack_ipv6() else (_Server, "")
        try:
            self._server = server_class((host, port), handler_class)
        except OSError as error:
            endpoint = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            raise OSError(error.errno, f"cannot listen on {endpoint}: {error.strerror or error}") from error
        self._thread = threading.Thread(target=self._server.serve_forever, name="monitor", daemon=True)
        self._thread.start()

    @property
    def port(self) -> int:
        """The bound port; useful after requesting port 0."""
        return int(self._server.server_address[1])

    def close(self) -> None:
        """Stop the server."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


class _Server(ThreadingHTTPServer):
    daemon_threads = True

    def server_bind(self) -> None:
        """Bind without HTTPServer's unnecessary reverse DNS lookup."""
        TCPServer.server_bind(self)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore client disconnects."""
        if not isinstance(sys.exc_info()[1], OSError):
            super().handle_error(request, client_address)


class _IPv6Server(_Server):
    address_family = socket.AF_INET6


class _DualStackServer(_IPv6Server):
    def server_bind(self) -> None:
        """Accept IPv4 connections too, whatever the system's default."""
        self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        super().server_bind()


class _Handler(BaseHTTPRequestHandler):
    pages: Mapping[str, Callable[[], MonitorResponse]]
    timeout = 10  # request timeout, in seconds
    server_version = "mtaq"
    sys_version = ""

    def do_GET(self) -> None:
        render_page = self.pages.get(self.path.partition("?")[0], _make_not_found_response)
        try:
            response = render_page()
        except OSError:  # an exited worker's metrics file was removed during the read
            response = MonitorResponse(HTTPStatus.INTERNAL_SERVER_ERROR, "text/plain; charset=utf-8", b"try again\n")
        self.send_response(response.status)
        self.send_header("Content-Type", response.content_type)
        self.send_header("Content-Length", str(len(response.body)))
        self.end_headers()
        self.wfile.write(response.body)

    def log_message(self, format: str, *args: Any) -> None:
        """Disable access logging."""


def _make_not_found_response() -> MonitorResponse:
    return MonitorResponse(HTTPStatus.NOT_FOUND, "text/plain; charset=utf-8", b"not found\n")
