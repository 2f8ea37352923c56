"""The DKIM keys and source IP pages."""

from __future__ import annotations

from playwright.sync_api import Page, expect

from tests.support.console import ConsoleStack
from tests.support.instance import wait_until


def test_new_dkim_key_shows_result_of_dns_check(relay: ConsoleStack, page: Page) -> None:
    page.goto("/signing/keys?new=1")
    page.locator("[name=domain]").fill("keys.example")
    page.locator("[name=selector]").fill("s1")
    page.get_by_role("button", name="Create key").click()
    key = page.get_by_role("region", name="s1._domainkey.keys.example")
    expect(key).to_contain_text("Missing")


def test_source_ip_page_lists_ips_that_have_no_rule(relay: ConsoleStack, page: Page) -> None:
    relay.send("ann@example.com")
    wait_until(lambda: relay.api_get("addresses")["rows"][0]["first_try"], "a first attempt to be counted")
    page.goto("/sources")
    expect(page.get_by_role("region", name="Source IPs", exact=True)).to_contain_text("127.0.0.1")
