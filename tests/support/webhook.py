"""A local webhook that records the alerts it receives."""

from __future__ import annotations

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self


class Webhook(ThreadingHTTPServer):
    """Records each JSON payload that it accepts, with its ``path`` and ``authorization``.

    Attributes:
        status: The reply; with ``None``, requests hang until the server is closed.
        attempts: The number of requests, accepted or not.
    """

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/hooks/s3cr3t-t0ken"
        self.status: int | None = 200
        self.attempts = 0
        self.payloads: list[dict[str, Any]] = []
        self.closed = threading.Event()

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.closed.set()
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    server: Webhook

    def do_POST(self) -> None:
        payload = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = self.server.status
        self.server.attempts += 1
        if status is None:
            self.server.closed.wait()
            return
        if status == 200:
            self.server.payloads.append(payload | {"path": self.path, "authorization": self.headers["Authorization"]})
        self.send_response(status)
        self.send_header("Location", "/elsewhere")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()

    def log_message(self, format: str, *args: Any) -> None:
        """Disable access logging."""
