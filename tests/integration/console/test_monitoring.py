"""What the console says of limits and changes is what delivery does, on real mail."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.console import Town, town
from tests.support.instance import wait_until

pytestmark = pytest.mark.extended

SITE = "mx1.example.com"


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Town]:
    """A whole instance for all tests here."""
    with town(tmp_path_factory.mktemp("town")) as running:
        yield running


def limits(relay: Town, site: str) -> dict[str, dict[str, Any]]:
    """Return the limits of a site by their names; none before it had mail."""
    known = any(row["site"] == site for row in relay.ask("sites")["sites"])
    return {limit["limit"]: limit for limit in relay.ask(f"sites/{site}")["limits"]} if known else {}


def test_every_kind_of_limit_shows_its_use(relay: Town) -> None:
    """The one that is full holds the mail back, and the headline says so."""
    relay.send("before@clinic.example")
    site = "in.clinic.example"
    wait_until(lambda: limits(relay, site), "the site to be known")
    assert limits(relay, site)["Connections"]["set_for"] == "every site"
    most = {"messages_per_minute": "2", "bytes_per_minute": "10MB", "connections_per_minute": "30", "connections": "5"}
    relay.tell("throttles", site=site, **most)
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
        lambda: (answer := relay.ask(f"sites/{site}"))["row"]["waiting"] and answer, "the rest to wait for its turn"
    )
    assert page["headline"]["text"].endswith("A throttle is limiting delivery.")


def test_a_warm_up_shows_how_much_of_today_is_used(relay: Town) -> None:
    """Beside the address that is new, and among the limits."""
    site, source = "mail.city.example", "127.0.0.1"
    relay.tell("warm-ups", source=source, steps="4,8")
    time.sleep(2)  # the promise: in force everywhere
    relay.tell(
        "inject",
        envelope="a@example.org",
        recipient="new@city.example",
        ips=[source],
        mime="Subject: new\r\n\r\nnew\r\n",
    )
    wait_until(lambda: relay.arrived("new@city.example"), "the message")
    wait_until(lambda: limits(relay, site).get("Messages today"), "the site to be known")
    assert limits(relay, site)["Messages today"]["used"] == 1
    shares = {each["source"]: each["warm_up"] for each in relay.ask(f"sites/{site}")["sources"]}
    assert shares[source] == 0.25


def test_what_changes_is_marked_in_charts_of_an_hour_and_a_day(relay: Town) -> None:
    """On the page of the site that it is about, and on that of all mail, but nowhere else."""
    relay.send("ann@example.com", "ben@city.example")
    wait_until(lambda: limits(relay, SITE) and limits(relay, "mail.city.example"), "both sites to be known")
    relay.tell("pauses", site=SITE, reason="a look")
    text = f"Paused {SITE}"

    def marks(path: str) -> list[str]:
        return [mark["text"] for mark in relay.ask(path)["rates"]["marks"]]

    for path in ("now", "now?span=day", f"sites/{SITE}?span=day"):
        # A mark stands within the complete steps or after them.
        wait_until(lambda path=path: text in marks(path), f"the mark in {path}")
    assert text not in marks("sites/mail.city.example")
    day, hour = relay.ask("now?span=day")["rates"], relay.ask("now")["rates"]
    assert (day["step_s"], len(day["series"]["received"])) == (600, 144)
    assert (hour["step_s"], len(hour["series"]["received"])) == (60, 60)


def test_charts_go_on_when_the_console_begins_anew(relay: Town) -> None:
    """What it had counted is there again."""

    def delivered() -> int:
        return sum(filter(None, relay.ask("now")["rates"]["series"]["delivered"]))

    relay.send("eve@example.com")
    wait_until(delivered, "a minute with mail to be over")
    before = delivered()
    (pid,) = relay.relay.worker_pids("console")
    os.kill(pid, signal.SIGTERM)
    wait_until(lambda: relay.relay.worker_pids("console") not in ([], [pid]) and relay.is_open(), "another console")
    assert delivered() >= before
