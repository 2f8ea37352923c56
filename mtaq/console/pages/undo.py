"""Flash messages with an undo button, shown on the page that follows a change."""

from __future__ import annotations

import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from fastapi import APIRouter, Request
from fastapi.responses import RedirectResponse

from mtaq.console.proxy import get_referring_path, public_path
from mtaq.rules.database import StateUnavailable
from mtaq.rules.rule import Rule

router = APIRouter()

#: JavaScript hides the button after ten seconds; without it, users may take longer.
UNDO_TTL_S = 60.0
#: The oldest actions are evicted beyond this number.
MAX_ACTIONS = 1000


Undo = Callable[[], Awaitable[object]]


class CompletedAction(NamedTuple):
    """A completed action that may be undone.

    Attributes:
        text: The confirmation message.
        undo: Reverts the action; ``None`` if it is irreversible.
        return_url: The page to return to.
        deadline_s: The monotonic time at which the undo expires.
    """

    text: str
    undo: Undo | None
    return_url: str
    deadline_s: float


def redirect_with_flash(request: Request, text: str, undo: Undo | None, return_url: str) -> RedirectResponse:
    """Redirect to a page and show a flash message there, with an optional undo button."""
    actions: dict[str, CompletedAction] = request.app.state.recent_actions
    while len(actions) >= MAX_ACTIONS:
        actions.pop(next(iter(actions)))
    token = secrets.token_urlsafe(12)
    actions[token] = CompletedAction(text, undo, return_url, time.monotonic() + UNDO_TTL_S)
    return RedirectResponse(f"{return_url}{'&' if '?' in return_url else '?'}done={token}", status_code=303)


async def change_rules_with_undo(
    request: Request, type_name: str, text: str, return_url: str, put: Sequence[Rule] = (), remove: Sequence[str] = ()
) -> RedirectResponse:
    """Apply a rule change and redirect to a page that shows an undo button."""
    console = request.app.state.console
    undo = await console.change_rules(type_name, put, remove)
    return redirect_with_flash(request, text, partial(console.change_rules, *undo), return_url)


def get_flash(request: Request) -> dict[str, Any] | None:
    """Return the flash message for this request, or ``None`` if there is none or it has expired."""
    token = request.query_params.get("done", "")
    action = request.app.state.recent_actions.get(token)
    if action is None or action.deadline_s < time.monotonic():
        return None
    undo = None if action.undo is None else public_path(request, f"/undo/{token}")
    return {"text": action.text, "undo": undo}


@router.post("/undo/{token}", name="page:undo")
async def undo(request: Request, token: str) -> RedirectResponse:
    """Revert a recent action, or say that it is too late."""
    actions: dict[str, CompletedAction] = request.app.state.recent_actions
    action = actions.pop(token, None)
    if action is None or action.undo is None or action.deadline_s < time.monotonic():
        return_url = public_path(request, get_referring_path(request)) if action is None else action.return_url
        return redirect_with_flash(request, "Nothing was undone: this Undo has expired or was used.", None, return_url)
    try:
        await action.undo()
    except (StateUnavailable, TimeoutError):
        actions[token] = action  # the user can try again
        raise
    return redirect_with_flash(request, "The change was undone.", None, action.return_url)
