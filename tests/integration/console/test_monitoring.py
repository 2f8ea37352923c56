"""The console's view of delivery limits and rule changes matches what delivery does."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.console import ConsoleStack, console_stack
from tests.support.instance import wait_until

SITE = "mx1.example.com"


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsoleStack]:
    """One running relay for the module."""
    with console_stack(tmp_path_factory.mktemp("console")) as running:
        yield running


def limits(relay: ConsoleStack, site: str) -> dict[str, dict[str, Any]]:
    """Return a site's limits by name; empty until the site has had mail."""
    known = any(row["site"] == site for row in relay.api_get("sites")["sites"])
    return {limit["limit"]: limit for limit in relay.api_get(f"sites/{site}")["limits"]} if known else {}


def test_site_page_shows_usage_of_each_throttle_limit_and_flags_exhausted_one(relay: ConsoleStack) -> None:
    relay.send("before@clinic.example")
    site = "in.clinic.example"
    wait_until(lambda: limits(relay, site), "the site to be known")
    assert limits(relay, site)["Connections"]["set_for"] == "every site"
    maximums = {
        "messages_per_minute": "2",
        "bytes_per_minute": "10MB",
        "connections_per_minute": "30",
        "connections": "5",
    }
    relay.api_post("throttles", site=site, **maximums)
    time.sleep(2)  # rule changes take effect in all workers within two seconds
    for number in range(6):
        relay.send(f"u{number}@clinic.example")
    found = wait_until(
        lambda: (found := limits(relay, site)).get("Messages a minute", {}).get("full") and found,
        "the limit to be full",
    )
    assert 1 <= found["Messages a minute"]["used"] <= 2
    assert 0 < found["Bytes a minute"]["used"] < 5000
    assert found["Opened a minute"]["used"] >= 1
    assert not found["Opened a minute"]["full"]
    assert found["Connections"]["amount"] == 5
    assert found["Connections"]["used"] <= 1
    page = wait_until(
        lambda: (response := relay.api_get(f"sites/{site}"))["row"]["waiting"] and response,
        "the rest to wait for its turn",
    )
    assert page["headline"]["text"].endswith("A throttle is limiting delivery.")


def test_site_page_shows_how_much_of_daily_ip_warm_up_quota_is_used(relay: ConsoleStack) -> None:
    site, source = "mail.city.example", "127.0.0.1"
    relay.api_post("warm-ups", source=source, steps="4,8")
    time.sleep(2)  # rule changes take effect in all workers within two seconds
    relay.api_post(
        "inject",
        envelope="a@example.org",
        recipient="new@city.example",
        ips=[source],
        mime="Subject: new\r\n\r\nnew\r\n",
    )
    wait_until(lambda: relay.arrived("new@city.example"), "the message")
    wait_until(lambda: limits(relay, site).get("Messages today"), "the site to be known")
    assert limits(relay, site)["Messages today"]["used"] == 1
    shares = {each["source"]: each["warm_up"] for each in relay.api_get(f"sites/{site}")["sources"]}
    assert shares[source] == 0.25


def test_site_pause_is_marked_on_dashboard_chart_and_that_sites_chart_but_not_on_others(relay: ConsoleStack) -> None:
    relay.send("ann@example.com", "ben@city.example")
    wait_until(lambda: limits(relay, SITE) and limits(relay, "mail.city.example"), "both sites to be known")
    relay.api_post("pauses", site=SITE, reason="a look")
    text = f"Paused {SITE}"

    def marks(path: str) -> list[str]:
        return [mark["text"] for mark in relay.api_get(path)["rates"]["marks"]]

    for path in ("now", "now?span=day", f"sites/{SITE}?span=day"):
        # The mark may fall within the completed chart intervals or after them.
        wait_until(lambda path=path: text in marks(path), f"the mark in {path}")
    assert text not in marks("sites/mail.city.example")
    day, hour = relay.api_get("now?span=day")["rates"], relay.api_get("now")["rates"]
    assert (day["step_s"], len(day["series"]["received"])) == (600, 144)
    assert (hour["step_s"], len(hour["series"]["received"])) == (60, 60)


def test_chart_data_survives_console_restart(relay: ConsoleStack) -> None:
    def delivered() -> int:
        return sum(filter(None, relay.api_get("now")["rates"]["series"]["delivered"]))

    relay.send("eve@example.com")
    wait_until(delivered, "a minute with mail to be over")
    before = delivered()
    (pid,) = relay.relay.worker_pids("console")
    os.kill(pid, signal.SIGTERM)
    wait_until(lambda: relay.relay.worker_pids("console") not in ([], [pid]) and relay.is_open(), "another console")
    assert delivered() >= before
