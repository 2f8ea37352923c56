"""The console shows all instances that share a broker."""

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
    """Map each instance that a console knows to whether it has stopped reporting."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/api/v1/frame", timeout=20) as response:
            return {each["name"]: each["silent"] for each in json.load(response)["instances"]}
    except OSError:
        return {}


def test_each_console_lists_both_instances_and_flags_the_stopped_one(tmp_path: Path, rabbitmq: RabbitNode) -> None:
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
        wait_until(lambda: instances(port) == {"one": False, "two": True}, "the stopped instance to be flagged")
    finally:
        for relay in relays:
            relay.cleanup()
