"""Middleware for security headers, CSRF protection, authentication and authorization.

Route handlers rely on these checks and do not repeat them. With authentication disabled, the console listens only on
loopback and checks the Host header to prevent DNS rebinding.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from urllib.parse import quote, urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import cookie_parser
from starlette.responses import RedirectResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from mtaq.config.console import ConsoleOptions
from mtaq.console.problems import problem
from mtaq.console.rights import SAFE, is_for_domains, is_open, scope_for
from mtaq.console.sessions import COOKIE, Sessions
from mtaq.console.viewer import ANYBODY, SCOPES_OF, Viewer, scopes_of, viewer
from mtaq.state.kinds.token import ApiToken, digest_of_token

HEADERS = {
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
"""Subjects, HELO names and replies are untrusted, so pages may run only the console's own scripts."""

_is_endless = re.compile(r"/api/v1/(live|tail)").fullmatch
_is_this_machine = re.compile(r"(localhost|127\.[0-9.]+|\[::1\])(:[0-9]+)?").fullmatch

Tokens = Callable[[], dict[str, ApiToken]]
"""Returns the unexpired API tokens by digest."""


class Access:
    """ASGI middleware that checks every request before passing it to *app*."""

    def __init__(self, app: ASGIApp, options: ConsoleOptions, sessions: Sessions, tokens: Tokens) -> None:
        self._app = app
        self._options = options
        self._sessions = sessions
        self._tokens = tokens

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Reject the request or pass it to the application."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_on(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in HEADERS.items():
                    headers.setdefault(name, value)
            await send(message)

        if scope["method"] == "HEAD" and not _is_endless(scope["path"]):  # the server omits the body
            scope = {**scope, "method": "GET"}
        refusal = self._refusal(scope)
        # Event streams outlive this check, so they repeat it.
        scope.setdefault("state", {})["has_access"] = lambda: self._refusal(scope) is None
        await (refusal or self._app)(scope, receive, send_on)

    def _refusal(self, scope: Scope) -> ASGIApp | None:
        """Return an error response if the request is not allowed; otherwise set the current viewer."""
        headers, method, path = Headers(scope=scope), str(scope["method"]), str(scope["path"])
        if not self._options.needs_login and not _is_this_machine(headers.get("host", "")):
            return problem(421, "Authentication is disabled, so the console is only available as localhost.")
        if method not in SAFE and _is_from_elsewhere(headers):
            return problem(403, "Cross-site requests are not allowed. Perform this action in the console.")
        if "authorization" in headers:
            found = self._program(headers["authorization"])
            if found is None:
                return problem(401, "The token is invalid or has expired.", headers={"WWW-Authenticate": "Bearer"})
        else:
            found = self._person(headers) if self._options.needs_login else ANYBODY
        if found is None:
            return None if is_open(path) else _log_in(scope, path)
        viewer.set(found)
        if found.domains is not None and not is_for_domains(path):
            if path == "/":
                return RedirectResponse("/messages", status_code=303)
            return problem(403, f"{found.name} can only access mail for {', '.join(found.domains)}.")
        needed = scope_for(method, path)
        if needed not in found.scopes and not is_open(path):
            if found.is_program:
                return problem(403, f"Requires the scope {needed}.")
            return problem(403, f"Requires the role {'operate' if needed == 'send' else needed}.")
        return None

    def _program(self, authorization: str) -> Viewer | None:
        kind, _, token = authorization.partition(" ")
        entry = self._tokens().get(digest_of_token(token.strip())) if kind.lower() == "bearer" else None
        return None if entry is None else Viewer(entry.name, scopes_of(entry.scopes), is_program=True)

    def _person(self, headers: Headers) -> Viewer | None:
        cookie = cookie_parser(headers.get("cookie", "")).get(COOKIE)
        user = None if cookie is None else self._sessions.user_of(cookie, time.time())
        return None if user is None else person(user, self._options)


def person(user: str, options: ConsoleOptions) -> Viewer | None:
    """Return the permissions of an authenticated *user*, or ``None`` if the user has no role."""
    rule = options.role_of(user)
    return None if rule is None else Viewer(user, SCOPES_OF[rule.role], rule.domains or None)


def _is_from_elsewhere(headers: Headers) -> bool:
    """Return whether the Origin or Sec-Fetch-Site header indicates a cross-site request."""
    origin = headers.get("origin")
    if headers.get("sec-fetch-site", "none") not in ("none", "same-origin"):
        return True
    return origin is not None and urlsplit(origin).netloc != headers.get("host")


def _log_in(scope: Scope, path: str) -> ASGIApp:
    if path.startswith("/api/") or scope["method"] not in SAFE:
        return problem(401, "Log in first, or send a token.", headers={"WWW-Authenticate": "Bearer"})
    asked = f"{path}?{scope['query_string'].decode('latin-1')}" if scope["query_string"] else path
    return RedirectResponse(f"/login?then={quote(asked, safe='/')}", status_code=303)
