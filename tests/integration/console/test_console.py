"""The web console runs as a supervised process, and its failures do not affect mail."""

from __future__ import annotations

import json
import os
import signal
import smtplib
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.instance import Relay, Sink, free_port, wait_until


class RelayWithConsole(Relay):
    """A relay with a web console."""

    def __init__(self, directory: Path, **options: object) -> None:
        self.www_port = free_port()
        super().__init__(directory, f"embedded://{directory}/queue", www_port=self.www_port, smtp_threads=1, **options)

    def ask(self, path: str) -> Any:
        """Return the API's response, or ``None`` while the console is down."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.www_port}/api/v1/{path}", timeout=20) as response:
                return json.load(response)
        except urllib.error.HTTPError:
            raise
        except OSError:  # not listening yet
            return None


@pytest.fixture
def relay(tmp_path: Path) -> Iterator[RelayWithConsole]:
    relay = RelayWithConsole(tmp_path)
    try:
        relay.start()
        relay.wait_ready()
        yield relay
    finally:
        relay.cleanup()


def test_killed_console_is_restarted_without_affecting_mail_workers(relay: RelayWithConsole) -> None:
    wait_until(lambda: relay.ask("settings"), "the console")
    mail_worker_pids = relay.worker_pids("receive") + relay.worker_pids("deliver")
    (pid,) = relay.worker_pids("console")
    os.kill(pid, signal.SIGKILL)
    assert relay.health()
    response = wait_until(lambda: relay.ask("settings"), "the restarted console")
    values = {row["key"]: row["value"] for row in response["rows"]}
    assert values["www-port"] == str(relay.www_port)
    assert relay.worker_pids("receive") + relay.worker_pids("deliver") == mail_worker_pids
    assert relay.greeting().startswith("220")


def test_console_counts_received_and_delivered_mail_and_lists_destination_sites(tmp_path: Path) -> None:
    sink = Sink(tmp_path)
    relay = RelayWithConsole(
        tmp_path, rabbitmq_inbox="outbox", smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port, log_level="error"
    )
    try:
        sink.start()
        relay.start()
        relay.wait_ready()
        wait_until(lambda: count_processes(relay) == 3, "every process to report")
        with smtplib.SMTP("127.0.0.1", relay.port, timeout=60) as client:
            content = b"Subject: hello\r\n\r\nhello\r\n"
            client.sendmail("ada@example.org", ["bob@example.com", "eve@example.net"], content)
        wait_until(lambda: relay.ask("sites")["total"] == 2, "both sites")
        assert {row["site"] for row in relay.ask("sites")["sites"]} == {"example.com", "example.net"}
        for name in ("received", "delivered"):
            wait_until(lambda name=name: sum(filter(None, relay.ask("now")["rates"]["series"][name])) == 2, name)
        assert [queue["messages"] for queue in relay.ask("queues")["queues"] if queue["role"] == "outbox"] == [0]
    finally:
        relay.cleanup()
        sink.cleanup()


def count_processes(relay: RelayWithConsole) -> int:
    """Return the number of processes that have reported to the console."""
    return sum(instance["processes"] for instance in (relay.ask("frame") or {"instances": ()})["instances"])


def test_console_port_in_use_disables_console_but_relay_still_starts(tmp_path: Path, relay: RelayWithConsole) -> None:
    directory = tmp_path / "second"
    directory.mkdir()
    second = RelayWithConsole(directory)
    second.options["www-port"] = relay.www_port
    try:
        second.start()
        second.wait_ready()
        assert "the console is disabled" in second.log.read_text()
        assert second.worker_pids("console") == []
    finally:
        second.cleanup()
