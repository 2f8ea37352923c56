"""Accessibility: light and dark themes, phones, keyboard use, screen readers and no JavaScript."""

from __future__ import annotations

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.support.browser import accessibility_violations, reader
from tests.support.console import ConsoleStack
from tests.support.instance import wait_until

#: Pages that are not in the menu.
SUBPAGES = (
    "/sites/mx1.example.com", "/limits?new=1", "/suppressed?new=1", "/suppressed/import", "/pauses?new=1",
    "/tokens", "/inject", "/settings/changes", "/queues/results",
)  # fmt: skip


def console_paths(page: Page) -> list[str]:
    """Return the URLs of the menu's pages and of ``SUBPAGES``."""
    page.goto("/keys")
    links = page.locator(".menu li a").all()
    return ["/keys", *SUBPAGES, *(link.get_attribute("href") or "" for link in links)]


#: The slowest rule of axe-core, by far.
CONTRAST = "color-contrast"


@pytest.mark.parametrize(
    ("phone", "dark", "axe_options"),
    [
        (False, False, {}),
        (False, True, {"runOnly": [CONTRAST]}),  # only colours differ
        (True, False, {"rules": {CONTRAST: {"enabled": False}}}),  # only the layout differs
    ],
    ids=["light", "dark", "phone"],
)
def test_every_console_page_passes_accessibility_checks(
    browser: Browser, relay: ConsoleStack, phone: bool, dark: bool, axe_options: dict[str, object]
) -> None:
    """axe-core finds nothing serious on any page, and no page is wider than its window."""
    relay.send("ann@example.com")
    wait_until(lambda: relay.api_get("sites")["sites"], "a site")
    with reader(browser, relay.url, phone=phone, dark=dark) as page:
        found = {}
        for address in console_paths(page):
            page.goto(address)
            found[address] = accessibility_violations(page, **axe_options)
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), address
        assert not any(found.values()), found


def test_theme_switch_works_without_javascript(browser: Browser, relay: ConsoleStack) -> None:
    with reader(browser, relay.url, dark=True, scripts=False) as page:
        page.goto("/settings")
        before = page.locator("body").evaluate("body => getComputedStyle(body).backgroundColor")
        page.get_by_role("button", name="Light").click()
        assert page.url.endswith("/settings")
        assert page.locator("body").evaluate("body => getComputedStyle(body).backgroundColor") != before


def test_single_letter_shortcuts_are_ignored_in_form_fields_and_can_be_disabled(page: Page) -> None:
    page.goto("/settings")
    page.keyboard.press("g")
    page.keyboard.press("l")
    expect(page).to_have_title("Limits and warm-up · relay1")
    page.goto("/settings")
    page.get_by_label("Find a key").fill("")
    page.keyboard.type("gl")
    expect(page.get_by_label("Find a key")).to_have_value("gl")
    page.goto("/keys")
    page.get_by_role("button", name="Disable single-letter shortcuts").click()
    page.keyboard.type("gl")
    expect(page).to_have_title("Keyboard shortcuts · relay1")
