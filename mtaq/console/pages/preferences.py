"""Theme and keyboard shortcut preferences. They are stored in cookies and need no JavaScript or login."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Form, Request
from fastapi.responses import HTMLResponse, RedirectResponse

from mtaq.console.pages.view import render_page
from mtaq.console.proxy import get_cookie_options, get_referring_path, public_path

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
async def shortcuts(request: Request) -> HTMLResponse:
    """List the keyboard shortcuts, with a toggle that turns the single-letter ones on or off."""
    frame = await request.app.state.console.frame()
    return render_page(request, "shortcuts.html", frame, "keys", shortcuts=SHORTCUTS)


@router.post("/preferences", name="page:preferences")
async def save_preferences(
    request: Request, theme: Annotated[str, Form()] = "", letters: Annotated[str, Form()] = ""
) -> RedirectResponse:
    """Store the preferences and redirect to the referring page."""
    response = RedirectResponse(public_path(request, get_referring_path(request)), status_code=303)
    for name, value, default in (("theme", theme, "system"), ("letters", letters, "on")):
        if value == default:
            response.delete_cookie(name, **get_cookie_options(request))
        elif value in ("light", "dark", "off"):
            response.set_cookie(name, value, max_age=_YEAR_S, **get_cookie_options(request))
    return response
