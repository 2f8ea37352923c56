"""Local stand-ins for a mail provider: an OAuth2 token endpoint, and a submission service that enforces limits."""

from __future__ import annotations

import contextlib
import json
import math
import secrets
import socketserver
import ssl
import threading
import time
from base64 import b64decode, b64encode
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple, Self
from urllib.parse import parse_qsl, unquote_plus

import trustme

USER = "office@example.com"


class _Background(socketserver.TCPServer):
    """Serves in a thread during a ``with`` block."""

    request_queue_size = 100

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class TokenServer(_Background, ThreadingHTTPServer):
    """A token endpoint (RFC 6749) with introspection (RFC 7662).

    Attributes:
        issued: The expiry time of each token, on the ``clock``.
        requests: The forms posted to the token endpoint.
        response: If set, the status and body to answer token requests with.
        rejected: How often an expired or revoked token was presented.
        rotates: Whether a refresh token is replaced when it is used.
        requires_basic_auth: Whether the client secret is accepted only with HTTP Basic.
        tls: If set, the server speaks HTTPS.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _TokenHandler)
        self.url = f"http://127.0.0.1:{self.server_port}/token"
        self.client_secret, self.refresh_token = "my-client-secret", "my-refresh-token"
        self.lifetime_s = 3600
        self.clock = time.monotonic
        self.issued: dict[str, float] = {}
        self.requests: list[dict[str, str]] = []
        self.response: tuple[int, bytes] | None = None
        self.rejected = 0
        self.rotates = self.requires_basic_auth = False
        self.tls: ssl.SSLContext | None = None

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Serve one connection."""
        with contextlib.suppress(OSError), self.tls.wrap_socket(request, True) if self.tls else request as connection:
            super().finish_request(connection, client_address)

    def issue(self) -> str:
        """Return a new token that, like Microsoft's, exceeds the SMTP command line limit."""
        token = secrets.token_urlsafe(1200)
        self.issued[token] = self.clock() + self.lifetime_s
        return token

    def revoke(self) -> None:
        """Revoke all tokens."""
        self.issued = dict.fromkeys(self.issued, -math.inf)

    def is_valid(self, token: str) -> bool:
        """Check a token that a client presented."""
        is_valid = self.clock() < self.issued.get(token, -math.inf)
        self.rejected += not is_valid
        return is_valid

    def answer(self, path: str, form: dict[str, str], authorization: str) -> tuple[int, Any]:
        """Return the status and the JSON or raw body for a request."""
        if path != "/token":
            return 200, {"active": True, "email": USER} if self.is_valid(form["token"]) else {"active": False}
        self.requests.append(form)
        if self.response is not None:
            return self.response
        basic_secret = unquote_plus(b64decode(authorization.removeprefix("Basic ")).decode().partition(":")[2])
        if (basic_secret if self.requires_basic_auth else form.get("client_secret")) != self.client_secret:
            return 401, {"error": "invalid_client", "error_description": f"bad secret {form.get('client_secret')}"}
        if form["grant_type"] == "refresh_token" and form["refresh_token"] != self.refresh_token:
            return 400, {"error": "invalid_grant"}
        document = {"access_token": self.issue(), "token_type": "Bearer", "expires_in": self.lifetime_s}
        if self.rotates:
            document["refresh_token"] = self.refresh_token = secrets.token_urlsafe()
        return 200, document


