"""mtaq on a managed broker: a user with the permissions that the guide lists, or a server that is not RabbitMQ."""

from __future__ import annotations

import pytest

from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.broker.rabbitmq.link import AmqpLink
from mtaq.model.queue_message import QueueSpec
from tests.support.waiting import MAX_WAIT_S, until


def set_permissions(node, configure, write, read):
    """Restrict the user in this file's virtual host."""
    vhost = parse_addresses(node.address).vhost
    arguments = ", ".join(f'<<"{text}">>' for text in ("guest", vhost, configure, write, read, "test"))
    node.evaluate(f"rabbit_auth_backend_internal:set_permissions({arguments}).")


@pytest.fixture
async def broker(rabbitmq):
    set_permissions(rabbitmq, "^mail[.]", "^mail[.]|^amq[.]default$", "^mail[.]")
    broker = open_broker(BrokerOptions(addresses=parse_addresses(rabbitmq.address)))
    await broker.start()
    yield broker
    await broker.close()


async def test_restricted_user_receives_broadcasts_without_warnings(broker, caplog):
    received = []
    broker.subscribe("mail.cluster", received.append)
    await until(lambda: received)
    await broker.broadcast("mail.cluster", b"changed", timeout_s=MAX_WAIT_S)
    await until(lambda: b"changed" in received)
    assert caplog.messages == []


async def test_declare_warns_when_server_is_not_rabbitmq(broker, caplog, monkeypatch):
    outbox = [QueueSpec(name="mail.outbox", ladder=True)]
    await broker.declare(outbox)
    assert caplog.messages == []
    monkeypatch.setattr(AmqpLink, "server_product", "LavinMQ")
    await broker.declare(outbox)
    assert ["LavinMQ" in message for message in caplog.messages] == [True]
