"""The ``http(s)://`` backend: HTTP Basic authentication (RFC 7617).

A 2xx response accepts the login, and 401 or 403 rejects it. Anything else is a temporary failure, including redirects,
which could leak the password to another server.
"""

from __future__ import annotations

import ssl

from mtaq.model.login import AuthVerdict
from mtaq.net.http import basic_auth_header, request
from mtaq.receive.auth.backend import TIMEOUT_S

_MAX_RESPONSE_BYTES = 1024 * 1024


class HttpBasicBackend:
    """Verifies credentials by sending them to an HTTP server with Basic authentication."""

    max_concurrency = 32

    def __init__(self, url: str, *, verify: bool | ssl.SSLContext = True) -> None:
        self._url = url
        self._verify = verify

    @property
    def name(self) -> str:
        """The URL without its query string, which may contain a secret."""
        return self._url.partition("?")[0]

    async def check(self, user: str, password: str, client_ip: str) -> AuthVerdict:
        """Send a GET request with the credentials."""
        if ":" in user:  # RFC 7617 §2: a colon would end the username
            return AuthVerdict.REFUSED
        response = await request(
            "GET",
            self._url,
            headers={"Authorization": basic_auth_header(user, password)},
            timeout_s=TIMEOUT_S,
            max_response_bytes=_MAX_RESPONSE_BYTES,
            verify=self._verify,
        )
        if 200 <= response.status <= 299:
            return AuthVerdict.ACCEPTED
        if response.status in (401, 403):
            return AuthVerdict.REFUSED
        raise OSError(f"the server returned HTTP {response.status}")

    async def close(self) -> None:
        """Do nothing; there are no resources to release."""
