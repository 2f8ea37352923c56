"""Runs Debian's Chromium with or without JavaScript, in light or dark mode, and at desktop or phone size."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from playwright.sync_api import Browser, BrowserContext, ConsoleMessage, Error, Page, ViewportSize, sync_playwright

from tests.support.instance import ROOT
from tests.support.waiting import MAX_WAIT_S

AXE = ROOT / ".venv" / "peers" / "node_modules" / "axe-core" / "axe.min.js"

_CLOSE_TIMEOUT_S = 15.0

WIDE: ViewportSize = {"width": 1440, "height": 900}
PHONE: ViewportSize = {"width": 390, "height": 844}


def can_browse() -> bool:
    return shutil.which("chromium") is not None


@contextlib.contextmanager
def chromium() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        environment: dict[str, str | float | bool] = {
            name: value for name, value in os.environ.items() if name not in ("LD_PRELOAD", "FAKETIME")
        }
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), env=environment)
        try:
            yield browser
        finally:
            browser.close()


def _is_unexpected_error(message: ConsoleMessage) -> bool:
    return message.type == "error" and "status of 422" not in message.text


@contextlib.contextmanager
def reader(
    browser: Browser, url: str, *, phone: bool = False, dark: bool = False, scripts: bool = True
) -> Iterator[Page]:
    """Open the console in a new browser context. Any JavaScript or console error fails the test."""
    context = browser.new_context(
        base_url=url, viewport=PHONE if phone else WIDE, device_scale_factor=2 if phone else 1, has_touch=phone,
        color_scheme="dark" if dark else "light", java_script_enabled=scripts, bypass_csp=False,
        ignore_https_errors=True,
    )  # fmt: skip
    errors: list[str] = []
    context.set_default_timeout(MAX_WAIT_S * 1000)
    page = context.new_page()
    page.on("pageerror", lambda error: errors.append(str(error)))
    # A form that fails validation is returned with status 422.
    page.on("console", lambda message: errors.append(message.text) if _is_unexpected_error(message) else None)
    try:
        yield page
        assert not errors, errors
    finally:
        _close_context(context, page)


def _close_context(context: BrowserContext, page: Page) -> None:
    """Close *context*. Chromium sometimes never answers, and ``close`` has no timeout; the browser's own close has."""
    with contextlib.suppress(Error):
        page.goto("about:blank")  # ends a navigation or event stream that is still running
    with contextlib.suppress(TimeoutError):
        context._sync(asyncio.wait_for(context._impl_obj.close(reason=None), _CLOSE_TIMEOUT_S))


def accessibility_violations(page: Page, **choice: object) -> list[dict[str, Any]]:
    """Return axe-core's serious and critical violations, each with its first element.

    Args:
        choice: Options for ``axe.run`` that select rules. By default, all rules run.
    """
    page.evaluate(Path(AXE).read_text())
    results = page.evaluate("choice => axe.run(document, {resultTypes: ['violations'], ...choice})", choice)
    return [
        {"rule": violation["id"], "help": violation["help"], "where": violation["nodes"][0]["html"][:200]}
        for violation in results["violations"]
        if violation["impact"] in ("serious", "critical")
    ]
