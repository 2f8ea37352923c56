"""The Clients page: open sessions, blocking and unblocking."""

from __future__ import annotations

import smtplib

from playwright.sync_api import Page, expect

from tests.support.console import ConsoleStack
from tests.support.instance import wait_until

#: No other test connects from this address.
CLIENT = "127.0.0.9"


def test_clients_page_blocks_and_unblocks_client_ip(relay: ConsoleStack, page: Page) -> None:
    def connect() -> smtplib.SMTP:
        return smtplib.SMTP("127.0.0.1", relay.relay.port, "shop.example", timeout=60, source_address=(CLIENT, 0))

    def is_rejected() -> bool:
        try:
            connect().close()
        except smtplib.SMTPConnectError:
            return True
        return False

    with connect() as client:
        client.ehlo()
        page.goto("/clients")
        session = page.get_by_role("region", name="Open sessions").get_by_role("row", name=CLIENT)
        expect(session).to_contain_text("shop.example")
        session.get_by_role("button", name="Block").click()
        expect(page.get_by_text(f"{CLIENT} is blocked for one day.")).to_be_visible()
    wait_until(is_rejected, "the client to be refused")
    wait_until(lambda: relay.api_get("clients")["refused"], "the refusal to be counted")
    page.goto("/clients")
    rejected = page.get_by_role("region", name="Rejected clients").get_by_role("row", name=CLIENT)
    rejected.get_by_role("button", name="Unblock").click()
    wait_until(lambda: not is_rejected(), "the client to be let in")
