"""Importing a suppression list in the browser."""

from __future__ import annotations

from playwright.sync_api import Page, expect

from tests.support.console import ConsoleStack
from tests.support.instance import wait_until

#: As saved by a spreadsheet in a German locale.
FILE = "E-Mail;Grund\r\nleft@example.com;abgemeldet\r\nno address;\r\n".encode("utf-16")


def test_suppression_csv_import_can_be_previewed_applied_and_undone(relay: ConsoleStack, page: Page) -> None:
    """Mail to an imported address fails without a delivery attempt."""
    page.goto("/suppressed")
    page.get_by_role("link", name="Import CSV").first.click()
    page.get_by_label("File").set_input_files({"name": "left.csv", "mimeType": "text/csv", "buffer": FILE})
    page.get_by_role("button", name="Preview import").click()
    expect(page.get_by_role("heading", name="One entry would be added")).to_be_visible()
    expect(page.get_by_role("region", name="Skipped lines")).to_contain_text("no address")
    page.get_by_role("button", name="Import 1").click()
    expect(page.get_by_role("row", name="left@example.com")).to_contain_text("abgemeldet")

    def is_suppressed() -> bool:
        relay.send("left@example.com")
        return bool(relay.api_get("messages?query=to:left@example.com%20event:failed")["rows"])

    wait_until(is_suppressed, "a message that fails")
    page.get_by_role("button", name="Undo").click()
    expect(page.get_by_role("row", name="left@example.com")).to_have_count(0)
