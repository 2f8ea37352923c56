"""Two instances on one broker are one in the console, which says when one of them is silent."""

from __future__ import annotations

import json
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from tests.support.instance import Relay, free_port, wait_until
from tests.support.queues import unique_name
from tests.support.rabbitmq import RabbitNode

pytestmark = pytest.mark.rabbitmq


def instances(port: int) -> dict[str, Any]:
    """Return the instances that a console knows: name → is it silent?"""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/api/v1/frame", timeout=20) as answer:
            return {each["name"]: each["silent"] for each in json.load(answer)["instances"]}
    except OSError:
        return {}


def test_each_console_shows_both_and_who_is_silent(tmp_path: Path, rabbitmq: RabbitNode) -> None:
    """The one that is stopped stays on the page, as silent."""
    relays = []
    queues: dict[str, object] = {f"rabbitmq_{name}": unique_name(name) for name in ("inbox", "outbox", "dead")}
    queues["cluster_exchange"] = unique_name("cluster")  # other tests' consoles use the same broker
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        port = free_port()
        relays.append(Relay(tmp_path / name, rabbitmq.address, www_port=port, smtp_threads=1, server_id=name, **queues))
    first, second = relays
    try:
        for relay in relays:
            relay.start()
        for relay in relays:
            relay.wait_ready()
            port = int(str(relay.options["www-port"]))
            wait_until(lambda port=port: instances(port) == {"one": False, "two": False}, f"both at {relay.name}")
        second.stop()
        port = int(str(first.options["www-port"]))
        wait_until(lambda: instances(port) == {"one": False, "two": True}, "the silence of the second")
    finally:
        for relay in relays:
            relay.cleanup()
