"""The management API client asks the other nodes of a cluster when one is down."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

from mtaq.broker.address import RabbitMQAddress, parse_addresses
from mtaq.broker.rabbitmq.management import ManagementApi, ManagementError
from mtaq.config.message_checks import parse_service_urls
from tests.support.ports import free_port

PAGE = b'{"items": [{"name": "inbox"}], "page_count": 1}'


def locate(urls: str | None, address: str = "amqp://127.0.0.1/") -> ManagementApi:
    parsed_address = parse_addresses(address)
    assert isinstance(parsed_address, RabbitMQAddress)
    api = ManagementApi.locate(parsed_address, urls and parse_service_urls(urls), verify=True)
    assert api is not None
    return api


@contextlib.asynccontextmanager
async def node(status: int | None) -> AsyncIterator[str]:
    """Yield the URL of a server that answers with *status*, or never."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        if status is not None:
            writer.write(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%s" % (status, len(PAGE), PAGE))
        await reader.read()
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    with contextlib.closing(server):
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def test_request_passes_nodes_that_are_down_silent_or_failing() -> None:
    async with node(None) as silent, node(503) as failing, node(200) as working:
        api = locate(f"http://127.0.0.1:{free_port()}, {silent},{failing},{working}")
        assert await api.list_queues(["inbox"]) == [{"name": "inbox"}]


async def test_denied_access_is_reported_rather_than_a_node_that_is_down() -> None:
    async with node(401) as denying:
        with pytest.raises(ManagementError):
            await locate(f"http://127.0.0.1:{free_port()},{denying}").list_queues(["inbox"])


def test_every_node_has_a_default_url_and_passwords_are_hidden() -> None:
    assert str(locate(None, "amqp://a.test/,amqp://[::1]/")) == "http://a.test:15672,http://[::1]:15672"
    assert str(locate("http://u:a,b@a.test:1,https://u:c@b.test:2/")) == "http://a.test:1,https://b.test:2"
