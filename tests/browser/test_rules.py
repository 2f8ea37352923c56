"""Creating, editing and undoing rules in the browser."""

from __future__ import annotations

import pytest
from playwright.sync_api import Browser, Page, expect

from mtaq.console.pages.rules import PAGES
from tests.support.browser import reader
from tests.support.console import ConsoleStack


def test_throttle_can_be_created_edited_and_undone(page: Page) -> None:
    """The preview and the equivalent command appear before saving."""
    page.goto("/limits")
    page.keyboard.press("n")
    page.get_by_label("Destination").fill("city.example")
    page.get_by_label("Concurrent connections").fill("50")
    expect(page.get_by_text("mtaq throttle add --domain city.example --connections 50")).to_be_visible()
    expect(page.get_by_text("Applies until removed.")).to_be_visible()
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_role("status").filter(has_text="Saved throttle")).to_be_visible()
    row = page.get_by_role("row", name="city.example")
    expect(row).to_contain_text("connections 50")

    row.get_by_role("link").click()
    page.get_by_label("Concurrent connections").fill("80")
    expect(page.get_by_text("Limits: connections 80 (was connections 50).")).to_be_visible()
    page.keyboard.press("Control+Enter")
    expect(page.get_by_role("row", name="city.example")).to_contain_text("connections 80")
    page.get_by_role("button", name="Undo").click()
    expect(page.get_by_role("row", name="city.example")).to_contain_text("connections 50")


def test_invalid_rule_input_is_kept_with_error_at_its_field_without_javascript(
    browser: Browser, relay: ConsoleStack
) -> None:
    with reader(browser, relay.url, scripts=False) as page:
        page.goto("/limits?new=1")
        page.get_by_label("Messages per minute").fill("80/x")
        page.get_by_role("button", name="Save").click()
        field = page.get_by_label("Messages per minute")
        expect(field).to_have_value("80/x")
        expect(field).to_have_attribute("aria-invalid", "true")
        expect(page.locator(f"#{field.get_attribute('aria-describedby')}")).to_contain_text("80/x' is not a rate")


def test_untouched_rule_editor_sends_no_preview_request(page: Page) -> None:
    post_urls: list[str] = []
    page.on("request", lambda request: post_urls.append(request.url) if request.method == "POST" else None)
    page.goto("/pauses?new=1")
    page.locator("[name=reason]").focus()
    page.wait_for_timeout(600)  # twice the editor's debounce delay
    assert post_urls == []
    expect(page.get_by_role("heading", name="Preview")).to_have_count(0)


@pytest.mark.parametrize("group", [*PAGES, "suppressed"])
def test_every_rule_type_has_editor_that_rejects_empty_form(browser: Browser, relay: ConsoleStack, group: str) -> None:
    with reader(browser, relay.url, scripts=False) as page:
        page.goto(f"/{group}")
        lists = page.get_by_role("navigation", name=page.title().partition(" ·")[0]).get_by_role("link").all()
        for address in [each.get_attribute("href") or "" for each in lists] or [f"/{group}"]:
            page.goto(address)
            page.get_by_role("link", name="New").first.click()
            page.get_by_role("button", name="Save").click()
            expect(page.locator(".error").first).to_be_visible()
