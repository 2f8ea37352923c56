"""Queues that were declared before the cluster had all its nodes stay where they are, and the log says so."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from mtaq.broker.setup import prepare_queues
from mtaq.config import load
from mtaq.telemetry.events import EventLog, Record
from tests.support.rabbitmq_cluster import best_server, running_cluster

SERVER = best_server()

pytestmark = [
    pytest.mark.slow,
    pytest.mark.rabbitmq,
    pytest.mark.skipif(
        SERVER is None or not SERVER.is_at_least(4, 0), reason="needs RabbitMQ 4, which ./scripts/test fetches"
    ),
]


class Lines(list[Record]):
    """A log in memory."""

    def write(self, _level: int, record: Record) -> None:
        """Keep a line."""
        self.append(record)


async def told(address: str) -> list[tuple[str, str]]:
    """Prepare the queues as an instance does at its start; return those that it complains of, and why."""
    lines = Lines()
    settings = load(path=None, environ={}, overrides=[f"--rabbitmq-address={address}", "--smtp-range=127.0.0.1"])
    await prepare_queues(settings, EventLog(lines, node="test", clock=lambda: datetime.now(UTC)))
    return [(line["queue"], line["reason"]) for line in lines if line["event"] == "queue.few_members"]


async def test_queues_that_stay_on_the_first_node_are_named_until_they_have_grown() -> None:
    """Two nodes that join later keep no queue by themselves; ``rabbitmq-queues grow`` mends it."""
    with running_cluster(1) as cluster:
        first = cluster.nodes[0]
        assert await told(cluster.address) == []  # a single node is configured, so nobody counts on a second
        cluster.grow("later1@localhost", "later2@localhost")
        assert await told(cluster.address) == [("dead, outbox, inbox", f"only on {first.name}")]
        for node in cluster.nodes[1:]:
            first.tool("rabbitmq-queues", "grow", node.name, "all", timeout_s=240)
        assert await told(cluster.address) == []
