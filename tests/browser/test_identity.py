"""How others see us: a key whose record is missing is said to be, and is found once it is published."""

from __future__ import annotations

from playwright.sync_api import Page, expect

from tests.support.console import Town
from tests.support.instance import wait_until


def test_a_new_key_is_looked_for_in_dns(relay: Town, page: Page) -> None:
    """The page comes at once, and says what the name server answers when it does."""
    page.goto("/signing/keys?new=1")
    page.locator("[name=domain]").fill("keys.example")
    page.locator("[name=selector]").fill("s1")
    page.get_by_role("button", name="Create key").click()
    key = page.get_by_role("region", name="s1._domainkey.keys.example")
    expect(key).to_contain_text("Missing")


def test_addresses_are_those_that_mail_leaves_from(relay: Town, page: Page) -> None:
    """With how they are taken."""
    relay.send("ann@example.com")
    wait_until(lambda: relay.ask("addresses")["rows"][0]["first_try"], "a first attempt to be counted")
    page.goto("/sources")
    expect(page.get_by_role("region", name="Source IPs")).to_contain_text("127.0.0.1")
