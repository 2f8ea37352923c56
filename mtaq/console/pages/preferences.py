"""Theme and keyboard shortcut preferences. They are stored in cookies and need no JavaScript or login."""

from __future__ import annotations

from typing import Annotated
from urllib.parse import urlsplit

from fastapi import APIRouter, Form, Request
from fastapi.responses import HTMLResponse, RedirectResponse

from mtaq.console.pages.view import render_page

router = APIRouter()

_YEAR_S = 365 * 86_400

SHORTCUTS = (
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
    return render_page(request, "keys.html", frame, "keys", keys=SHORTCUTS)


@router.post("/preferences", name="page:preferences")
async def prefer(
    request: Request, theme: Annotated[str, Form()] = "", letters: Annotated[str, Form()] = ""
) -> RedirectResponse:
    """Store the preferences and redirect to the referring page."""
    referrer = urlsplit(request.headers.get("referer", ""))
    return_url = f"{referrer.path}?{referrer.query}" if referrer.query else referrer.path
    response = RedirectResponse(
        return_url if return_url.startswith("/") and not return_url.startswith("//") else "/", status_code=303
    )
    for name, value, default in (("theme", theme, "system"), ("letters", letters, "on")):
        if value == default:
            response.delete_cookie(name)
        elif value in ("light", "dark", "off"):
            response.set_cookie(name, value, max_age=_YEAR_S, samesite="lax", httponly=True)
    return response
