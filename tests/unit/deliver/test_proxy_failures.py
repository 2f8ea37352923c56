"""A failing SOCKS5 proxy is never blamed on the remote server, and never bypassed."""

from __future__ import annotations

import asyncio
import socket
import struct

import pytest

from mtaq.deliver.routing import offline
from mtaq.rules.types.source import Source
from tests.support.delivery import START, DeliveryHarness, options, outbox_json, set_rules
from tests.support.fake_mx import FakeMx
from tests.support.ports import free_port
from tests.unit.deliver.routing.test_reroute import View, take_rerouted

pytestmark = pytest.mark.compiled

PUBLIC_IP = "192.0.2.10"
METHOD_SELECTED = b"\x05\x00"


@pytest.mark.parametrize(
    ("connect_reply", "state"),
    [(b"", "connect"), (b"\x05\x01\x00\x01" + bytes(6), "connect"), (b"\x05\x00\x00\x01" + bytes(6), "intro")],
    ids=["no reply", "cannot connect", "after connecting"],
)
async def test_proxy_failure_defers_mail_from_a_mapped_ip(
    monkeypatch: pytest.MonkeyPatch, connect_reply: bytes, state: str
) -> None:
    monkeypatch.setattr(offline, "FAILURE_THRESHOLD", 1)
    monkeypatch.setattr(offline, "MIN_FAILURE_SPAN_S", 0)
    requests = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(16)
        writer.write(METHOD_SELECTED)
        if request := await reader.read(10):  # a probe sends none
            requests.append(request)
        writer.write(connect_reply)
        writer.close()

    async with (
        FakeMx() as mx,
        await asyncio.start_server(serve, "127.0.0.1", 0) as proxy,
        DeliveryHarness(options=options(delivery_port=mx.port)) as harness,
    ):
        harness.resolver.add("example.com", (10, "mx.example.com", "127.0.0.1"))
        address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        set_rules(harness.control, "sources", Source(ip=PUBLIC_IP, proxy=address, created_at=START))
        await harness.deliver(outbox_json(ips=[PUBLIC_IP], connection={"local-ip": PUBLIC_IP}))
    assert harness.result("retry")["state"] == state
    assert requests == [b"\x05\x01\x00\x01\x7f\x00\x00\x01" + mx.port.to_bytes(2)]  # an IP address, not a name
    assert "delivery.host_offline" not in [line["event"] for line in harness.lines.records]


@pytest.mark.parametrize("resets", [False, True], ids=["close", "reset"])
@pytest.mark.parametrize(
    ("greeting_reply", "state", "targets"),
    [(METHOD_SELECTED, "connect", ["127.0.0.2", "127.0.0.3"]), (b"", "bind", []), (b"\x05\xff", "bind", [])],
    ids=["alive", "dead", "login required"],
)
async def test_next_mx_is_tried_if_proxy_that_closes_without_reply_is_alive(
    greeting_reply: bytes, state: str, targets: list[str], resets: bool
) -> None:
    requested = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(16)
        writer.write(greeting_reply)
        if greeting_reply and (request := await reader.read(10)):
            requested.append(socket.inet_ntoa(request[4:8]))
        if resets:
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as proxy, DeliveryHarness() as harness:
        harness.resolver.add("example.com", (10, "a.example.com", "127.0.0.2"), (20, "b.example.com", "127.0.0.3"))
        address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        set_rules(harness.control, "sources", Source(ip=PUBLIC_IP, proxy=address, created_at=START))
        await harness.deliver(outbox_json(ips=[PUBLIC_IP]))
    assert (harness.result("retry")["state"], requested) == (state, targets)
    assert ("delivery.proxy_failed" in [line["event"] for line in harness.lines.records]) == (state == "bind")


async def test_mail_for_socks5_proxied_source_ip_is_not_rerouted_to_another_host() -> None:
    async with DeliveryHarness(
        options=options(smtp_sink_address="127.0.0.1"), hosts=View(1, {PUBLIC_IP: {2}})
    ) as harness:
        set_rules(harness.control, "sources", Source(ip=PUBLIC_IP, proxy=f"127.0.0.1:{free_port()}", created_at=START))
        await harness.deliver(outbox_json(ips=[PUBLIC_IP]))
    assert take_rerouted(harness) is None
    assert (harness.result("retry")["state"], harness.result("retry")["status"]) == ("bind", "4.3.5")
