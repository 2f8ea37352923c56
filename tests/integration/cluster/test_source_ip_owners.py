"""Mail is sent by the host that owns its source IP, even while hosts, IPs and the database come and go."""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from mtaq.model.times import format_time, utc_now
from tests.support.hosts import DATABASE_IP, SUBNET, Cluster, Host, message, running_hosts
from tests.support.instance import wait_until
from tests.support.postgresql import PostgresServer
from tests.support.rabbitmq import RabbitNode

UNOWNED_IP = f"{SUBNET}.99"


@pytest.fixture
def cluster(tmp_path: Path, rabbitmq: RabbitNode, postgresql: PostgresServer) -> Iterator[Cluster]:
    """Two hosts that have not been started."""
    with running_hosts(tmp_path, rabbitmq.address, postgresql.create_database(), names="", log_level="debug") as hosts:
        hosts.add_host("a")
        hosts.add_host("b")
        yield hosts


def mapped(recipient: str, ip: str) -> dict[str, Any]:
    return message(recipient, ips=[ip], connection={"local-ip": ip})


def send(cluster: Cluster, *messages: dict[str, Any]) -> list[str]:
    """Publish *messages*, and return the IPs that they arrive from."""
    cluster.publish(*messages)
    return source_ips(cluster, *(each["recipient"] for each in messages))


def source_ips(cluster: Cluster, *recipients: str) -> list[str]:
    return [mail.client_ip for copies in cluster.wait_for_mail(recipients).values() for mail in copies]


def recipients_of(cluster: Cluster, event: str) -> list[str]:
    return [line["forward_path"] for line in cluster.events(event)]


def owner_problems(host: Host) -> list[dict[str, Any]]:
    problems = json.loads(host.command("status", "--json").stdout)["problems"]
    return [problem for problem in problems if problem["rule"].startswith("source-ip")]


def test_mail_is_rerouted_to_host_that_owns_its_source_ip(cluster: Cluster) -> None:
    a, b = cluster.hosts
    for host in (a, b):  # like Docker's bridge
        host.namespace.configure(f"address add {SUBNET}.200/32 dev lo")
    b.options["smtp-threads"] = 2
    assert a.command("pool", "add", "new", a.ips[0], b.ips[0]).returncode == 0
    assert a.command("warm-up", "add", "--pool", "new", "--steps", "3").returncode == 0
    cluster.start()

    urgent = (message(f"u{n}@example.com", ips=[b.ips[1]], priority=9, idempotency_key=f"k{n}") for n in range(20))
    assert send(cluster, *urgent) == [b.ips[1]] * 20
    assert {line["queue"].rpartition(".")[2] for line in cluster.events("delivery.rerouted")} == {"urgent"}

    cluster.publish(*(message(f"w{n}@example.com", pool="new") for n in range(7)))
    wait_until(lambda: len(cluster.mx.mail) == 26 and cluster.events("delivery.parked"), "both warm-ups are used up")
    assert sorted(mail.client_ip for mail in cluster.mx.mail[20:]) == [a.ips[0]] * 3 + [b.ips[0]] * 3
    assert [line["reason"] for line in cluster.events("delivery.parked")] == ["warm-up"]

    cluster.publish(message("unknown@example.com", ips=[UNOWNED_IP]))
    assert send(cluster, mapped("receive-only@example.com", UNOWNED_IP))[0] in a.ips + b.ips
    wait_until(lambda: recipients_of(cluster, "delivery.failed") == ["unknown@example.com"], "the message fails")

    with a.partitioned_from(DATABASE_IP):
        assert send(cluster, *(mapped(f"m{n}@example.com", b.ips[1]) for n in range(10))) == [b.ips[1]] * 10
    assert {line["attempt"] for line in cluster.events("delivery.delivered")} == {1}


