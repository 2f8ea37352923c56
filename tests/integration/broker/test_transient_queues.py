"""mtaq declares durable queues when RabbitMQ prohibits transient ones, which is possible from 3.13 on."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import aiormq
import pytest

from mtaq.broker import BrokerOptions
from mtaq.broker.address import parse_addresses
from mtaq.broker.rabbitmq import RabbitMQBroker
from mtaq.model.errors import TopologyMismatch
from mtaq.model.queue_message import QueueSpec
from tests.support import rabbitmq_server
from tests.support.queues import publish_all, unique_name
from tests.support.rabbitmq import RabbitNode

pytestmark = pytest.mark.rabbitmq

SETTING = "deprecated_features.permit.transient_nonexcl_queues = false\n"


@pytest.fixture(scope="module")
def strict_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RabbitNode]:
    """A node that closes the connection with error 541 when a transient queue is declared."""
    server = rabbitmq_server.chosen()
    if server is None or int(server.version.partition(".")[0]) < 4:
        pytest.skip("needs RabbitMQ 4: python -m tests.support.rabbitmq exec --newer")
    node = RabbitNode(tmp_path_factory.mktemp("strict"), settings=SETTING)
    try:
        node.start()
        yield node
    finally:
        node.stop()


@asynccontextmanager
async def transient_broker(node: RabbitNode) -> AsyncIterator[RabbitMQBroker]:
    """Open a broker as with ``rabbitmq-type: classic`` and ``rabbitmq-durable: false``."""
    options = BrokerOptions(addresses=parse_addresses(node.address), type="classic", durable=False)
    broker = RabbitMQBroker(options)
    await broker.start()
    try:
        yield broker
    finally:
        await broker.close()


async def test_queues_are_declared_durable_when_rabbitmq_prohibits_transient_ones(strict_node: RabbitNode) -> None:
    names = [unique_name(), unique_name()]
    for created in (True, False):
        async with transient_broker(strict_node) as broker:
            assert await broker.declare([QueueSpec(name=name) for name in names]) is created
            await publish_all(broker, names[0], ["a"])


async def test_existing_queue_may_differ_in_durability_but_not_in_arguments(rabbitmq: RabbitNode) -> None:
    transient_queue, durable_queue, mismatched_queue = unique_name(), unique_name(), unique_name()
    async with aiormq.connect(rabbitmq.address) as connection:
        channel = await connection.channel()
        await channel.queue_declare(transient_queue, durable=False, arguments={"x-queue-type": "classic"})
        await channel.queue_declare(durable_queue, durable=True, arguments={"x-queue-type": "classic"})
        await channel.queue_declare(
            mismatched_queue, durable=True, arguments={"x-queue-type": "classic", "x-max-length": 5}
        )
    async with transient_broker(rabbitmq) as broker:
        assert await broker.declare([QueueSpec(name=transient_queue), QueueSpec(name=durable_queue)]) is False
        with pytest.raises(TopologyMismatch, match=f"{mismatched_queue}.*x-max-length"):
            await broker.declare([QueueSpec(name=mismatched_queue)])
