"""A healthy relay causes no errors in RabbitMQ's log."""

from __future__ import annotations

import asyncio
import re
import smtplib
from pathlib import Path

import pytest

from mtaq.broker.address import RabbitMQAddress, parse_addresses
from mtaq.client import connect
from mtaq.config.loading import load
from mtaq.console.queues.monitor import QueueMonitor
from mtaq.runtime.tasks import cancel_and_wait
from tests.support.cli import run_cli
from tests.support.instance import Relay
from tests.support.rabbitmq import RabbitNode
from tests.support.waiting import MAX_WAIT_S, until

pytestmark = [pytest.mark.rabbitmq, pytest.mark.both_brokers]


def read_errors(node: RabbitNode) -> list[str]:
    """Return the logged errors that concern the virtual host of *node*."""
    address = parse_addresses(node.address)
    assert isinstance(address, RabbitMQAddress)
    node.evaluate("[catch Module:filesync(Id) || #{id := Id, module := Module} <- logger:get_handler_config()].")
    text = "".join(path.read_text() for path in (node.directory / "log").glob("*.log"))
    errors = re.findall(rf"\[error\].*operation .*{address.vhost}.*", text)
    return [error for error in errors if "mtaq.queues.lock" not in error]  # two readers of the registry at one moment


@pytest.mark.parametrize("is_cluster", [False, pytest.param(True, marks=pytest.mark.peers)])
async def test_relay_console_script_and_status_log_no_errors(
    rabbitmq: RabbitNode, tmp_path: Path, request: pytest.FixtureRequest, is_cluster: bool
) -> None:
    options = {"rabbitmq_results": "outcomes", "rabbitmq_local": "mailboxes", "results_limit": 10}
    if is_cluster:
        options["database_address"] = request.getfixturevalue("postgresql").create_database()
    relay = Relay(tmp_path, rabbitmq.address, **options)
    relay.start()
    request.addfinalizer(relay.cleanup)
    await asyncio.to_thread(relay.wait_ready)
    async with connect(rabbitmq.address) as queues:
        await queues.declare("review")
    errors_of_first_start = read_errors(rabbitmq)
    assert errors_of_first_start, "the log must show the checks for missing queues"

    with smtplib.SMTP("127.0.0.1", relay.port, timeout=MAX_WAIT_S) as client:
        client.sendmail("ada@example.org", "bob@example.com", b"Subject: hi\r\n\r\nhi\r\n")
    monitor = QueueMonitor(load(path=str(relay.configuration), environ={}, overrides=[]))
    polling = asyncio.create_task(monitor.run())
    for command in (("status",), ("queue", "peek", "dead")):
        result = await asyncio.to_thread(run_cli, *command, "--config", str(relay.configuration))
        assert result.returncode == 0, result.stderr
    async with connect(rabbitmq.address) as queues:
        async for message in queues.consume("inbox"):
            message.ack()
            break
    await until(lambda: monitor.custom_names == ["review"])
    await cancel_and_wait(polling)
    assert read_errors(rabbitmq) == errors_of_first_start