def test_mail_for_source_ip_of_offline_host_waits_until_ip_is_moved_or_removed(cluster: Cluster) -> None:
    a, b = cluster.hosts
    moving_ip, retired_ip = b.ips
    assert a.command("pool", "add", "both", a.ips[0], f"{moving_ip}=1000").returncode == 0
    cluster.start()
    assert a.command("source", "forget", retired_ip).returncode == 1
    for host in (a, b):
        host.stop()
    a.discard_disk()
    soon = format_time(utc_now() + timedelta(seconds=5))
    cluster.publish(
        message("ips@example.com", ips=[moving_ip]),
        mapped("mapped@example.com", moving_ip),
        mapped("retired@example.com", retired_ip),
        message("expiring@example.com", ips=[moving_ip], maxdelivertime=soon),
    )
    a.start()
    a.wait_ready()

    assert send(cluster, message("pool@example.com", pool="both")) == [a.ips[0]]
    [expired] = wait_until(lambda: cluster.events("delivery.failed"), "the message expires")
    assert (expired["forward_path"], expired["enhanced_code"]) == ("expiring@example.com", "5.4.7")
    assert list(cluster.mail()) == ["pool@example.com"]
    wait_until(lambda: [each["severity"] for each in owner_problems(a)] == ["error"], "the status shows the problem")
    findings = json.loads(a.command("doctor", "--json").stdout)
    assert any(retired_ip in finding["text"] and "source forget" in finding["cure"] for finding in findings)

    assert a.command("source", "forget", retired_ip).returncode == 0
    b.namespace.configure("address flush dev eth0")
    cluster.network.hub.configure("neighbour flush dev hub")  # in place of a gratuitous ARP
    a.namespace.configure(f"address add {moving_ip}/24 dev eth0")
    assert source_ips(cluster, "ips@example.com", "mapped@example.com") == [moving_ip] * 2
    assert source_ips(cluster, "retired@example.com") == [a.ips[0]]
    assert recipients_of(cluster, "delivery.fallback") == ["retired@example.com"]
    assert not cluster.events("delivery.deferred")
    assert not owner_problems(a)


def test_pool_mail_queued_for_killed_host_is_sent_by_surviving_host(cluster: Cluster) -> None:
    a, b = cluster.hosts
    assert a.command("pool", "add", "both", a.ips[0], f"{b.ips[0]}=1000000").returncode == 0
    cluster.start()
    cluster.mx.loop.call_soon_threadsafe(cluster.mx.gate.clear)
    recipients = [f"p{n}@example.com" for n in range(20)]
    cluster.publish(*(message(recipient, pool="both") for recipient in recipients))

    def publish_until_rerouted() -> bool:
        """The owner may consume the whole batch itself, if the other host has not subscribed yet."""
        if a.events("delivery.rerouted"):
            return bool(cluster.mx.open)
        recipients.append(f"p{len(recipients)}@example.com")
        cluster.publish(message(recipients[-1], pool="both"))
        return False

    wait_until(publish_until_rerouted, "the owner has mail in its queue")
    b.kill()
    cluster.mx.loop.call_soon_threadsafe(cluster.mx.gate.set)
    assert a.ips[0] in source_ips(cluster, *recipients)
    assert [each["severity"] for each in owner_problems(a)] == ["warning"]


@pytest.mark.long
def test_missing_queue_for_mail_rerouted_to_a_host_is_reported_when_declaring_is_off(cluster: Cluster) -> None:
    a, b = cluster.hosts
    assert a.command("source", "set", b.ips[0], "b.example.org").returncode == 0
    b.options["rabbitmq-declare"] = "false"
    for host in (a, b):
        host.start()
        host.wait_ready()
    [warning] = wait_until(lambda: b.events("delivery.no_host_queue"), "the warning")
    [problem] = owner_problems(a)
    assert warning["queue"] in problem["text"]

    cluster.publish(*(mapped(f"m{n}@example.com", b.ips[0]) for n in range(10)))
    wait_until(lambda: len(cluster.mx.mail) + len(a.events("delivery.parked")) >= 10, "all mail is sent or parked")
    assert {mail.client_ip for mail in cluster.mx.mail} <= {b.ips[0]}
