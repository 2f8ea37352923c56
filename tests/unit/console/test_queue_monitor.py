"""How long the console's startup waits for the broker."""

import asyncio

import pytest

from mtaq.config import load
from mtaq.console.queues import monitor
from mtaq.model.queue_message import BrokerState
from tests.support.ports import free_port
from tests.support.waiting import MAX_WAIT_S


def create_monitor(address):
    return monitor.QueueMonitor(load(path=None, environ={}, overrides=[f"--rabbitmq-address={address}"]))


@pytest.mark.parametrize("is_reachable", [True, False])
async def test_wait_ends_when_first_connection_attempt_succeeds_or_fails(tmp_path, monkeypatch, is_reachable):
    monkeypatch.setattr(monitor, "STARTUP_TIMEOUT_S", None)
    queues = create_monitor(f"embedded://{tmp_path}/queue" if is_reachable else f"amqp://127.0.0.1:{free_port()}/")
    task = asyncio.create_task(queues.run())
    try:
        await asyncio.wait_for(queues.wait_for_first_attempt(), MAX_WAIT_S)
        assert (queues.broker.state is BrokerState.UP) == is_reachable
        assert ("cannot connect" in queues.last_error) != is_reachable
    finally:
        task.cancel()
        await asyncio.wait([task])


async def test_wait_times_out_if_no_connection_attempt_finishes(tmp_path, monkeypatch):
    monkeypatch.setattr(monitor, "STARTUP_TIMEOUT_S", 0.01)
    queues = create_monitor(f"embedded://{tmp_path}/queue")
    await asyncio.wait_for(queues.wait_for_first_attempt(), MAX_WAIT_S)
    assert queues.broker.state is not BrokerState.UP
