#!/usr/bin/env python3
"""An example HTTP service for hooks and pipelines, to copy and adapt. It needs only the standard library.

    smtp-hook: http://127.0.0.1:8025/
    smtp-pipeline: http://127.0.0.1:8025/

The request's ``hook`` property names the hook point. In production, use HTTPS or listen only on localhost.
"""

from __future__ import annotations

import argparse
import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

Response = tuple[int, dict[str, Any] | None]


def decide(request: dict[str, Any]) -> Response:
    """Return the HTTP status and response body. 2xx accepts unless the body says otherwise, and 403 rejects."""
    if request["hook"] == "sender" and request["envelope"] == "":
        return 403, {"text": "no bounces here"}
    if request["hook"] == "recipient" and request["recipient"].startswith("full@"):
        return 200, {"action": "defer", "code": 452, "status": "4.2.2", "text": "mailbox full"}
    if request["hook"] == "pipeline" and "unwanted" in request.get("tags", []):
        return 200, {"action": "drop"}
    if request["hook"] == "pipeline":
        return 200, {"changes": {"priority": 5}}
    return 204, None


class Handler(BaseHTTPRequestHandler):
    """Handles one hook request."""

    def do_POST(self) -> None:
        """Read the JSON request and send the decision."""
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status, body = decide(request)
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        if body is not None:
            self.wfile.write(json.dumps(body).encode())


def main() -> None:
    parser = argparse.ArgumentParser(description="Serve mtaq's hooks and pipelines over HTTP on localhost.")
    parser.add_argument("--port", type=int, default=8025, help="TCP port (default: %(default)s; 0 for any)")
    server = ThreadingHTTPServer(("127.0.0.1", parser.parse_args().port), Handler)
    print(f"listening on port {server.server_port}", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
