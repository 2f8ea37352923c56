"""Login and logout using the ``www-auth`` backends. Failed logins are delayed and limited per client."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import deque
from typing import Annotated

from fastapi import APIRouter, Form, Request, Response
from fastapi.responses import RedirectResponse

from mtaq.config.console import ConsoleOptions
from mtaq.console.auth.access import viewer_for_user
from mtaq.console.auth.sessions import SESSION_COOKIE, SESSION_TTL_S, Sessions
from mtaq.console.problems import problem_response
from mtaq.console.proxy import get_cookie_options, public_path, safe_redirect_path
from mtaq.console.standalone_pages import render_standalone_page
from mtaq.model.login import AuthVerdict
from mtaq.receive.auth.build import build_authenticator
from mtaq.storage.logins.local import LoginFailureStore
from mtaq.telemetry.event_types import (
    LOGIN_ACCEPTED,
    LOGIN_BACK_END_LOST,
    LOGIN_REFUSED,
    LOGIN_UNAVAILABLE,
    Event,
    Fields,
)
from mtaq.telemetry.events import EventLog

FAILURE_DELAY_S = 1.0
#: A client is locked out after this many failures within the window.
MAX_FAILURES, FAILURE_WINDOW_S = 10, 600.0
_MAX_CLIENTS = 10_000


class LoginFailures:
    """Tracks failed logins per client."""

    def __init__(self) -> None:
        self._failure_times_by_client: dict[str, deque[float]] = {}

    def add(self, client: str, now: float) -> None:
        """Record a failed login."""
        if len(self._failure_times_by_client) >= _MAX_CLIENTS:
            del self._failure_times_by_client[next(iter(self._failure_times_by_client))]
        self._failure_times_by_client.setdefault(client, deque(maxlen=MAX_FAILURES)).append(now)

    def is_locked_out(self, client: str, now: float) -> bool:
        """Return whether *client* has too many recent failures."""
        failures = self._failure_times_by_client.get(client)
        return failures is not None and len(failures) == MAX_FAILURES and now - failures[0] < FAILURE_WINDOW_S


def build_login_router(
    options: ConsoleOptions, sessions: Sessions, events: EventLog, failure_store: LoginFailureStore
) -> APIRouter:
    """Build the ``/login`` and ``/logout`` routes. *failure_store* adds the failed logins on other consoles."""
    router, failures = APIRouter(), LoginFailures()
    authenticator = build_authenticator(
        options.www_auth, clock=time.monotonic, scram_secret=secrets.token_bytes(32), cache_ttl_s=0,
        on_unavailable=lambda form, reason: events.write(LOGIN_BACK_END_LOST, form=form, reason=reason),
    )  # fmt: skip

    def render_form(request: Request, then: str, error: str = "", status: int = 200) -> Response:
        return render_standalone_page(request, "login.html", status, then=safe_redirect_path(then), error=error)

    def log_login(event: Event, client: str, user: str | None = None) -> None:
        fields: Fields = {"peer_ip": client, "mechanism": "console", "user": user}
        events.write(event, **fields)

    async def is_locked_out(client: str) -> bool:
        if failures.is_locked_out(client, time.monotonic()):
            return True
        return (await failure_store.count(client.encode())).for_user >= MAX_FAILURES

    @router.get("/login", name="login")
    async def show(request: Request, then: str = "/") -> Response:
        return render_form(request, then)

    @router.post("/login")
    async def log_in(
        request: Request, user: Annotated[str, Form()] = "", password: Annotated[str, Form()] = "",
        then: Annotated[str, Form()] = "/",
    ) -> Response:  # fmt: skip
        client = request.client.host if request.client else ""
        if await is_locked_out(client):
            return render_form(
                request, then, "Too many failed logins from your address. Try again in ten minutes.", 429
            )
        verdict = await authenticator.check(user, password, client_ip=client)
        if verdict is AuthVerdict.UNAVAILABLE:
            log_login(LOGIN_UNAVAILABLE, client)
            return render_form(request, then, "The authentication backend is unavailable. Try again later.", 503)
        if verdict is not AuthVerdict.ACCEPTED:
            log_login(LOGIN_REFUSED, client)
            failures.add(client, time.monotonic())
            await failure_store.add(client.encode())
            await asyncio.sleep(FAILURE_DELAY_S)
            return render_form(request, then, "Incorrect username or password.", 401)
        if viewer_for_user(user, options) is None:
            return render_form(
                request, then, f"{user} has no role. An administrator can assign one with www-roles.", 403
            )
        log_login(LOGIN_ACCEPTED, client, user)
        response = RedirectResponse(public_path(request, safe_redirect_path(then)), status_code=303)
        response.set_cookie(
            SESSION_COOKIE, sessions.create(user, time.time()), max_age=SESSION_TTL_S, **get_cookie_options(request)
        )
        return response

    @router.post("/logout", name="logout")
    async def log_out(request: Request) -> Response:
        response: Response = RedirectResponse(public_path(request, "/login"), status_code=303)
        try:
            sessions.revoke(request.cookies.get(SESSION_COOKIE, ""), time.time())
        except OSError as error:
            response = problem_response(
                503, f"You are logged out, but the logout could not be saved: {error.strerror}."
            )
        response.delete_cookie(SESSION_COOKIE, **get_cookie_options(request))
        return response

    return router
