"""Template rendering and the layout shared by all pages.

All values are HTML-escaped, and invisible characters are replaced in text that comes from mail.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

from fastapi import FastAPI, Request
from fastapi.responses import HTMLResponse, RedirectResponse
from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup, escape

from mtaq.config.console import ROLES, Role
from mtaq.console import formatting
from mtaq.console.auth.permissions import allows_domain_users
from mtaq.console.pages.charts import build_sparkline
from mtaq.console.pages.undo import get_flash
from mtaq.console.proxy import public_path
from mtaq.console.schemas.traffic import Frame

STATIC_DIRECTORY = Path(__file__).parents[1] / "static"

TEMPLATES = Environment(
    loader=PackageLoader("mtaq.console"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
TEMPLATES.filters |= {
    "number": formatting.format_number,
    "percent": formatting.format_percent,
    "day": formatting.format_day,
    "duration": formatting.format_duration,
    "size": formatting.format_size,
    "plain": formatting.sanitize_text,
    "marked": lambda text: Markup("").join(  # render text between backticks as code
        Markup("<code>{}</code>").format(part) if index % 2 else escape(part)
        for index, part in enumerate(text.split("`"))
    ),
    "json": lambda value: json.dumps(value, indent=2, ensure_ascii=False),
    "clock": formatting.format_time,
    "tenths": lambda timestamp: f"{timestamp:%H:%M:%S}.{timestamp.microsecond // 100_000}",
}


class MenuEntry(NamedTuple):
    """A menu item.

    Attributes:
        key: The page's key, also used in ``Frame.badges``.
        name: The label.
        route: The route name.
        letter: The keyboard shortcut, pressed after ``g``.
    """

    key: str
    name: str
    route: str
    letter: str = ""


MENU: tuple[tuple[str, tuple[MenuEntry, ...]], ...] = (
    (
        "",
        (
            MenuEntry("now", "Dashboard", "now", letter="n"),
            MenuEntry("sites", "Sites", "sites", letter="s"),
            MenuEntry("queues", "Queues", "queues", letter="q"),
            MenuEntry("messages", "Messages", "messages", letter="m"),
            MenuEntry("tail", "Live tail", "tail", letter="t"),
        ),
    ),
    (
        "Delivery",
        (
            MenuEntry("limits", "Limits and warm-up", "limits", letter="l"),
            MenuEntry("pauses", "Pauses", "pauses"),
            MenuEntry("routes", "Routes", "routes"),
            MenuEntry("dns-overrides", "DNS overrides", "dns-overrides"),
            MenuEntry("replies", "Reply patterns", "replies"),
            MenuEntry("rewrites", "Rewrites", "rewrites"),
            MenuEntry("suppressed", "Suppression list", "suppressed"),
            MenuEntry("errors", "Forced errors", "errors"),
        ),
    ),
    (
        "Inbound",
        (
            MenuEntry("clients", "Clients", "clients"),
            MenuEntry("local-addresses", "Local addresses", "local-addresses"),
            MenuEntry("sender-permissions", "Sender permissions", "sender-permissions"),
        ),
    ),
    (
        "Identity",
        (
            MenuEntry("sources", "Source IPs and pools", "sources"),
            MenuEntry("signing", "DKIM keys", "dkim"),
            MenuEntry("tls", "TLS", "tls"),
        ),
    ),
    ("", (MenuEntry("reports", "Reports", "reports"), MenuEntry("settings", "Settings", "settings"))),
)
"""The main menu. Users restricted to some domains see only the pages that they can access."""

_TAB_TITLES = {"now": "Dashboard", "sites": "Sites", "messages": "Search", "tail": "Tail"}


@cache
def static_path(name: str) -> str:
    """Return the path of a static file, with a content hash for cache busting."""
    digest = hashlib.blake2b((STATIC_DIRECTORY / name).read_bytes(), digest_size=6).hexdigest()
    return f"/static/{name}?{digest}"


@lru_cache(maxsize=2000)
def _get_route_path(app: FastAPI, route: str, parts: tuple[tuple[str, str], ...]) -> str:
    """Return the path of a page. Cached because Starlette searches all routes for every link."""
    return str(app.url_path_for(f"page:{route}", **{name: quote(value, safe=",:*@=+") for name, value in parts}))


def link(request: Request, route: str, /, query: Mapping[str, object] | None = None, **parts: str) -> str:
    """Return the URL of a page."""
    path = public_path(request, _get_route_path(request.app, route, tuple(parts.items())))
    query_string = urlencode({name: value for name, value in (query or {}).items() if value not in (None, "")})
    return f"{path}?{query_string}" if query_string else path


def redirect_to(
    request: Request, route: str, /, query: Mapping[str, object] | None = None, **parts: str
) -> RedirectResponse:
    """Redirect with 303, so that reloading the page does not repeat the change."""
    return RedirectResponse(link(request, route, query, **parts), status_code=303)


def build_layout_context(request: Request, frame: Frame, menu_key: str) -> dict[str, Any]:
    """Return the layout's template context: menu, search box and current user."""
    menu = [
        (
            group,
            [
                _build_menu_item_context(request, item, frame, menu_key)
                for item in menu_items
                if _is_accessible(request, item, frame)
            ],
        )
        for group, menu_items in MENU
    ]
    theme = request.cookies.get("theme", "")
    return {
        "search_url": link(request, "messages"),
        "live_url": public_path(request, "/api/v1/live") if frame.domains is None else "",
        "name": frame.node,
        "summary": frame.summary,
        "menu": [(group, entries) for group, entries in menu if entries],
        "tabs": [entry | {"name": _TAB_TITLES[entry["key"]]} for entry in menu[0][1] if entry["key"] in _TAB_TITLES],
        "user": f"{frame.user or 'Authentication disabled'} ({_ROLE_LABELS[frame.role]}{_format_domains(frame)})",
        "role": frame.role,
        "trial_server": frame.trial_server,
        "login": frame.user,
        "now": frame.at,
        "tone": frame.tone,
        "status": "Live" if frame.tone in ("gone", "plain") else frame.summary,
        "theme": theme if theme in ("light", "dark") else "",
        "letters": request.cookies.get("letters") != "off",
    }


