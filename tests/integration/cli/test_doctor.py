"""``mtaq doctor`` reports each problem with a fix, and contacts only the configured servers."""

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

from mtaq.admin.diagnostics.smtp import check_ports
from mtaq.admin.diagnostics.source_ips import check_ptr
from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.config import load
from mtaq.model.queue_message import QueueMessage, QueueSpec
from mtaq.protocols.dns.resolver import Resolver, ResolverOptions
from mtaq.protocols.smtp import codes
from tests.support.dns_server import DnsServer
from tests.support.dns_thread import running_dns
from tests.support.instance import ROOT, Relay, Sink, free_port, wait_until
from tests.support.queues import queue_message
from tests.support.rabbitmq import RabbitNode, managed_node
from tests.support.waiting import MAX_WAIT_S

Findings = dict[str, list[dict[str, str]]]


@pytest.fixture(scope="module")
def dns() -> Iterator[DnsServer]:
    """A DNS server with forward and reverse records for the relay."""
    zones = {
        "relay.test": {"A": ["192.0.2.1"]},
        "1.2.0.192.in-addr.arpa": {"PTR": ["relay.test"]},
        "2.2.0.192.in-addr.arpa": {"PTR": ["elsewhere.test"]},
    }
    with running_dns(zones) as server:
        yield server


def run_doctor(relay: Relay, status: int) -> Findings:
    """Run ``mtaq doctor``, assert its exit *status*, and return the findings by topic."""
    findings, exit_status = _run_doctor(relay)
    assert exit_status == status, json.dumps(
        [row for rows in findings.values() for row in rows if row["mark"] != "right"]
    )
    return findings


def doctor_findings(relay: Relay) -> Findings:
    """Return the findings of ``mtaq doctor``, whatever its exit status."""
    return _run_doctor(relay)[0]


def _run_doctor(relay: Relay) -> tuple[Findings, int]:
    relay.write_configuration()
    command = [sys.executable, "-m", "mtaq", "doctor", "--json", "--config", str(relay.configuration)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=MAX_WAIT_S, check=False)
    assert result.stdout, result.stderr
    findings: Findings = {}
    for row in json.loads(result.stdout):
        findings.setdefault(row["topic"], []).append(row)
    return findings, result.returncode


def test_doctor_reports_configuration_warnings(tmp_path: Path, dns: DnsServer) -> None:
    options = {"feedback_address": "bounces@example.org", "dns_nameserver": f"127.0.0.1:{dns.port}"}
    relay = Relay(
        tmp_path, f"embedded://{tmp_path}/queue", smarthost="127.0.0.1", smarthost_port=free_port(), **options
    )
    assert ["feedback-address" in row["text"] for row in doctor_findings(relay)["setup"]] == [True]


def test_doctor_passes_all_checks_on_healthy_relay(tmp_path: Path, dns: DnsServer) -> None:
    sink = Sink(tmp_path)
    relay = Relay(
        tmp_path, f"embedded://{tmp_path / 'queue'}", smtp_threads=1, dns_nameserver=f"127.0.0.1:{dns.port}",
        smtp_default_ips="127.0.0.1", smarthost="127.0.0.1", smarthost_port=sink.port,
    )  # fmt: skip
    try:
        sink.start()
        relay.start()
        relay.wait_ready()
        findings = run_doctor(relay, 0)
    finally:
        relay.cleanup()
        sink.cleanup()
    for topic in ("instance", "broker", "dns", "ports", "way out", "disk"):
        assert {finding["mark"] for finding in findings[topic]} == {"right"}, findings[topic]
    assert "220 relay.test" in findings["ports"][0]["text"]


def test_doctor_reports_broker_dns_port_and_certificate_problems_with_fixes(tmp_path: Path) -> None:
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
        threading.Thread(target=_reply_with_http, args=(other,), daemon=True).start()
        findings = run_doctor(relay, 1)
    for topic in ("broker", "dns", "way out", "certificates"):
        assert findings[topic][-1]["mark"] == "wrong", findings[topic]
    assert "HTTP/1.0" in findings["ports"][0]["text"]
    assert all(
        finding["cure"]
        for topic_findings in findings.values()
        for finding in topic_findings
        if finding["mark"] == "wrong"
    )


def _reply_with_http(server: socket.socket) -> None:
    with server.accept()[0] as client:
        client.sendall(b"HTTP/1.0 400 Bad Request\r\n\r\n")


async def declare_mismatched_inbox(address: str) -> None:
    """Declare the inbox with different arguments from mtaq's."""
    broker = open_broker(BrokerOptions(addresses=parse_addresses(address)))
    await broker.start()
    await broker.declare([QueueSpec(name="doctor.inbox", discards_messages=True, dead_letter_to="doctor.dead")])
    await broker.close()


