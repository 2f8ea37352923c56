"""Pages without the menu: the login form and error pages."""

from __future__ import annotations

from collections.abc import Mapping

from fastapi.responses import HTMLResponse
from jinja2 import Environment, PackageLoader
from starlette.requests import HTTPConnection

from mtaq.console.proxy import public_path

_TEMPLATES = Environment(loader=PackageLoader("mtaq.console"), autoescape=True)


def render_standalone_page(
    request: HTTPConnection,
    template: str,
    status: int = 200,
    headers: Mapping[str, str] | None = None,
    /,
    **values: str,
) -> HTMLResponse:
    """Render *template* with *values* as an HTML response."""
    text = _TEMPLATES.get_template(template).render(values, base_path=public_path(request, ""))
    return HTMLResponse(text, status_code=status, headers=dict(headers or {}))
