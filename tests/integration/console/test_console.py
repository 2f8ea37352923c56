"""The web console as a process of the instance: started with it, started again, and never missed by mail."""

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

pytestmark = pytest.mark.extended


class RelayWithConsole(Relay):
    """A relay with a web console."""

    def __init__(self, directory: Path, **options: object) -> None:
        self.www_port = free_port()
        super().__init__(directory, f"embedded://{directory}/queue", www_port=self.www_port, smtp_threads=1, **options)

    def ask(self, path: str) -> Any:
        """Return what the API answers, or ``None`` while there is no console."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.www_port}/api/v1/{path}", timeout=20) as answer:
                return json.load(answer)
        except urllib.error.HTTPError:
            raise
        except OSError:  # nobody listens yet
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


def test_killed_it_comes_back_and_mail_does_not_notice(relay: RelayWithConsole) -> None:
    """Reception and delivery stay the processes that they were, and the port answers again."""
    wait_until(lambda: relay.ask("settings"), "the console")
    mail = relay.worker_pids("receive") + relay.worker_pids("deliver")
    (pid,) = relay.worker_pids("console")
    os.kill(pid, signal.SIGKILL)
    assert relay.health()
    answer = wait_until(lambda: relay.ask("settings"), "the console that was started again")
    values = {row["key"]: row["value"] for row in answer["rows"]}
    assert values["www-port"] == str(relay.www_port)
    assert relay.worker_pids("receive") + relay.worker_pids("deliver") == mail
    assert relay.greeting().startswith("220")


def test_mail_is_counted_where_it_goes(tmp_path: Path) -> None:
    """What came in and went out is on the page a second later, under the site that took it."""
    sink = Sink(tmp_path)
    relay = RelayWithConsole(
        tmp_path, rabbitmq_inbox="outbox", smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port, log_level="error"
    )
    try:
        sink.start()
        relay.start()
        relay.wait_ready()
        wait_until(lambda: _processes(relay) == 3, "the console to hear of every process")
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


def _processes(relay: RelayWithConsole) -> int:
    """Return how many processes the console has heard of."""
    return sum(instance["processes"] for instance in (relay.ask("frame") or {"instances": ()})["instances"])


def test_a_port_that_is_taken_costs_the_console_alone(tmp_path: Path, relay: RelayWithConsole) -> None:
    """Mail is taken although another program has the port, and the log says so."""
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
