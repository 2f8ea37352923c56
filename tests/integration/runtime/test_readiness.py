"""A host that cannot deliver is not ready, says why, and recovers without a restart."""

from __future__ import annotations

import asyncio
import json
import os
import signal

import psycopg
import pytest

from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.model.queue_message import QueueMessage, QueueSpec
from tests.support.cli import run_cli
from tests.support.instance import Relay, wait_until
from tests.support.queues import unique_name
from tests.support.waiting import MAX_WAIT_S, until


@pytest.fixture
def relay(tmp_path):
    relay = Relay(tmp_path, f"embedded://{tmp_path}/queue", command="deliver")
    yield relay
    relay.cleanup()


def wait_until_stalled(relay):
    """Return the output of ``mtaq status`` once ``mtaq health`` shows the worker as stalled."""
    config = ("--config", str(relay.configuration))
    wait_until(lambda: '"stalled"' in run_cli("health", *config).stdout, "the worker to stall")
    assert not relay.health()
    status = json.loads(run_cli("status", "--json", *config).stdout)
    assert not status["ready"]
    return {problem["rule"]: problem["text"] for problem in status["problems"]}


def test_relay_is_not_ready_while_worker_is_frozen(relay):
    relay.start()
    relay.wait_ready()
    [pid] = relay.worker_pids("deliver")
    os.kill(pid, signal.SIGSTOP)
    try:
        wait_until(lambda: not relay.health(), "the relay to be not ready")
    finally:
        os.kill(pid, signal.SIGCONT)
    relay.wait_ready()


def test_host_is_not_ready_while_it_cannot_get_its_share_of_cluster_limits(relay, postgresql):
    address = relay.options["database-address"] = postgresql.create_database()
    with psycopg.connect(address, autocommit=True) as admin:
        admin.execute("CREATE TABLE mtaq_limit_shares (unusable int)")
        relay.start()
        assert "cluster.statement_failed" in wait_until_stalled(relay)
        admin.execute("DROP TABLE mtaq_limit_shares")
    relay.wait_ready()


def test_host_whose_outbox_was_deleted_is_not_ready(relay, rabbitmq):
    outbox = unique_name("outbox")
    relay.options |= {"rabbitmq-address": rabbitmq.address, "rabbitmq-outbox": outbox}
    relay.start()
    relay.wait_ready()
    rabbitmq.ctl("delete_queue", outbox)
    problems = wait_until_stalled(relay)
    assert outbox in problems["worker deliver 1"]
    assert "away broker" not in problems


async def test_consumer_with_full_prefetch_window_and_no_acks_is_reported_as_stalled(rabbitmq, monkeypatch):
    monkeypatch.setattr("mtaq.broker.rabbitmq.consume.STALL_AFTER_S", 0.0)
    broker, queue = open_broker(BrokerOptions(addresses=parse_addresses(rabbitmq.address))), unique_name("queue")
    await broker.start()
    try:
        await broker.declare([QueueSpec(name=queue)])
        deliveries = asyncio.Queue()
        broker.consume(queue, prefetch=2, on_message=deliveries.put_nowait)
        for is_full in (False, True):
            await broker.publish(queue, QueueMessage(body=b"{}", type="test"), timeout_s=MAX_WAIT_S)
            delivery = await deliveries.get()
            await until(lambda is_full=is_full: bool(broker.describe_consumer_failure(queue)) == is_full)
        delivery.ack()
        await until(lambda: not broker.describe_consumer_failure(queue))
    finally:
        await broker.close()
