"""The ASGI application: HTML pages and the REST API, behind the access middleware."""

from __future__ import annotations

from pathlib import Path

from fastapi import FastAPI
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from mtaq.console import api, pages
from mtaq.console.api.openapi import install_openapi
from mtaq.console.auth.access import AccessMiddleware
from mtaq.console.auth.credentials import Credentials
from mtaq.console.auth.login import FAILURE_WINDOW_S, build_login_router
from mtaq.console.auth.sessions import Sessions
from mtaq.console.body_limit import BodyLimit
from mtaq.console.console import Console
from mtaq.console.health import monitoring
from mtaq.console.problems import add_exception_handlers
from mtaq.console.proxy import ProxyMiddleware
from mtaq.deliver.contents import ContentLoader
from mtaq.model.times import utc_now
from mtaq.storage import catalogue
from mtaq.storage.content.store import open_message_store
from mtaq.telemetry.events import EventLog
from mtaq.version import __version__

STATIC_DIRECTORY = Path(__file__).parent / "static"


def create_app(console: Console, events: EventLog) -> ASGIApp:
    """Build the application. Handlers reach *console* as ``request.app.state.console``.

    Raises:
        OSError: The session signing key cannot be read.
    """
    app = FastAPI(title="mtaq", version=__version__, docs_url=None, redoc_url=None, openapi_url="/api/v1/openapi.json")
    app.state.console = console
    app.state.recent_actions = {}  # for flash messages and Undo, by token
    data_directory = Path(console.settings_now.process.data_directory)
    app.state.once = console.stores.open_api_requests()
    storage = console.settings_now.storage
    app.state.content_loader = ContentLoader(open_message_store(storage), storage, events=events, clock=utc_now)
    login_failures = console.stores.open_login_failures("console", window_s=FAILURE_WINDOW_S)
    options = console.settings_now.console
    if options.www_url is not None:
        app.servers = [{"url": options.www_url}]
    sessions = Sessions(data_directory / catalogue.CONSOLE_KEY, Credentials(options.www_auth).fingerprint)
    add_exception_handlers(app)
    app.include_router(api.router, prefix="/api/v1")
    app.include_router(build_login_router(options, sessions, events, login_failures), include_in_schema=False)
    app.include_router(monitoring.router, include_in_schema=False)
    app.include_router(pages.router, include_in_schema=False)
    install_openapi(app)
    app.mount("/static", StaticFiles(directory=STATIC_DIRECTORY))
    app_with_body_limit = BodyLimit(app, console.settings_now.reception.smtp_maxsize)
    guarded_app = AccessMiddleware(app_with_body_limit, options, sessions, console.tokens, console.refresh_rules)
    return ProxyMiddleware(console.pace.wrap_app(guarded_app), options)
