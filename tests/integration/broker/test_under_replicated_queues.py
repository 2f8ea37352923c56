"""Queues that were declared before the cluster had all its nodes are logged as under-replicated."""

from __future__ import annotations

import asyncio

import pytest

from mtaq.broker.setup import prepare_queues
from mtaq.config import load
from tests.support.ports import free_port
from tests.support.rabbitmq_cluster import best_server, running_cluster
from tests.support.waiting import MAX_WAIT_S
from tests.unit.receive.fakes import event_log

SERVER = best_server()

pytestmark = [
    pytest.mark.rabbitmq,
    pytest.mark.skipif(
        SERVER is None or not SERVER.is_at_least(4, 0), reason="needs RabbitMQ 4, which ./scripts/test fetches"
    ),
]


async def read_warnings(address, management_port):
    events, lines = event_log()
    overrides = [f"--rabbitmq-address={address}", f"--rabbitmq-management=http://127.0.0.1:{management_port}"]
    await prepare_queues(load(path=None, environ={}, overrides=overrides), events)
    return [(line["queue"], line["reason"]) for line in lines.records if line["event"] == "queue.few_members"]


@pytest.mark.starts_first
async def test_under_replicated_quorum_queues_are_logged_until_replicas_are_added():
    with running_cluster(1) as cluster:
        first, port = cluster.nodes[0], free_port()
        assert await read_warnings(cluster.address, port) == []
        cluster.grow("later1@localhost", "later2@localhost")
        assert await read_warnings(cluster.address, port) == []  # startup does not depend on the plugin
        listener = f'[{{port, {port}}}, {{ip, "127.0.0.1"}}]'
        first.ctl("eval", f"application:set_env(rabbitmq_management, tcp_config, {listener}).")
        first.tool("rabbitmq-plugins", "enable", "rabbitmq_management", timeout_s=240)
        assert await read_warnings(cluster.address, port) == [("dead, outbox, inbox", f"only on {first.name}")]
        for node in cluster.nodes[1:]:
            first.tool("rabbitmq-queues", "grow", node.name, "all", timeout_s=240)
        async with asyncio.timeout(MAX_WAIT_S):
            while await read_warnings(cluster.address, port):  # the API's statistics are a few seconds old
                await asyncio.sleep(1)