@pytest.mark.rabbitmq
def test_doctor_reports_mismatched_queue_arguments_and_creates_no_queues(
    tmp_path: Path, rabbitmq: RabbitNode, dns: DnsServer
) -> None:
    relay = Relay(
        tmp_path, str(rabbitmq.address), dns_nameserver=f"127.0.0.1:{dns.port}", smtp_default_ips="127.0.0.1",
        rabbitmq_inbox="doctor.inbox",
        rabbitmq_outbox="doctor.outbox", rabbitmq_results="doctor.results", rabbitmq_dead="doctor.dead",
    )  # fmt: skip
    asyncio.run(declare_mismatched_inbox(str(rabbitmq.address)))
    text = " ".join(finding["text"] for finding in run_doctor(relay, 1)["broker"])
    assert "doctor.inbox" in text
    assert "x-max-length" in text
    assert "missing queues" in text
    assert "missing queues" in " ".join(finding["text"] for finding in run_doctor(relay, 1)["broker"])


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


async def fill_custom_queues(address: str) -> None:
    broker = open_broker(BrokerOptions(addresses=parse_addresses(address)))
    await broker.start()
    try:
        await broker.declare([QueueSpec(name=name) for name in ("registered", "empty", "unregistered")])
        await broker.register_queues(["registered"])
        for name in ("registered", "unregistered"):
            await broker.publish(name, QueueMessage(body=b"{}", type="test"), timeout_s=60)
    finally:
        await broker.close()


@pytest.fixture
def managed() -> Iterator[tuple[RabbitNode, str]]:
    """A private RabbitMQ node and its management URL; policies would affect other tests on a shared node."""
    with managed_node() as node_and_url:
        yield node_and_url


@pytest.mark.rabbitmq
@pytest.mark.starts_first
def test_doctor_reports_rabbitmq_policies_that_can_delete_mail(
    tmp_path: Path, managed: tuple[RabbitNode, str], dns: DnsServer
) -> None:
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

    def broker_report() -> str:
        return " ".join(f"{each['text']} {each['cure']}" for each in doctor_findings(relay)["broker"])

    assert "policies were not checked" in broker_report()
    relay.options["rabbitmq-management"] = management
    node.ctl("set_policy", "old", r"^policies\.", '{"max-length": 100000000, "overflow": "reject-publish"}')
    assert "no policy deletes messages" in broker_report()
    node.ctl("set_policy", "old", r"^policies\.inbox$", '{"message-ttl": 60000}')
    node.ctl("set_operator_policy", "rules", r"^policies\.outbox\.delay", '{"expires": 3600000}')
    for expected in ("expires messages after 60 s: policies.inbox", "the operator policy rules deletes queues"):
        wait_until(
            partial(lambda expected: expected in broker_report(), expected), expected
        )  # queues apply policies asynchronously
    assert "rabbitmqctl clear_policy -p / old" in broker_report()
    node.ctl("set_policy", "old", r"^policies\.outbox\.urgent$", '{"delivery-limit": 2, "overflow": "drop-head"}')
    wait_until(lambda: "after 2 redeliveries: policies.outbox.urgent" in broker_report(), "the delivery limit")
    assert "at-least-once dead-lettering: policies.outbox.urgent" in broker_report()
    # Scans use the same API: they survive a very low limit, and leave the order alone under a high one.
    assert set(asyncio.run(peek_repeatedly(node, management, "policies.outbox.urgent"))[-4:]) == {b"a", b"b"}
    assert asyncio.run(peek_repeatedly(node, management, "policies.dead")) == [b"a"] * 12
    asyncio.run(fill_custom_queues(node.address))
    relay.options["storage-address"] = str(tmp_path / "store")
    wait_until(lambda: "unregistered" in broker_report(), "the queue that the sweep does not read")
    [finding] = [each["text"] for each in doctor_findings(relay)["broker"] if "unregistered" in each["text"]]
    assert finding.endswith(": unregistered")
    relay.options["rabbitmq-management"] = management.replace("//", "//guest:wrong@")
    assert "denied access" in broker_report()


@pytest.mark.parametrize(
    ("ip", "mark"), [("192.0.2.1", "right"), ("192.0.2.2", "wrong"), ("192.0.2.3", "wrong")], ids=["", "other", "none"]
)
async def test_ptr_check_flags_missing_or_unconfirmed_reverse_dns(dns: DnsServer, ip: str, mark: str) -> None:
    resolver = Resolver(ResolverOptions(nameservers=(("127.0.0.1", dns.port),)))
    finding = (await check_ptr(ip, "relay.test", resolver.lookup)).finding
    assert finding.severity == mark
    assert ("PTR" in finding.fix) is (mark == "wrong")


async def test_doctor_blames_broker_for_421_greeting_and_suggests_restart_for_closed_smtp_port(tmp_path: Path) -> None:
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