class _TokenHandler(BaseHTTPRequestHandler):
    server: TokenServer

    def do_POST(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        status, document = self.server.answer(self.path, form, self.headers.get("Authorization", ""))
        body = document if isinstance(document, bytes) else json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


class Submission(NamedTuple):
    """An accepted message."""

    user: str
    sender: str
    recipients: tuple[str, ...]
    content: bytes


class ProviderSink(_Background, socketserver.ThreadingTCPServer):
    """A submission service with STARTTLS, PLAIN and XOAUTH2, and Microsoft 365's replies to exceeded limits.

    Attributes:
        sender: The only sender allowed, if set.
        quota: The total number of recipients to accept.
        rejections: Counts by cause.
    """

    daemon_threads = True

    def __init__(self, tokens: TokenServer) -> None:
        super().__init__(("127.0.0.1", 0), _SubmissionHandler)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.tokens = tokens
        self.ca = trustme.CA()
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.ca.issue_cert("127.0.0.1").configure_cert(self.tls)
        self.passwords: dict[str, str] = {}
        self.sender: str | None = None
        self.max_concurrent = self.max_per_minute = self.quota = math.inf
        self.minute_s = 60.0
        self.quota_reply = "554 5.2.0 STOREDRV.Submission.Exception:SubmissionQuotaExceededException"
        self.mail: list[Submission] = []
        self.rejections: Counter[str] = Counter()
        self.logins = 0
        self.sessions: set[object] = set()
        self._accepted_at: list[float] = []
        self._lock = threading.Lock()

    def submit(self, mail: Submission) -> str:
        """Apply the limits to a message, and return the reply."""
        with self._lock:
            now = time.monotonic()
            self._accepted_at = [at for at in self._accepted_at if at > now - self.minute_s]
            author = next((line for line in mail.content.splitlines() if line.startswith(b"From:")), b"").decode()
            if len(self.sessions) > self.max_concurrent:
                cause, reply = "concurrency", "432 4.3.2 Concurrent connections limit exceeded"
            elif self.sender is not None and (mail.sender != self.sender or self.sender not in author):
                cause, reply = "sender", "554 5.2.252 SendAsDenied"
            elif sum(len(each.recipients) for each in (*self.mail, mail)) > self.quota:
                cause, reply = "quota", self.quota_reply
            elif len(self._accepted_at) >= self.max_per_minute:
                cause, reply = "rate", "451 4.4.2 Message submission rate for this client has exceeded the limit"
            else:
                self._accepted_at.append(now)
                self.mail.append(mail)
                return "250 2.0.0 OK"
            self.rejections[cause] += 1
            return reply


class _SubmissionHandler(socketserver.StreamRequestHandler):
    server: ProviderSink
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with contextlib.suppress(OSError):
            try:
                self._converse()
            finally:
                self.server.sessions.discard(self)
                self.rfile.close()
                self.connection.close()

    def _ask(self, reply: str) -> str:
        self.connection.sendall(f"{reply}\r\n".encode())
        return self.rfile.readline().decode().strip()

    def _converse(self) -> None:
        reply, user, sender, recipients = "220 provider.test", "", "", list[str]()
        while line := self._ask(reply):
            verb, address = line.split()[0].upper(), line.partition("<")[2].partition(">")[0]
            reply = "250 OK"
            if verb == "EHLO":
                is_secure = isinstance(self.connection, ssl.SSLSocket)
                reply = f"250-provider.test\r\n250 {'AUTH PLAIN XOAUTH2' if is_secure else 'STARTTLS'}"
            elif verb == "STARTTLS":
                self.connection.sendall(b"220 ready\r\n")
                self.connection = self.server.tls.wrap_socket(self.connection, server_side=True)
                self.rfile = self.connection.makefile("rb")
                self.rfile.readline()
                reply = "250-provider.test\r\n250 AUTH PLAIN XOAUTH2"
            elif verb == "AUTH":
                user = self._authenticate(line)
                reply = "235 2.7.0 OK" if user else "535 5.7.3 Authentication unsuccessful"
            elif verb == "QUIT":
                self.server.sessions.discard(self)
                reply = "221 bye"
            elif not user:
                reply = "530 5.7.57 Client not authenticated"
            elif verb == "MAIL":
                sender, recipients = address, []
            elif verb == "RCPT" and address.startswith("unknown@"):
                reply = "550 5.1.1 no such user"
            elif verb == "RCPT":
                recipients.append(address)
            elif verb == "DATA":
                reply = self.server.submit(Submission(user, sender, tuple(recipients), self._read_content()))

    def _read_content(self) -> bytes:
        self.connection.sendall(b"354 go ahead\r\n")
        lines = []
        while (line := self.rfile.readline()) != b".\r\n":
            if not line:
                raise ConnectionError
            lines.append(line)
        return b"".join(lines)

    def _authenticate(self, command: str) -> str:
        """Return the user, or an empty string."""
        _, mechanism, *initial = command.split()
        response = b64decode(initial[0] if initial else self._ask("334 ")).decode()
        self.server.logins += 1
        if mechanism == "PLAIN":
            _, user, password = response.split("\0")
            is_valid = self.server.passwords.get(user) == password
        else:
            user, token = response.removeprefix("user=").removesuffix("\x01\x01").split("\x01auth=Bearer ")
            is_valid = self.server.tokens.is_valid(token)
            if not is_valid:  # as Gmail does
                self._ask("334 " + b64encode(b'{"status":"401"}').decode())
        if not is_valid:
            self.server.rejections["login"] += 1
            return ""
        self.server.sessions.add(self)
        return user
