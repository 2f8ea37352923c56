"""``mtaq doctor``: what is wrong is named, with what to type; nothing is asked but what the configuration names."""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest
import trustme

from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.config import load
from mtaq.diagnostics.smtp import check_ports
from mtaq.diagnostics.source_ips import check_ptr
from mtaq.dns.resolver import Resolver, ResolverOptions
from mtaq.model.queue_message import QueueSpec
from mtaq.smtp import codes
from tests.support.dns_server import DnsServer
from tests.support.dns_thread import running_dns
from tests.support.instance import ROOT, Relay, Sink, free_port, wait_until
from tests.support.queues import queue_message
from tests.support.rabbitmq import RabbitNode, managed_node
from tests.support.waiting import MAX_WAIT_S

Symptoms = dict[str, list[dict[str, str]]]


@pytest.fixture(scope="module")
def dns() -> Iterator[DnsServer]:
    """A name server that knows our name."""
    zones = {
        "relay.test": {"A": ["192.0.2.1"]},
        "1.2.0.192.in-addr.arpa": {"PTR": ["relay.test"]},
        "2.2.0.192.in-addr.arpa": {"PTR": ["elsewhere.test"]},
    }
    with running_dns(zones) as server:
        yield server


def examine(relay: Relay, status: int) -> Symptoms:
    """Run the verb, which ends with *status*, and return what it found, by topic."""
    found, ended = _examined(relay)
    assert ended == status, json.dumps([row for rows in found.values() for row in rows if row["mark"] != "right"])
    return found


def examine_any(relay: Relay) -> Symptoms:
    """Return what the verb finds, whatever else is wrong here."""
    return _examined(relay)[0]


def _examined(relay: Relay) -> tuple[Symptoms, int]:
    relay.write_configuration()
    command = [sys.executable, "-m", "mtaq", "doctor", "--json", "--config", str(relay.configuration)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=MAX_WAIT_S, check=False)
    assert done.stdout, done.stderr
    found: Symptoms = {}
    for row in json.loads(done.stdout):
        found.setdefault(row["topic"], []).append(row)
    return found, done.returncode


def test_a_relay_that_works(tmp_path: Path, dns: DnsServer) -> None:
    """Nothing is wrong: processes, queues, name servers, ports and disk are right."""
    sink = Sink(tmp_path)
    relay = Relay(
        tmp_path, f"embedded://{tmp_path / 'queue'}", smtp_threads=1, dns_nameserver=f"127.0.0.1:{dns.port}",
        smtp_default_ips="127.0.0.1", smarthost="127.0.0.1", smarthost_port=sink.port,
    )  # fmt: skip
    try:
        sink.start()
        relay.start()
        relay.wait_ready()
        found = examine(relay, 0)
    finally:
        relay.cleanup()
        sink.cleanup()
    for topic in ("instance", "broker", "dns", "ports", "way out", "disk"):
        assert {symptom["mark"] for symptom in found[topic]} == {"right"}, found[topic]
    assert "220 relay.test" in found["ports"][0]["text"]


def test_what_is_wrong_is_named(tmp_path: Path) -> None:
    """A broker that is away, silent name servers, another program's port, a bad certificate: all in one answer."""
    issued = trustme.CA().issue_cert("relay.test", not_after=datetime(2020, 1, 1, tzinfo=UTC))
    certificate, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    issued.cert_chain_pems[0].write_to_path(certificate)
    issued.private_key_pem.write_to_path(key)
    with socket.create_server(("127.0.0.1", 0)) as other:
        relay = Relay(
            tmp_path, f"amqp://guest:guest@127.0.0.1:{free_port()}/", smtp_default_ips="127.0.0.1",
            dns_nameserver=f"127.0.0.1:{free_port()}", dns_timeout=1, dns_attempts=1, smarthost="127.0.0.1",
            smarthost_port=free_port(), smtp_port=other.getsockname()[1], smtp_certificate=certificate,
            smtp_key=key,
        )  # fmt: skip
        threading.Thread(target=_speak_http, args=(other,), daemon=True).start()
        found = examine(relay, 1)
    for topic in ("broker", "dns", "way out", "certificates"):
        assert found[topic][-1]["mark"] == "wrong", found[topic]
    assert "HTTP/1.0" in found["ports"][0]["text"]
    assert all(symptom["cure"] for symptoms in found.values() for symptom in symptoms if symptom["mark"] == "wrong")


def _speak_http(server: socket.socket) -> None:
    with server.accept()[0] as client:
        client.sendall(b"HTTP/1.0 400 Bad Request\r\n\r\n")


async def declare_another(address: str) -> None:
    """Make the inbox with an argument that we do not want."""
    broker = open_broker(BrokerOptions(addresses=parse_addresses(address)))
    await broker.start()
    await broker.declare([QueueSpec(name="doctor.inbox", discards_messages=True, dead_letter_to="doctor.dead")])
    await broker.close()


