"""The settings and audit log pages."""

from __future__ import annotations

from fastapi import APIRouter, Request
from fastapi.responses import HTMLResponse

from mtaq.console.pages.view import render_page

router = APIRouter()


@router.get("/settings/changes", name="page:changes")
async def changes(request: Request, cursor: str = "") -> HTMLResponse:
    """Show the audit log."""
    console = request.app.state.console
    return render_page(
        request, "audit_log.html", await console.frame(), "settings", log=await console.changes.list(cursor)
    )


@router.get("/settings", name="page:settings")
async def settings(request: Request, find: str = "", changed: str = "") -> HTMLResponse:
    """List the settings, optionally only those that match the search text or differ from their defaults."""
    console = request.app.state.console
    listing = await console.settings()
    search_terms = find.lower().split()
    rows = [
        row
        for row in listing.rows
        if all(word in f"{row.key} {row.value} {row.help}".lower() for word in search_terms)
        and (not changed or row.origin != "default")
    ]
    return render_page(
        request, "settings.html", await console.frame(), "settings",
        listing=listing, rows=rows, find=find, changed=changed,
    )  # fmt: skip