def _is_accessible(request: Request, item: MenuEntry, frame: Frame) -> bool:
    """Return whether a menu item's page exists and the current user can access it."""
    return frame.domains is None or allows_domain_users(_get_route_path(request.app, item.route, ()))


def _format_domains(frame: Frame) -> str:
    return "" if frame.domains is None else f" for {', '.join(frame.domains)}"


_ROLE_LABELS = {"view": "read-only", "operate": "operator", "admin": "full access"}


def _build_menu_item_context(request: Request, item: MenuEntry, frame: Frame, menu_key: str) -> dict[str, Any]:
    return {
        "key": item.key,
        "name": item.name,
        "letter": item.letter,
        "href": link(request, item.route),
        "is_current": item.key == menu_key,
        "badge": frame.badges.get(item.key),
    }


def render_page(
    request: Request, template: str, frame: Frame, menu_key: str, /, status: int = 200, **values: Any
) -> HTMLResponse:
    """Render a page. *menu_key* selects the highlighted menu item."""

    def url(route: str, /, **parts: str) -> str:
        return link(request, route, None, **parts)

    def may(role: Role) -> Markup:
        """Return HTML attributes that disable a button if the user lacks *role*."""
        is_allowed = ROLES.index(frame.role) >= ROLES.index(role)
        return Markup("") if is_allowed else Markup(' disabled title="Requires the {} role"').format(role)

    common_context = {
        "layout": build_layout_context(request, frame, menu_key),
        "url": url,
        "may": may,
        "flash": get_flash(request),
        "public_path": partial(public_path, request),
        "static": lambda name: public_path(request, static_path(name)),
        "draw_spark": build_sparkline,
        "tokens": (),
        "query": "",
        "searched": "",
    }
    return HTMLResponse(TEMPLATES.get_template(template).render(common_context | values), status_code=status)
