"""Connecting to the nodes of a RabbitMQ cluster."""

from __future__ import annotations

import asyncio

import pytest
from aiormq.connection import TCPTransportFactory

from mtaq.broker import BrokerOptions
from mtaq.broker.address import parse_addresses
from mtaq.broker.rabbitmq.link import _NodeRotation, connection_url

pytestmark = pytest.mark.compiled


async def test_connection_error_names_each_rabbitmq_node_that_timed_out(monkeypatch):
    monkeypatch.setattr(TCPTransportFactory, "create", lambda *_, **__: asyncio.Event().wait())
    address = parse_addresses("amqp://a.invalid/,amqp://b.invalid/")
    with pytest.raises(ConnectionError, match=r"a\.invalid:5672: timed out; b\.invalid:5672: timed out"):
        await _NodeRotation(address, 0.01).create(connection_url(address, BrokerOptions(addresses=address)))
