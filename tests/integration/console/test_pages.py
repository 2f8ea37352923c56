"""What the console's pages show of a running relay: settings after a reload, and the filtered list of sites."""

from __future__ import annotations

import re
import signal
import urllib.request
from collections.abc import Iterator

import pytest

from tests.support.console import ConsoleStack, console_stack
from tests.support.instance import wait_until


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsoleStack]:
    """A relay with its console."""
    with console_stack(tmp_path_factory.mktemp("relay")) as running:
        yield running


def test_settings_page_shows_effective_values_after_reload(relay: ConsoleStack) -> None:
    """A reloadable key has its new value, and a key that needs a restart keeps the old one."""
    relay.relay.options |= {"retry-interval": "77", "server-id": "renamed"}
    relay.relay.write_configuration()
    relay.relay.process.send_signal(signal.SIGHUP)
    wait_until(lambda: any(event.get("changed") for event in relay.relay.events("config.loaded")), "the reload")
    values = {row["key"]: row["value"] for row in relay.api_get("settings")["rows"]}
    assert (values["retry-interval"], values["server-id"]) == ("77", "relay1")


def test_sites_page_can_be_filtered_and_sorted(relay: ConsoleStack) -> None:
    def listed(query: str) -> list[str]:
        with urllib.request.urlopen(f"{relay.url}/sites?{query}", timeout=60) as response:
            return re.findall(r'href="/sites/([^"]+)" data-row', response.read().decode())

    accepting, deferring, rejecting = "mx1.example.com", "mx.school.example", "in.clinic.example"
    relay.send("ann@example.com", "info@school.example", "old@clinic.example")
    wait_until(lambda: listed("sort=name") == [rejecting, deferring, accepting], "the sites")
    wait_until(lambda: listed("sort=rate")[0] == listed("sort=success")[-1] == accepting, "the counters")
    wait_until(lambda: listed("")[0] == deferring, "the backlog")
    assert listed("find=CLINIC") == [rejecting]
    assert listed("find=nowhere") == []
