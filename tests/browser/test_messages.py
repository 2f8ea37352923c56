"""Message search and traces in the browser, including untrusted text."""

from __future__ import annotations

import csv
import io
from urllib.parse import urlencode

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.support.browser import reader
from tests.support.console import SCRIPT, ConsoleStack
from tests.support.instance import wait_until

#: Reverses the displayed text, disguising a file name.
BIDI_OVERRIDE = "\u202egpj.exe"


def test_recipient_search_shows_delivery_summary_that_can_be_copied(relay: ConsoleStack, page: Page) -> None:
    relay.send("grace@example.com", subject="Your invoice 2026-1187", sender="billing@shop.example")
    wait_until(lambda: relay.api_get("messages?query=to:grace@example.com%20event:delivered")["rows"], "the delivery")
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.goto("/")
    page.keyboard.press("/")
    page.keyboard.type("grace@example.com")
    page.keyboard.press("Enter")
    answer = page.get_by_text("“Your invoice 2026-1187” to grace@example.com was accepted by mx1.example.com")
    expect(answer).to_be_visible()
    expect(page.get_by_role("button", name="Copy")).to_be_visible()
    page.keyboard.press("c")
    expect(page.get_by_text("Copied").first).to_be_visible()
    assert page.evaluate("navigator.clipboard.readText()") == answer.inner_text()


def test_trace_with_smtp_transcript_is_reachable_by_keyboard(relay: ConsoleStack, page: Page) -> None:
    relay.send("story@example.com", subject="The minutes")
    wait_until(lambda: relay.api_get("messages?query=to:story@example.com%20event:delivered")["rows"], "the delivery")
    page.goto("/messages?query=to:story@example.com")
    page.keyboard.press("ArrowDown")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", name="Delivered on the first attempt")).to_be_visible()
    expect(page.get_by_role("region", name="SMTP transcript of attempt 1")).to_contain_text(
        "RCPT TO:<story@example.com>"
    )


def test_untrusted_subjects_senders_and_replies_are_escaped_on_every_page(
    browser: Browser, relay: ConsoleStack
) -> None:
    with reader(browser, relay.url) as page:
        page.goto("/tail?query=evil")
        relay.send("evil@clinic.example", subject=SCRIPT + BIDI_OVERRIDE, sender="ada'onclick='alert`1`'@shop.example")
        wait_until(lambda: relay.api_get("messages?query=to:evil@clinic.example%20event:failed")["rows"], "the failure")
        page.locator(".tail summary").first.click()
        assert page.title() == "Live tail · relay1"
        id = relay.api_get("messages?query=to:evil@clinic.example")["rows"][0]["id"]
        paths = ("/messages?query=to:evil@clinic.example", f"/messages/{id}", "/sites/in.clinic.example", "/")
        paths += ("/queues/results",)
        for address in (*paths, f"/messages?{urlencode({'query': SCRIPT})}"):
            page.goto(address)
            assert page.locator("main :is(img, script)").count() == 0, address
            assert not page.title().startswith("taken"), address
            assert BIDI_OVERRIDE not in page.content(), address


@pytest.mark.parametrize("cell", ["=1+1", "+1", "@SUM(1)", "-1"])
def test_csv_export_escapes_spreadsheet_formulas(browser: Browser, relay: ConsoleStack, cell: str) -> None:
    relay.save("suppressed", pattern="formula@example.com", reason=cell)
    with reader(browser, relay.url) as page:
        text = page.request.get("/suppressed.csv").text()
    [row] = [row for row in csv.reader(io.StringIO(text)) if row[0] == "formula@example.com"]
    assert row[1] == f"'{cell}"


def test_invalid_search_query_stays_in_search_box_with_error_message(page: Page) -> None:
    for path in ("/messages", "/tail"):
        page.goto(path)
        page.get_by_role("searchbox").fill("grace@example.com since:yesterday")
        page.keyboard.press("Enter")
        expect(page.get_by_role("heading", level=1)).to_contain_text("since:yesterday")
        expect(page.get_by_role("main")).to_contain_text("since:2h")
        expect(page.get_by_role("searchbox")).to_have_value("grace@example.com since:yesterday")
        expect(page.locator("[data-row]")).to_have_count(0)


def test_selected_message_status_is_in_viewport_on_phone(browser: Browser, relay: ConsoleStack) -> None:
    for number in range(6):
        relay.send("many@example.com", subject=f"Letter {number}")
    wait_until(
        lambda: relay.api_get("messages?query=to:many@example.com%20event:delivered")["counts"]["all"] == 6, "them"
    )
    with reader(browser, relay.url, phone=True) as page:
        page.goto("/messages?query=to:many@example.com")
        page.get_by_text("Letter 2").tap()
        expect(page.get_by_text("“Letter 2” to many@example.com was accepted")).to_be_in_viewport()


def test_long_subjects_are_truncated_in_list_and_trace(relay: ConsoleStack, page: Page) -> None:
    relay.send("endless@example.com", subject="again and " * 300)
    wait_until(lambda: relay.api_get("messages?query=to:endless@example.com%20event:delivered")["rows"], "the delivery")
    [row] = relay.api_get("messages?query=to:endless@example.com")["rows"]
    for path, selector in (
        ("/messages?query=to:endless@example.com", ".subject b"),
        (f"/messages/{row['id']}", ".breadcrumbs"),
    ):
        page.goto(path)
        box = page.locator(selector).bounding_box()
        assert box is not None
        assert box["height"] < 50
