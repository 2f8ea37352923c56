"""A RabbitMQ that refuses transient queues (any from 3.13 on may be told to) gets durable ones."""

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

pytestmark = [pytest.mark.slow, pytest.mark.rabbitmq]

SETTING = "deprecated_features.permit.transient_nonexcl_queues = false\n"


@pytest.fixture(scope="module")
def strict(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RabbitNode]:
    """A node that ends the connection (541) on which a transient queue is declared."""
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
async def transient(node: RabbitNode) -> AsyncIterator[RabbitMQBroker]:
    """As with ``rabbitmq-type: classic`` and ``rabbitmq-durable: false``."""
    options = BrokerOptions(addresses=parse_addresses(node.address), type="classic", durable=False)
    broker = RabbitMQBroker(options)
    await broker.start()
    try:
        yield broker
    finally:
        await broker.close()


async def test_refused_transient_queues(strict: RabbitNode) -> None:
    """They are declared durable, at the first start and at each that follows."""
    names = [unique_name(), unique_name()]
    for created in (True, False):
        async with transient(strict) as broker:
            assert await broker.declare([QueueSpec(name=name) for name in names]) is created
            await publish_all(broker, names[0], ["a"])


async def test_transient_queues_that_exist(rabbitmq: RabbitNode) -> None:
    """What is there is used as it is: transient, or durable; another difference is a mismatch, and is named."""
    kept, lasting, other = unique_name(), unique_name(), unique_name()
    async with aiormq.connect(rabbitmq.address) as connection:
        channel = await connection.channel()
        await channel.queue_declare(kept, durable=False, arguments={"x-queue-type": "classic"})
        await channel.queue_declare(lasting, durable=True, arguments={"x-queue-type": "classic"})
        await channel.queue_declare(other, durable=True, arguments={"x-queue-type": "classic", "x-max-length": 5})
    async with transient(rabbitmq) as broker:
        assert await broker.declare([QueueSpec(name=kept), QueueSpec(name=lasting)]) is False
        with pytest.raises(TopologyMismatch, match=f"{other}.*x-max-length"):
            await broker.declare([QueueSpec(name=other)])
