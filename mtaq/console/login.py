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
from mtaq.console.access import person
from mtaq.console.bare import bare_page
from mtaq.console.problems import problem
from mtaq.console.sessions import COOKIE, LASTS_S, Sessions
from mtaq.model.login import LoginVerdict
from mtaq.smtpauth.build import authenticator_for
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import (
    LOGIN_ACCEPTED,
    LOGIN_BACK_END_LOST,
    LOGIN_REFUSED,
    LOGIN_UNAVAILABLE,
    Event,
    Fields,
)

FAILURE_DELAY_S = 1.0
#: A client is locked out after this many failures within the window.
MOST_FAILURES, FAILURES_S = 10, 600.0
_MOST_CLIENTS = 10_000


class Failures:
    """Tracks failed logins per client."""

    def __init__(self) -> None:
        self._clients: dict[str, deque[float]] = {}

    def add(self, client: str, now: float) -> None:
        """Record a failed login."""
        if len(self._clients) >= _MOST_CLIENTS:
            del self._clients[next(iter(self._clients))]
        self._clients.setdefault(client, deque(maxlen=MOST_FAILURES)).append(now)

    def are_too_many(self, client: str, now: float) -> bool:
        """Return whether *client* has too many recent failures."""
        known = self._clients.get(client)
        return known is not None and len(known) == MOST_FAILURES and now - known[0] < FAILURES_S


def login_router(options: ConsoleOptions, sessions: Sessions, events: EventLog) -> APIRouter:
    """Build the ``/login`` and ``/logout`` routes."""
    router, failures = APIRouter(), Failures()
    asked = authenticator_for(
        options.www_auth, clock=time.monotonic, scram_secret=secrets.token_bytes(32), remember_s=0,
        on_unavailable=lambda form, reason: events.write(LOGIN_BACK_END_LOST, form=form, reason=reason),
    )  # fmt: skip

    def form(then: str, mistake: str = "", status: int = 200) -> Response:
        return bare_page("login.html", status, then=_local(then), mistake=mistake)

    def tell(event: Event, client: str, user: str | None = None) -> None:
        fields: Fields = {"peer_ip": client, "mechanism": "console", "user": user}
        events.write(event, **fields)

    @router.get("/login", name="login")
    async def show(then: str = "/") -> Response:
        return form(then)

    @router.post("/login")
    async def log_in(
        request: Request, user: Annotated[str, Form()] = "", password: Annotated[str, Form()] = "",
        then: Annotated[str, Form()] = "/",
    ) -> Response:  # fmt: skip
        client = request.client.host if request.client else ""
        if failures.are_too_many(client, time.monotonic()):
            return form(then, "Too many failed logins from your address. Try again in ten minutes.", 429)
        verdict = await asked.check(user, password, client_ip=client)
        if verdict is LoginVerdict.UNAVAILABLE:
            tell(LOGIN_UNAVAILABLE, client)
            return form(then, "The authentication backend is unavailable. Try again later.", 503)
        if verdict is not LoginVerdict.ACCEPTED:
            tell(LOGIN_REFUSED, client)
            failures.add(client, time.monotonic())
            await asyncio.sleep(FAILURE_DELAY_S)
            return form(then, "Incorrect username or password.", 401)
        if person(user, options) is None:
            return form(then, f"{user} has no role. An administrator can assign one with www-roles.", 403)
        tell(LOGIN_ACCEPTED, client, user)
        answer = RedirectResponse(_local(then), status_code=303)
        answer.set_cookie(
            COOKIE, sessions.begin(user, time.time()), max_age=LASTS_S, httponly=True, samesite="lax",
            secure=request.url.scheme == "https",
        )  # fmt: skip
        return answer

    @router.post("/logout", name="logout")
    async def log_out(request: Request) -> Response:
        answer: Response = RedirectResponse("/login", status_code=303)
        try:
            sessions.revoke(request.cookies.get(COOKIE, ""), time.time())
        except OSError as error:
            answer = problem(503, f"You are logged out, but the logout could not be saved: {error.strerror}.")
        answer.delete_cookie(COOKIE)
        return answer

    return router


def _local(path: str) -> str:
    """Return *path* if it is local and ``/`` otherwise, to prevent open redirects."""
    is_ours = path.startswith("/") and not path.startswith(("//", "/\\")) and path.isprintable()
    return path if is_ours else "/"
