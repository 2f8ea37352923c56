"""One relay and one browser per module, and a new page for each test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.support.browser import can_browse, chromium, reader
from tests.support.console import ConsoleStack, console_stack
from tests.support.waiting import MAX_WAIT_S


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark every test in this directory as needing Chromium."""
    here = str(Path(__file__).parent)
    for item in items:
        if str(item.path).startswith(here):
            item.add_marker(pytest.mark.peers)
            item.add_marker(pytest.mark.skipif(not can_browse(), reason="needs chromium"))


expect.set_options(timeout=MAX_WAIT_S * 1000)


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """Chromium. Playwright keeps an event loop running, so ``async`` tests cannot run while this fixture is active."""
    with chromium() as running:
        yield running


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsoleStack]:
    with console_stack(tmp_path_factory.mktemp("console")) as running:
        yield running


@pytest.fixture
def page(browser: Browser, relay: ConsoleStack) -> Iterator[Page]:
    """The console at desktop size, in the light theme."""
    with reader(browser, relay.url) as opened:
        yield opened
