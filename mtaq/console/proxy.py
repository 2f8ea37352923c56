"""Reverse proxy support: the sub-path of ``www-url``, and the ``X-Forwarded-*`` headers of ``www-proxies``.

Routes and permission checks always see paths without the sub-path; links and redirects add it with ``public_path``.
ASGI's ``root_path`` is not used, because the router would strip the sub-path a second time, after the permission check.
"""

from __future__ import annotations

import re
from ipaddress import ip_address
from typing import Any
from urllib.parse import urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import HTTPConnection
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from mtaq.config.console import ConsoleOptions

#: The keys that the middleware adds to the ASGI scope.
_BASE_PATH, _PUBLIC_URL, _PUBLIC_HOST = "mtaq.base_path", "mtaq.public_url", "mtaq.public_host"

_is_host = re.compile(r"([A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\])(:[0-9]{1,5})?").fullmatch
_match_ip_with_port = re.compile(r"\[(.+)\](?::[0-9]+)?|([0-9.]+):[0-9]+").fullmatch


def public_path(request: HTTPConnection, path: str) -> str:
    """Prefix *path*, which starts with a slash, with the sub-path of ``www-url``."""
    return f"{request.scope.get(_BASE_PATH, '')}{path}"


def get_referring_path(request: HTTPConnection) -> str:
    """Return the console page that a request came from, without the sub-path, or ``/``."""
    referrer, base_path = request.headers.get("referer", ""), public_path(request, "")
    path = _get_path_and_query(referrer)
    is_console_page = is_own_url(request, referrer) and path.startswith(f"{base_path}/")
    return safe_redirect_path(path.removeprefix(base_path)) if is_console_page else "/"


def _get_path_and_query(url: str) -> str:
    return "/" + url.partition("://")[2].partition("/")[2]


def safe_redirect_path(path: str) -> str:
    """Return *path* if it is local and ``/`` otherwise, to prevent open redirects."""
    is_local = path.startswith("/") and not path.startswith(("//", "/\\")) and path.isprintable()
    return path if is_local else "/"


def is_own_url(request: HTTPConnection, url: str) -> bool:
    """Return whether *url*, the request's ``Origin`` or ``Referer``, belongs to this console."""
    if request.headers.get("sec-fetch-site") == "same-origin":  # holds even if a proxy has replaced Host
        return True
    try:
        host = urlsplit(url).netloc.lower()
    except ValueError:
        return False
    return bool(host) and host in (request.headers.get("host", "").lower(), request.scope.get(_PUBLIC_HOST))


def get_cookie_options(request: HTTPConnection) -> dict[str, Any]:
    """Return the attributes of the console's cookies."""
    # The browser's Origin also tells whether it uses HTTPS when no trusted proxy does.
    origin = request.headers.get("origin") or request.scope.get(_PUBLIC_URL) or ""
    is_secure = request.scope["scheme"] == "https" or origin.startswith("https://")
    return {"path": public_path(request, "") or "/", "secure": is_secure, "httponly": True, "samesite": "lax"}


class ProxyMiddleware:
    """ASGI middleware that restores the original client details of a request received through a reverse proxy."""

    def __init__(self, app: ASGIApp, options: ConsoleOptions) -> None:
        self._app = app
        self._options = options
        self._base_path = urlsplit(options.www_url or "").path

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Strip the sub-path, restore the client's address, and pass the request on."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        scope = {
            **apply_forwarded_headers(scope, self._options),
            _BASE_PATH: self._base_path,
            _PUBLIC_URL: self._options.www_url,
            _PUBLIC_HOST: self._options.public_host,
        }
        # The proxy may or may not have removed the sub-path.
        if self._base_path and f"{scope['path']}/".startswith(f"{self._base_path}/"):
            scope["path"] = scope["path"].removeprefix(self._base_path) or "/"

        async def send_through_proxy(message: Message) -> None:
            if message["type"] == "http.response.start":
                self._adjust_response_headers(MutableHeaders(scope=message))
            await send(message)

        await self._app(scope, receive, send_through_proxy)

    def _adjust_response_headers(self, headers: MutableHeaders) -> None:
        if headers.get("content-type", "").startswith("text/event-stream"):
            headers["X-Accel-Buffering"] = "no"  # or nginx holds events back until its buffer is full
        # Only the router's trailing-slash redirect is absolute, and it names the back end's address.
        if (location := headers.get("location", "")).startswith(("http://", "https://")):
            headers["location"] = self._base_path + safe_redirect_path(_get_path_and_query(location))


def apply_forwarded_headers(scope: Scope, options: ConsoleOptions) -> Scope:
    """Return the ASGI scope with the client, scheme and host from a trusted proxy's ``X-Forwarded-*`` headers."""
    peer = scope["client"][0] if scope.get("client") else ""
    if not options.www_proxies.contains(peer):
        return scope
    headers = Headers(scope=scope)
    client = peer
    # Each proxy appends its peer, so everything left of the last untrusted address may be forged.
    for entry in reversed(",".join(headers.getlist("x-forwarded-for")).split(",")):
        address = _parse_forwarded_ip(entry.strip())
        if address is None:
            break
        client = address
        if not options.www_proxies.contains(client):
            break
    scope = {**scope, "client": (client, 0)}
    if (scheme := _get_first_value(headers, "x-forwarded-proto").lower()) in ("http", "https"):
        scope["scheme"] = scheme
    if _is_host(host := _get_first_value(headers, "x-forwarded-host")):
        MutableHeaders(scope=scope)["host"] = host
    return scope


def _get_first_value(headers: Headers, name: str) -> str:
    return headers.get(name, "").partition(",")[0].strip()


def _parse_forwarded_ip(text: str) -> str | None:
    """Parse an ``X-Forwarded-For`` entry. Some load balancers add the client's port."""
    if match := _match_ip_with_port(text):
        text = match[1] or match[2]
    try:
        return str(ip_address(text))
    except ValueError:
        return None
