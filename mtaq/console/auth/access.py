"""Middleware for security headers, CSRF protection, authentication and authorization.

Route handlers rely on these checks and do not repeat them. With authentication disabled, the console listens only on
loopback and checks the Host header to prevent DNS rebinding.
"""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Callable
from urllib.parse import quote

from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import HTTPConnection, cookie_parser
from starlette.responses import RedirectResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from mtaq.config.console import ConsoleOptions
from mtaq.console.auth.permissions import (
    SAFE_METHODS,
    allows_domain_users,
    allows_senders,
    get_required_scope,
    is_public,
)
from mtaq.console.auth.sessions import SESSION_COOKIE, Sessions
from mtaq.console.auth.viewer import ANONYMOUS, ROLE_SCOPES, Viewer, expand_scopes, viewer
from mtaq.console.problems import problem_response
from mtaq.console.proxy import is_own_url, public_path
from mtaq.rules.types.token import ApiToken, hash_token

SECURITY_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "form-action 'self'; frame-ancestors 'none'; base-uri 'none'; "
        "require-trusted-types-for 'script'; trusted-types fragments"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
"""Headers that let pages run only the console's own scripts, since they show untrusted text such as subjects."""

_is_event_stream = re.compile(r"/api/v1/(live|tail)").fullmatch
_is_localhost = re.compile(r"(localhost|127\.[0-9.]+|\[::1\])(:[0-9]+)?").fullmatch
_remove_port = re.compile(r":[0-9]+$").sub

TokenLookup = Callable[[], dict[str, ApiToken]]
"""Returns the unexpired API tokens by digest."""


class AccessMiddleware:
    """ASGI middleware that checks every request before passing it to *app*."""

    def __init__(
        self,
        app: ASGIApp,
        options: ConsoleOptions,
        sessions: Sessions,
        tokens: TokenLookup,
        refresh_tokens: Callable[[], Awaitable[None]],
    ) -> None:
        self._app = app
        self._options = options
        self._sessions = sessions
        self._get_tokens = tokens
        self._refresh_tokens = refresh_tokens

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Reject the request or pass it to the application."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in SECURITY_HEADERS.items():
                    headers.setdefault(name, value)
            await send(message)

        if scope["method"] == "HEAD" and not _is_event_stream(scope["path"]):  # the server omits the body
            scope = {**scope, "method": "GET"}
        token = _get_bearer_token(Headers(scope=scope))
        if token is not None and self._authenticate_token(token) is None:
            await self._refresh_tokens()  # it may have been created a moment ago
        error_response = self._authorize(scope)
        # Event streams outlive this check, so they repeat it.
        scope.setdefault("state", {})["has_access"] = lambda: self._authorize(scope) is None
        await (error_response or self._app)(scope, receive, send_with_headers)

    def _authorize(self, scope: Scope) -> ASGIApp | None:
        """Return an error response if the request is not allowed; otherwise set the current viewer."""
        request = HTTPConnection(scope)
        headers, method, path = request.headers, str(scope["method"]), str(scope["path"])
        if not self._options.requires_auth and not self._is_expected_host(headers.get("host", "")):
            return problem_response(421, "Authentication is disabled, so the console is only available as localhost.")
        if "\n" in path:  # the router ignores a trailing newline, but the permission patterns do not
            return problem_response(404, "There is no such page.")
        if method not in SAFE_METHODS and _is_cross_site(request):
            return problem_response(403, "Cross-site requests are not allowed. Perform this action in the console.")
        if (token := _get_bearer_token(headers)) is not None:
            caller = self._authenticate_token(token)
            if caller is None:
                return problem_response(
                    401, "The token is invalid or has expired.", headers={"WWW-Authenticate": "Bearer"}
                )
        else:
            caller = self._authenticate_session(headers) if self._options.requires_auth else ANONYMOUS
        if caller is None:
            return None if is_public(path) else _require_login(request, path)
        viewer.set(caller)
        if caller.domains is not None and not allows_domain_users(path):
            if path == "/":
                return RedirectResponse(public_path(request, "/messages"), status_code=303)
            return problem_response(403, f"{caller.name} can only access mail for {', '.join(caller.domains)}.")
        required_scope = get_required_scope(method, path)
        if "send" in caller.scopes and allows_senders(method, path):
            return None
        if required_scope not in caller.scopes and not is_public(path):
            if caller.is_api_client:
                return problem_response(403, f"Requires the {required_scope} scope.")
            return problem_response(
                403, f"Requires the role {required_scope if required_scope in ROLE_SCOPES else 'operate'}."
            )
        return None

    def _is_expected_host(self, host: str) -> bool:
        """Return whether *host* is localhost or the host of ``www-url``.

        The port is ignored, because proxies often drop it.
        """
        public_host = self._options.public_host
        return bool(_is_localhost(host)) or (
            public_host is not None and _remove_port("", host.lower()) == _remove_port("", public_host)
        )

    def _authenticate_token(self, token: str) -> Viewer | None:
        api_token = self._get_tokens().get(hash_token(token))
        return (
            None if api_token is None else Viewer(api_token.name, expand_scopes(api_token.scopes), is_api_client=True)
        )

    def _authenticate_session(self, headers: Headers) -> Viewer | None:
        cookie = cookie_parser(headers.get("cookie", "")).get(SESSION_COOKIE)
        user = None if cookie is None else self._sessions.authenticate(cookie, time.time())
        return None if user is None else viewer_for_user(user, self._options)


def viewer_for_user(user: str, options: ConsoleOptions) -> Viewer | None:
    """Return the permissions of an authenticated *user*, or ``None`` if the user has no role."""
    rule = options.role_of(user)
    return None if rule is None else Viewer(user, ROLE_SCOPES[rule.role], rule.domains or None)


def _get_bearer_token(headers: Headers) -> str | None:
    """Return the API token. Other authorization schemes, such as Basic, are meant for a reverse proxy."""
    scheme, _, token = headers.get("authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else None


def _is_cross_site(request: HTTPConnection) -> bool:
    """Return whether the Origin or Sec-Fetch-Site header indicates a cross-site request."""
    origin = request.headers.get("origin")
    if request.headers.get("sec-fetch-site", "none") not in ("none", "same-origin"):
        return True
    return origin is not None and not is_own_url(request, origin)


def _require_login(request: HTTPConnection, path: str) -> ASGIApp:
    if path.startswith("/api/") or path == "/metrics" or request.scope["method"] not in SAFE_METHODS:
        return problem_response(401, "Log in first, or send a token.", headers={"WWW-Authenticate": "Bearer"})
    query = request.scope["query_string"].decode("latin-1")
    target = quote(path, safe="/,:*@=+") + (f"?{query}" if query else "")
    return RedirectResponse(public_path(request, f"/login?then={quote(target, safe='/')}"), status_code=303)