@pytest.mark.rabbitmq
def test_a_queue_with_other_arguments(tmp_path: Path, rabbitmq: RabbitNode, dns: DnsServer) -> None:
    """The argument that differs is named; queues that are missing are not made."""
    relay = Relay(
        tmp_path, str(rabbitmq.address), dns_nameserver=f"127.0.0.1:{dns.port}", smtp_default_ips="127.0.0.1",
        rabbitmq_inbox="doctor.inbox",
        rabbitmq_outbox="doctor.outbox", rabbitmq_results="doctor.results", rabbitmq_dead="doctor.dead",
    )  # fmt: skip
    asyncio.run(declare_another(str(rabbitmq.address)))
    text = " ".join(symptom["text"] for symptom in examine(relay, 1)["broker"])
    assert "doctor.inbox" in text
    assert "x-max-length" in text
    assert "missing queues" in text
    assert "missing queues" in " ".join(symptom["text"] for symptom in examine(relay, 1)["broker"])


async def peek_repeatedly(node: RabbitNode, management: str, queue: str) -> list[bytes]:
    """Publish two messages, and return what twelve peeks at the head of the queue see."""
    broker = open_broker(BrokerOptions(addresses=parse_addresses(node.address), management_url=management))
    await broker.start()
    seen: list[bytes] = []
    try:
        for body in (b"a", b"b"):
            await broker.publish(queue, queue_message(body), timeout_s=MAX_WAIT_S)
        for _ in range(12):
            await broker.scan(queue, lambda message: seen.append(message.body), limit=1)
    finally:
        await broker.close()
    assert len(seen) == 12
    return seen


@pytest.fixture
def managed() -> Iterator[tuple[RabbitNode, str]]:
    """A node of its own, since a policy is held against every queue that there is, and where its plugin listens."""
    with managed_node() as node_and_url:
        yield node_and_url


@pytest.mark.rabbitmq
@pytest.mark.slow
@pytest.mark.starts_first
def test_policies_that_endanger_mail(tmp_path: Path, managed: tuple[RabbitNode, str], dns: DnsServer) -> None:
    """What each does is said, with the command that ends it; harmless ones are not, and what is not known is."""
    node, management = managed
    names = {f"rabbitmq_{name}": f"policies.{name}" for name in ("inbox", "outbox", "results", "dead")}
    relay = Relay(
        tmp_path, str(node.address), dns_nameserver=f"127.0.0.1:{dns.port}", smtp_default_ips="127.0.0.1",
        smtp_threads=1, **names,
    )  # fmt: skip
    try:
        relay.start()
        relay.wait_ready()
    finally:
        relay.cleanup()

    def said() -> str:
        return " ".join(f"{each['text']} {each['cure']}" for each in examine_any(relay)["broker"])

    assert "policies were not checked" in said()
    relay.options["rabbitmq-management"] = management
    node.ctl("set_policy", "old", r"^policies\.", '{"max-length": 100000000, "overflow": "reject-publish"}')
    assert "no policy deletes messages" in said()
    node.ctl("set_policy", "old", r"^policies\.inbox$", '{"message-ttl": 60000}')
    node.ctl("set_operator_policy", "rules", r"^policies\.outbox\.delay", '{"expires": 3600000}')
    for words in ("expires messages after 60 s: policies.inbox", "the operator policy rules deletes queues"):
        wait_until(partial(lambda words: words in said(), words), words)  # each queue applies them in its own time
    assert "rabbitmqctl clear_policy -p / old" in said()
    node.ctl("set_policy", "old", r"^policies\.outbox\.urgent$", '{"delivery-limit": 2, "overflow": "drop-head"}')
    wait_until(lambda: "after 2 redeliveries: policies.outbox.urgent" in said(), "the delivery limit")
    assert "at-least-once dead-lettering: policies.outbox.urgent" in said()
    # Scans use the same API: they survive a very low limit, and leave the order alone under a high one.
    assert set(asyncio.run(peek_repeatedly(node, management, "policies.outbox.urgent"))[-4:]) == {b"a", b"b"}
    assert asyncio.run(peek_repeatedly(node, management, "policies.dead")) == [b"a"] * 12
    relay.options["rabbitmq-management"] = management.replace("//", "//guest:wrong@")
    assert "denied access" in said()


@pytest.mark.parametrize(
    ("ip", "mark"), [("192.0.2.1", "right"), ("192.0.2.2", "wrong"), ("192.0.2.3", "wrong")], ids=["", "other", "none"]
)
async def test_reverse_names(dns: DnsServer, ip: str, mark: str) -> None:
    """An address whose name does not lead back, or that has none, is named with what to ask for."""
    resolver = Resolver(ResolverOptions(nameservers=(("127.0.0.1", dns.port),)))
    symptom = (await check_ptr(ip, "relay.test", resolver.lookup)).finding
    assert symptom.severity == mark
    assert ("PTR" in symptom.fix) is (mark == "wrong")


async def test_port_hints_name_the_broker_and_the_restart(tmp_path: Path) -> None:
    def defer(reader, writer):
        writer.write(f"421 4.3.2 {codes.UNAVAILABLE.text}\r\n".encode())
        writer.close()

    relay = Relay(tmp_path, f"embedded://{tmp_path / 'queue'}")
    async with await asyncio.start_server(defer, "127.0.0.1", 0) as server:
        ports = f"--smtp-port={server.sockets[0].getsockname()[1]},{free_port()}"
        try:
            relay.start()
            relay.wait_ready()
            settings = load(path=str(relay.configuration), environ={}, overrides=[ports])
            deferring_port, new_port = [finding async for finding in check_ports(settings)]
        finally:
            relay.cleanup()
    assert ("broker" in deferring_port.text, deferring_port.fix) == (True, "mtaq status")
    assert "restart" in new_port.fix
