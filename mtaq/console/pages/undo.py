"""Flash messages with an undo button, shown on the page that follows a change."""

from __future__ import annotations

import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from fastapi import APIRouter, Request
from fastapi.responses import RedirectResponse

from mtaq.state.entry import Entry

router = APIRouter()

#: JavaScript hides the button after ten seconds; without it, users may take longer.
LASTS_S = 60.0
#: The oldest actions are evicted beyond this number.
MOST = 1000


Undo = Callable[[], Awaitable[object]]


class Done(NamedTuple):
    """A completed action that may be undone.

    Attributes:
        text: The confirmation message.
        undo: Reverts the action; ``None`` if it is irreversible.
        return_url: The page to return to.
        deadline_s: The monotonic time at which the undo expires.
    """

    text: str
    undo: Undo | None
    back: str
    until_s: float


def _known(request: Request) -> dict[str, Done]:
    state = request.app.state
    if not hasattr(state, "done"):
        state.done = {}
    found: dict[str, Done] = state.done
    return found


def remember(request: Request, text: str, undo: Undo | None, back: str) -> RedirectResponse:
    """Redirect to *return_url*, where *text* is shown with an optional undo button."""
    known = _known(request)
    while len(known) >= MOST:
        known.pop(next(iter(known)))
    token = secrets.token_urlsafe(12)
    known[token] = Done(text, undo, back, time.monotonic() + LASTS_S)
    return RedirectResponse(f"{back}{'&' if '?' in back else '?'}done={token}", status_code=303)


async def change(
    request: Request, kind: str, text: str, back: str, put: Sequence[Entry] = (), remove: Sequence[str] = ()
) -> RedirectResponse:
    """Change rules of type *kind* and redirect to a page that offers an undo."""
    console = request.app.state.console
    undo = await console.change_entries(kind, put, remove)
    return remember(request, text, partial(console.change_entries, *undo), back)


def done_on(request: Request) -> dict[str, Any] | None:
    """Return the flash message for this request, or ``None`` if there is none or it has expired."""
    token = request.query_params.get("done", "")
    done = _known(request).get(token)
    if done is None or done.until_s < time.monotonic():
        return None
    undo = None if done.undo is None else str(request.app.url_path_for("page:undo", token=token))
    return {"text": done.text, "undo": undo}


@router.post("/undo/{token}", name="page:undo")
async def undo(request: Request, token: str) -> RedirectResponse:
    """Revert a recent action."""
    done = _known(request).pop(token, None)
    if done is None or done.undo is None:
        return RedirectResponse("/", status_code=303)
    if done.until_s >= time.monotonic():
        await done.undo()
    return RedirectResponse(done.back, status_code=303)
