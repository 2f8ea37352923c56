"""The console web application, in process and with its own database."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from fastapi import APIRouter, FastAPI
from starlette.routing import BaseRoute
from starlette.testclient import TestClient

from mtaq.config import load
from mtaq.console import api, pages
from mtaq.console.app import create_app
from mtaq.console.console import Console
from tests.unit.receive.fakes import event_log

#: The routes of the module-level routers, by the router's ``id``. They hold no state: handlers get it from the request.
_ROUTES: dict[int, list[BaseRoute]] = {id(api.router): [], id(pages.router): []}


@pytest.fixture(autouse=True)
def build_routes_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Share the routes, which FastAPI would analyse again for every application. All else is new for each test."""
    include_router = FastAPI.include_router

    def include_shared_routes(app: FastAPI, router: APIRouter, **options: Any) -> None:
        routes = _ROUTES.get(id(router))
        if routes is None:
            include_router(app, router, **options)
            return
        if not routes:
            parent = APIRouter()
            parent.include_router(router, **options)
            routes += parent.routes
        app.router.routes += routes

    monkeypatch.setattr(FastAPI, "include_router", include_shared_routes)


@pytest.fixture
def client(tmp_path: Path) -> Iterator[TestClient]:
    """Return a client that connects from localhost."""
    directories = [f"--{name}-directory={tmp_path}" for name in ("data", "run")]
    settings = load(path=None, environ={}, overrides=[*directories, f"--rabbitmq-address=embedded://{tmp_path}/queue"])
    events, _ = event_log()
    with TestClient(create_app(Console(settings, events), events), base_url="http://localhost") as opened:
        yield opened
