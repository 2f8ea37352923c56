"""The console web application, in process and with its own database."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from starlette.testclient import TestClient

from mtaq.config import load
from mtaq.console.app import create_app
from mtaq.console.console import Console
from tests.unit.receive.fakes import event_log


@pytest.fixture
def client(tmp_path: Path) -> Iterator[TestClient]:
    """Return a client that connects from localhost."""
    directories = [f"--{name}-directory={tmp_path}" for name in ("data", "run")]
    settings = load(path=None, environ={}, overrides=[*directories, f"--rabbitmq-address=embedded://{tmp_path}/queue"])
    events, _ = event_log()
    with TestClient(create_app(Console(settings, events), events), base_url="http://localhost") as opened:
        yield opened
