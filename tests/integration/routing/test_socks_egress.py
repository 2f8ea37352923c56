"""Source IPs behind real microsocks proxies, each in a network namespace of its own."""

from __future__ import annotations

import contextlib
import json
import signal
import smtplib
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trustme

from tests.support.hosts import CLIENT_IP, MX_IP, SUBNET, Host
from tests.support.in_process_sink import scripted
from tests.support.inbound_relay import messages
from tests.support.instance import wait_until
from tests.support.namespaces import Network, can_create_namespaces, dropping_packets
from tests.support.waiting import MAX_WAIT_S

pytestmark = [
    pytest.mark.peers("microsocks", "ip"),
    pytest.mark.skipif(not can_create_namespaces(), reason="needs root and ip"),
]

RELAY_IP, PASSWORD = f"{SUBNET}.10", "s3cr3t-of-the-proxy"


class Proxy:
    """A microsocks that listens on one IP and sends from another, its public IP."""

    def __init__(self, network: Network, number: int) -> None:
        self.ip, self.public_ip = f"{SUBNET}.{number}", f"{SUBNET}.{100 + number}"
        self.ehlo_name = f"out{number}.example.org"
        self.namespace = network.add_host(self.ip, self.public_ip)
        self.start()
        network.callback(self.kill)

    def start(self) -> None:
        arguments = ["microsocks", "-i", self.ip, "-b", self.public_ip, "-u", "mtaq", "-P", PASSWORD]
        with self.namespace.entered():
            self.process = subprocess.Popen(arguments, stderr=subprocess.DEVNULL)
            wait_until(self._is_listening, "microsocks to listen")

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((self.ip, 1080)) == 0

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Site:
    """A relay without public IPs, two proxies that form the pool ``both``, and a receiving server."""

    def __init__(self, network: Network, directory: Path) -> None:
        certificate = directory / "server.pem"
        trustme.CA().issue_cert("sink.test").private_key_and_cert_chain_pem.write_to_path(certificate)
        self.sink = network.serve(scripted(directory, "", ips=[MX_IP], certificate=certificate))
        self.first, self.second = Proxy(network, 21), Proxy(network, 22)
        self.broker = f"embedded://{directory / 'queue'}"
        options = {
            "rabbitmq_address": self.broker, "rabbitmq_inbox": "outbox", "rabbitmq_results": "results",
            "rabbitmq_retry": "retry", "retry_interval": 1, "delivery_timeouts": "connect=3",
            "delivery_messages_per_connection": 5, "smtp_default_ips": RELAY_IP,
        }  # fmt: skip
        self.relay = Host(network, directory, "relay", [RELAY_IP], options)
        network.callback(self.relay.cleanup)
        (directory / "password").write_text(PASSWORD)
        for proxy in (self.first, self.second):
            login = ("--username", "mtaq", "--password-file", str(directory / "password"))
            self.run("source", "set", proxy.public_ip, proxy.ehlo_name, "--proxy", f"socks5://{proxy.ip}", *login)
        self.run("source", "set", f"{SUBNET}.200", "nologin.example.org", "--proxy", self.first.ip)
        self.run("pool", "add", "both", self.first.public_ip, self.second.public_ip)
        self.run("dns-override", "add", "example.com", f"{MX_IP}:{self.sink.port}")
        self.run("dns-override", "add", "backup.example.com", f"{CLIENT_IP}:25", f"{MX_IP}:{self.sink.port}")
        self.relay.start()
        self.relay.wait_ready()

    def run(self, *arguments: str) -> str:
        result = self.relay.command(*arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def send(self, header: str, *recipients: str) -> None:
        with smtplib.SMTP("127.0.0.1", self.relay.port, timeout=MAX_WAIT_S) as client:
            for recipient in recipients:
                client.sendmail("ada@example.org", [recipient], f"{header}\r\nSubject: {recipient}\r\n\r\nhi\r\n")

    def wait_for_arrivals(self, *recipients: str) -> list[dict[str, Any]]:
        def arrivals() -> list[dict[str, Any]]:
            return [line for line in self.sink.lines() if line.get("forward-paths", [""])[0] in recipients]

        wait_until(lambda: {line["forward-paths"][0] for line in arrivals()} == set(recipients), "the mail to arrive")
        return arrivals()

    def next_result(self, queue: str, recipient: str) -> dict[str, Any]:
        with contextlib.closing(messages(self.broker, queue)) as results:
            return next(result for result in results if result["recipient"] == recipient)["results"][-1]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Network(CLIENT_IP, MX_IP) as network:
        yield Site(network, tmp_path_factory.mktemp("socks"))


def test_mail_through_socks_proxy_arrives_from_its_public_ip_with_its_ehlo_name(site: Site) -> None:
    site.send(f"x-mq-ip: {site.first.public_ip}", "ann@example.com")
    [arrival] = site.wait_for_arrivals("ann@example.com")
    assert (arrival["remote-ip"], arrival["helo"]) == (site.first.public_ip, site.first.ehlo_name)
    assert arrival["tls"] is not None
    result = site.next_result("results", "ann@example.com")
    assert (result["from"], result["to"]) == (site.first.public_ip, MX_IP)


def test_killing_socks_proxy_under_load_loses_no_mail(site: Site) -> None:
    recipients = [f"load{number}@example.com" for number in range(120)]
    header = f"x-mq-ip: {site.first.public_ip}"
    site.send(header, *recipients[:60])
    site.first.kill()
    site.send(header, *recipients[60:])
    result = site.next_result("retry", recipients[-1])
    assert (result["state"], result["status"]) == ("bind", "4.3.5")
    site.first.start()
    assert {arrival["remote-ip"] for arrival in site.wait_for_arrivals(*recipients)} == {site.first.public_ip}
    assert site.relay.events("delivery.proxy_failed")


@pytest.mark.parametrize("failure", [signal.SIGKILL, signal.SIGSTOP], ids=["dead", "hung"])
def test_pool_moves_mail_from_dead_or_hung_proxy_to_working_one(site: Site, failure: signal.Signals) -> None:
    recipients = [f"{failure.name}{number}@example.com" for number in range(20)]
    site.first.kill()  # closes the idle connections
    site.first.start()
    site.first.process.send_signal(failure)
    try:
        site.send("x-mq-pool: both", *recipients)
        arrivals = site.wait_for_arrivals(*recipients)
    finally:
        site.first.kill()
        site.first.start()
    assert {(line["remote-ip"], line["helo"]) for line in arrivals} == {(site.second.public_ip, site.second.ehlo_name)}


def test_unreachable_mx_falls_back_to_next_mx_through_same_socks_proxy(site: Site) -> None:
    with dropping_packets(site.second.namespace, CLIENT_IP):
        site.send(f"x-mq-ip: {site.second.public_ip}", "ann@backup.example.com")
        [arrival] = site.wait_for_arrivals("ann@backup.example.com")
    assert arrival["remote-ip"] == site.second.public_ip


def test_rejected_socks_login_defers_mail_even_if_other_source_ip_cannot_be_bound(site: Site) -> None:
    site.send(f"x-mq-ip: {SUBNET}.200\r\nx-mq-ip: {SUBNET}.201", "login@example.com")
    result = site.next_result("retry", "login@example.com")
    assert (result["state"], result["status"]) == ("bind", "4.3.5")


def test_socks_proxy_password_is_absent_from_listing_and_log(site: Site) -> None:
    listing = site.run("source", "list", "--json")
    assert f"{site.first.ip}:1080" in [row["proxy"] for row in json.loads(listing)]
    assert PASSWORD not in listing + site.relay.log.read_text()
