"""The dashboard and site pages, with real traffic."""

from __future__ import annotations

import time

from playwright.sync_api import Browser, Page, expect

from tests.support.browser import reader
from tests.support.console import ConsoleStack
from tests.support.instance import wait_until

#: Rule changes take effect within this time.
RULE_PROPAGATION_S = 2.0


def test_pausing_site_holds_its_mail_until_resumed(relay: ConsoleStack, page: Page) -> None:
    site = "mx1.example.com"
    relay.send("before@example.com")
    wait_until(lambda: relay.arrived("before@example.com"), "mail to the site")
    wait_until(lambda: any(row["site"] == site for row in relay.api_get("sites")["sites"]), "the site to be known")
    page.goto("/sites")
    page.get_by_role("link", name=site).click()
    page.wait_for_url("**/sites/*")
    page.keyboard.press("p")
    page.locator("[name=for]").select_option("4 hours")
    page.locator("[name=reason]").fill("complaints")
    page.get_by_role("button", name="Pause for 4 hours").click()
    expect(page.get_by_text("Paused delivery to this site.")).to_be_visible()
    expect(page.get_by_role("heading", level=1)).to_contain_text("paused")

    time.sleep(RULE_PROPAGATION_S)
    waiting_before = relay.waiting()
    relay.send("after@example.com")
    wait_until(lambda: relay.waiting() > waiting_before, "the message to wait")
    expect(page.get_by_role("region", name="Pauses")).to_contain_text("complaints")
    assert not relay.arrived("after@example.com")

    page.get_by_role("region", name="Pauses").get_by_role("button", name="Resume").click()
    wait_until(lambda: relay.arrived("after@example.com"), "the message that waited")


def test_dashboard_renders_without_javascript(browser: Browser, relay: ConsoleStack) -> None:
    relay.send("ann@city.example")
    with reader(browser, relay.url, scripts=False) as page:
        page.goto("/")
        expect(page.get_by_role("list", name="Mail pipeline").get_by_role("listitem")).to_have_count(5)
        page.get_by_role("region", name="Messages per minute").get_by_text("Show table").click()
        expect(page.get_by_role("columnheader", name="Delivered")).to_be_visible()


def test_dashboard_shows_day_chart_and_limits_page_shows_which_throttle_applies(
    relay: ConsoleStack, page: Page
) -> None:
    page.goto("/")
    page.get_by_role("link", name="Day", exact=True).click()
    expect(page.get_by_role("img", name="Messages per minute, Last")).to_be_visible()
    assert page.url.endswith("?span=day")

    for scope in ({"to": "", "connections": "9"}, {"to": "clinic.example", "to_what": "domain", "connections": "4"}):
        relay.save("limits", **scope)
    page.goto("/limits")
    tester = page.get_by_role("region", name="Show effective limits")
    tester.locator("[name=domain]").fill("clinic.example")
    tester.get_by_role("button").click()
    rows = page.get_by_role("region", name="Show effective limits").locator("tbody tr")
    expect(rows).to_have_count(2)
    expect(rows.nth(0)).to_contain_text("the most specific")
    expect(rows.nth(1)).to_contain_text("is more specific")
