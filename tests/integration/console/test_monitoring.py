"""What the console says of limits and changes is what delivery does, on real mail."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.console import ConsoleStack, console_stack
from tests.support.instance import wait_until

pytestmark = pytest.mark.extended

SITE = "mx1.example.com"


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsoleStack]:
    """A whole instance for all tests here."""
    with console_stack(tmp_path_factory.mktemp("console")) as running:
        yield running


def limits(relay: ConsoleStack, site: str) -> dict[str, dict[str, Any]]:
    """Return the limits of a site by their names; none before it had mail."""
    known = any(row["site"] == site for row in relay.api_get("sites")["sites"])
    return {limit["limit"]: limit for limit in relay.api_get(f"sites/{site}")["limits"]} if known else {}


def test_every_kind_of_limit_shows_its_use(relay: ConsoleStack) -> None:
    """The one that is full holds the mail back, and the headline says so."""
    relay.send("before@clinic.example")
    site = "in.clinic.example"
    wait_until(lambda: limits(relay, site), "the site to be known")
    assert limits(relay, site)["Connections"]["set_for"] == "every site"
    most = {"messages_per_minute": "2", "bytes_per_minute": "10MB", "connections_per_minute": "30", "connections": "5"}
    relay.api_post("throttles", site=site, **most)
    time.sleep(2)  # the promise: in force everywhere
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
        lambda: (answer := relay.api_get(f"sites/{site}"))["row"]["waiting"] and answer, "the rest to wait for its turn"
    )
    assert page["headline"]["text"].endswith("A throttle is limiting delivery.")


def test_a_warm_up_shows_how_much_of_today_is_used(relay: ConsoleStack) -> None:
    """Beside the address that is new, and among the limits."""
    site, source = "mail.city.example", "127.0.0.1"
    relay.api_post("warm-ups", source=source, steps="4,8")
    time.sleep(2)  # the promise: in force everywhere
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


def test_what_changes_is_marked_in_charts_of_an_hour_and_a_day(relay: ConsoleStack) -> None:
    """On the page of the site that it is about, and on that of all mail, but nowhere else."""
    relay.send("ann@example.com", "ben@city.example")
    wait_until(lambda: limits(relay, SITE) and limits(relay, "mail.city.example"), "both sites to be known")
    relay.api_post("pauses", site=SITE, reason="a look")
    text = f"Paused {SITE}"

    def marks(path: str) -> list[str]:
        return [mark["text"] for mark in relay.api_get(path)["rates"]["marks"]]

    for path in ("now", "now?span=day", f"sites/{SITE}?span=day"):
        # A mark stands within the complete steps or after them.
        wait_until(lambda path=path: text in marks(path), f"the mark in {path}")
    assert text not in marks("sites/mail.city.example")
    day, hour = relay.api_get("now?span=day")["rates"], relay.api_get("now")["rates"]
    assert (day["step_s"], len(day["series"]["received"])) == (600, 144)
    assert (hour["step_s"], len(hour["series"]["received"])) == (60, 60)


def test_charts_go_on_when_the_console_begins_anew(relay: ConsoleStack) -> None:
    """What it had counted is there again."""

    def delivered() -> int:
        return sum(filter(None, relay.api_get("now")["rates"]["series"]["delivered"]))

    relay.send("eve@example.com")
    wait_until(delivered, "a minute with mail to be over")
    before = delivered()
    (pid,) = relay.relay.worker_pids("console")
    os.kill(pid, signal.SIGTERM)
    wait_until(lambda: relay.relay.worker_pids("console") not in ([], [pid]) and relay.is_open(), "another console")
    assert delivered() >= before
