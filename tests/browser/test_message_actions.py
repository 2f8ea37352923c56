"""Inspecting queues, resending messages and suppressing recipients in the browser."""

from __future__ import annotations

from playwright.sync_api import Page, expect

from tests.support.browser import accessibility_violations
from tests.support.console import ConsoleStack
from tests.support.instance import wait_until


def test_queue_page_previews_deferred_message(relay: ConsoleStack, page: Page) -> None:
    relay.send("info@school.example", subject="Timetable", text="Monday at nine\n")
    wait_until(lambda: relay.api_get("queues/outbox/messages?delayed=1")["messages"], "the message to wait")
    page.goto("/queues")
    page.get_by_role("link", name="outbox, waiting").click()
    message = page.get_by_role("region", name="Timetable").first
    expect(message).to_contain_text("Monday at nine")
    expect(message).to_contain_text("retry after a temporary failure")
    expect(page.get_by_text("mtaq queue peek outbox --limit 10 --delayed")).to_be_visible()


def test_resend_sends_nothing_until_confirmed(relay: ConsoleStack, page: Page) -> None:
    relay.send("again@example.com", subject="Your ticket", fields={"x-mq-keepmime": "true"})
    wait_until(lambda: relay.api_get("messages?query=to:again@example.com&outcome=delivered")["rows"], "the delivery")
    page.goto("/messages?query=to:again@example.com")
    page.get_by_role("link", name="Resend").click()
    expect(page.get_by_role("heading", name="“Your ticket” will be sent to again@example.com again.")).to_be_visible()
    expect(page.get_by_text("It was already delivered")).to_be_visible()
    assert accessibility_violations(page) == []
    assert relay.arrivals("again@example.com") == 1
    expect(page.get_by_role("button", name="Resend message")).to_contain_text("Ctrl")
    page.keyboard.press("Control+Enter")  # the shortcut on the button works regardless of focus
    expect(page.get_by_role("status").filter(has_text="was sent to again@example.com again")).to_be_visible()
    wait_until(lambda: relay.arrivals("again@example.com") == 2, "the second copy")


def test_recipient_can_be_suppressed_from_trace_page_and_restored_with_undo(relay: ConsoleStack, page: Page) -> None:
    """The reason is stored, and both changes appear in the audit log."""
    relay.send("leaver@example.com", subject="News")
    [row] = wait_until(
        lambda: relay.api_get("messages?query=to:leaver@example.com&outcome=delivered")["rows"], "the mail"
    )
    page.goto(f"/messages/{row['id']}")
    page.get_by_role("link", name="Suppress recipient").click()
    expect(page.get_by_role("heading", name="leaver@example.com will receive no more mail")).to_be_visible()
    page.get_by_label("Reason").fill("asked for it")
    page.get_by_label("Expires").fill("soon")
    page.get_by_role("button", name="Suppress recipient").click()
    expect(page.get_by_label("Expires")).to_have_attribute("aria-invalid", "true")
    page.get_by_label("Expires").fill("30d")
    page.get_by_role("button", name="Suppress recipient").click()
    expect(page.get_by_role("status").filter(has_text="leaver@example.com will receive no more mail")).to_be_visible()
    listing = page.request.get("/suppressed?find=leaver@example.com")
    assert "asked for it" in listing.text()
    page.get_by_role("button", name="Undo").click()
    expect(page.get_by_role("button", name="Undo")).to_have_count(0)
    assert "asked for it" not in page.request.get("/suppressed?find=leaver@example.com").text()
    page.goto("/settings")
    page.get_by_role("link", name="Audit log").click()
    page.get_by_text("Removed suppression leaver@example.com").first.click()
    expect(page.get_by_role("region", name="Changes")).to_contain_text("asked for it")
    assert accessibility_violations(page) == []
