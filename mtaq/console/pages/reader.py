"""Theme and keyboard shortcut preferences. They are stored in cookies and need no JavaScript or login."""

from __future__ import annotations

from typing import Annotated
from urllib.parse import urlsplit

from fastapi import APIRouter, Form, Request
from fastapi.responses import HTMLResponse, RedirectResponse

from mtaq.console.pages.view import page

router = APIRouter()

_YEAR_S = 365 * 86_400

KEYS = (
    ("/", "search"),
    ("Esc", "back"),
    ("↑ ↓", "select a row"),
    ("↵", "open the selected row"),
    ("c", "copy the customer reply"),
    ("p", "pause"),
    ("n", "new"),
    ("f", "follow the live tail"),
    ("Ctrl ↵", "save"),
    ("?", "this page"),
    ("g n", "Dashboard"),
    ("g s", "Sites"),
    ("g q", "Queues"),
    ("g m", "Messages"),
    ("g t", "Live tail"),
    ("g l", "Limits and warm-up"),
)


@router.get("/keys", name="page:keys")
async def keys(request: Request) -> HTMLResponse:
    """List the keyboard shortcuts, with a switch for the single-letter ones."""
    frame = await request.app.state.console.frame()
    return page(request, "keys.html", frame, "keys", keys=KEYS)


@router.post("/preferences", name="page:preferences")
async def prefer(
    request: Request, theme: Annotated[str, Form()] = "", letters: Annotated[str, Form()] = ""
) -> RedirectResponse:
    """Store the preferences and redirect to the referring page."""
    before = urlsplit(request.headers.get("referer", ""))
    where = f"{before.path}?{before.query}" if before.query else before.path
    answer = RedirectResponse(where if where.startswith("/") and not where.startswith("//") else "/", status_code=303)
    for name, value, usual in (("theme", theme, "system"), ("letters", letters, "on")):
        if value == usual:
            answer.delete_cookie(name)
        elif value in ("light", "dark", "off"):
            answer.set_cookie(name, value, max_age=_YEAR_S, samesite="lax", httponly=True)
    return answer
