"""Several mtaq hosts on one broker and one database, each with its own network namespace, IPs and directories.

    with running_hosts(tmp_path, rabbitmq.address, postgresql.create_database()) as cluster:
        cluster.publish(message("ann@example.com", ips=[cluster.hosts[1].ips[0]]))
        [mail] = cluster.wait_for_mail(["ann@example.com"])["ann@example.com"]
        assert mail.client_ip == cluster.hosts[1].ips[0]

Every ``example.com`` subdomain is a site of its own, and all of them are served by ``cluster.mx``.
The test is skipped without the privileges to create namespaces.
"""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import os
import shutil
import signal
import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any
from urllib.parse import urlsplit

import pytest

from mtaq.client import connect
from tests.support.cli import run_cli
from tests.support.dns_server import DnsServer
from tests.support.fake_mx import FakeMx, Mail
from tests.support.instance import Relay, wait_until
from tests.support.namespaces import Network, can_create_namespaces, dropping_packets
from tests.support.ports import free_port
from tests.support.queues import unique_name
from tests.support.waiting import MAX_WAIT_S

SUBNET = "198.51.100"
#: The addresses of the hub. SMTP clients that run in it connect from the first one.
CLIENT_IP, MX_IP, BROKER_IP, DATABASE_IP = (f"{SUBNET}.{number}" for number in range(1, 5))


def message(recipient: str, **properties: object) -> dict[str, Any]:
    """Return an outbox message; underscores in the names of *properties* become dashes."""
    mime = f"From: ada@example.org\r\nSubject: for {recipient}\r\n\r\nhello\r\n"
    required = {"envelope": "ada@example.org", "recipient": recipient, "mime": mime}
    return required | {name.replace("_", "-"): value for name, value in properties.items()}


def busiest_minute(mail: Mapping[str, list[Mail]]) -> int:
    """Return the largest number of messages that arrived in any 60 seconds."""
    times = sorted(each.accepted_at for copies in mail.values() for each in copies)
    return max(bisect.bisect_left(times, first + 60) - number for number, first in enumerate(times))


class Host(Relay):
    """An instance in its own namespace. Its SMTP, metrics and console ports are also forwarded from 127.0.0.1."""

    def __init__(
        self, network: Network, directory: Path, name: str, ips: list[str], options: Mapping[str, Any]
    ) -> None:
        self.ips = ips
        self._network = network
        self.namespace = network.add_host(*ips)
        self.www_port = free_port()
        self._disk = directory / name
        defaults: dict[str, Any] = {
            "server_id": name, "smtp_ip": ";".join(["127.0.0.1", *ips]), "smtp_range": f"127.0.0.0/8;{SUBNET}.0/24",
            "data_directory": self._disk / "data", "run_directory": self._disk / "run",
        }  # fmt: skip
        super().__init__(directory, "", name=name, **(defaults | dict(options)))
        for port in (self.port, self.metrics_port, self.www_port):
            network.forward(network.outside, ("127.0.0.1", port), self.namespace, ("127.0.0.1", port))

    def start(self) -> None:
        """Start the instance, without waiting until it is ready."""
        with self.namespace.entered():
            super().start()

    def kill(self) -> None:
        """Kill all of the instance's processes at once."""
        assert self.process is not None
        self.process.send_signal(signal.SIGSTOP)  # so that it restarts no worker
        for pid in [int(name) for name in os.listdir("/proc") if name.isdigit()]:
            with contextlib.suppress(ProcessLookupError):
                if pid != self.process.pid and os.getsid(pid) == self.process.pid:
                    os.kill(pid, signal.SIGKILL)
        self.process.kill()
        self.process.wait()

    @contextlib.contextmanager
    def killed_before_acknowledging(self) -> Iterator[None]:
        """Cut the host off from the broker during the block and then kill it, so that its messages are redelivered."""
        with self.partitioned_from(BROKER_IP):
            yield
            self.kill()
            # The kernel would otherwise send the queued acknowledgements when the partition ends.
            self._network.drop_connections(self.ips, BROKER_IP)

    def discard_disk(self) -> None:
        """Delete the data and run directories of a stopped instance. Its log is kept."""
        shutil.rmtree(self._disk.rename(self._disk.with_name(unique_name("discarded"))), ignore_errors=True)

    def partitioned_from(self, ip: str) -> contextlib.AbstractContextManager[None]:
        """Silently drop this host's packets to ``DATABASE_IP``, ``BROKER_IP`` or ``MX_IP`` during the block."""
        return dropping_packets(self.namespace, ip)

    def command(self, *arguments: str) -> CompletedProcess[str]:
        """Run an mtaq command on this host."""
        self.write_configuration()
        with self.namespace.entered(), ThreadPoolExecutor(1) as thread:  # the test may have an event loop of its own
            return thread.submit(run_cli, *arguments, "--config", str(self.configuration)).result()


class Cluster:
    """The hosts, and the DNS and MX servers that they deliver to.

    Attributes:
        outbox: The name of the outbox, which is also the inbox.
        mx: Runs in the network's thread, so don't call its asyncio objects directly.
    """

    def __init__(
        self, network: Network, directory: Path, broker_address: str, database_address: str, **options: object
    ) -> None:
        self.network = network
        self.hosts: list[Host] = []
        self.outbox = unique_name("outbox")
        self.mx = network.serve(FakeMx(ip=MX_IP))
        self._dns = network.serve(DnsServer({}, host=MX_IP))
        self._directory = directory
        self._broker_address = broker_address
        self._options = {
            "rabbitmq_address": ",".join(self._expose(node, BROKER_IP) for node in broker_address.split(",")),
            "database_address": self._expose(database_address, DATABASE_IP),
            "rabbitmq_inbox": self.outbox,
            "rabbitmq_outbox": self.outbox,
            "rabbitmq_dead": unique_name("dead"),
            "rabbitmq_dsn": "",
            "cluster_exchange": unique_name("cluster"),
            "dns_nameserver": f"{MX_IP}:{self._dns.port}",
            "delivery_port": self.mx.port,
            "delivery_allow_private": "true",
        } | options
        self.add_domain("example.com")

    def _expose(self, address: str, ip: str) -> str:
        """Forward *ip* to the loopback server at *address*, and return the address that the hosts use for it."""
        port = urlsplit(address).port
        assert port is not None
        self.network.forward(self.network.hub, (ip, port), self.network.outside, ("127.0.0.1", port))
        return address.replace("@127.0.0.1:", f"@{ip}:")

    def add_host(self, name: str, **options: object) -> Host:
        """Add a host with two IPs, without starting it. For a console, set its option ``www-port`` to ``www_port``."""
        ips = [f"{SUBNET}.{10 * len(self.hosts) + number}" for number in (11, 12)]
        host = Host(self.network, self._directory, name, ips, self._options | options)
        self.network.callback(host.cleanup)
        self.hosts.append(host)
        return host

    def add_domain(self, domain: str) -> None:
        """Publish an MX record that makes *domain* a site of its own. ``publish`` does this for its recipients."""
        records = {domain: {"MX": [[10, f"mx.{domain}"]]}, f"mx.{domain}": {"A": [MX_IP]}}
        self._dns.zones = {**self._dns.zones, **records}  # the server's thread may be iterating over the old ones

    def start(self) -> None:
        """Start all hosts, and wait until they are ready."""
        for host in self.hosts:
            host.start()
        for host in self.hosts:
            host.wait_ready()

    def publish(self, *messages: Mapping[str, Any]) -> None:
        """Publish *messages* to the outbox."""

        async def publish_all() -> None:
            async with connect(self._broker_address) as queues:
                await asyncio.gather(*(queues.publish(self.outbox, each) for each in messages))

        for each in messages:
            self.add_domain(each["recipient"].rpartition("@")[2])
        with ThreadPoolExecutor(1) as thread:  # the test may have an event loop of its own
            thread.submit(asyncio.run, publish_all()).result()

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return the events called *name* from the logs of all hosts."""
        return [event for host in self.hosts if host.log.exists() for event in host.events(name)]

    def mail(self) -> dict[str, list[Mail]]:
        """Return the mail that the MX server has accepted, by recipient."""
        found: dict[str, list[Mail]] = {}
        for mail in list(self.mx.mail):
            for command in mail.commands[1:]:
                found.setdefault(command.partition("<")[2].partition(">")[0], []).append(mail)
        return found

    def wait_for_mail(self, recipients: Collection[str], patience_s: float = MAX_WAIT_S) -> dict[str, list[Mail]]:
        """Return the mail of *recipients* once all have some; fail after *patience_s* without progress."""
        progress_at, remaining = time.monotonic(), len(recipients)
        while missing := set(recipients) - (mail := self.mail()).keys():
            if len(missing) < remaining:
                progress_at, remaining = time.monotonic(), len(missing)
            assert time.monotonic() - progress_at < patience_s, f"{len(missing)} missing: {sorted(missing)[:10]}"
            time.sleep(0.1)
        return {recipient: mail[recipient] for recipient in recipients}

    def wait_until_sent_or_parked(self, recipients: Collection[str]) -> int:
        """Return how many of *recipients* a limit let through. The hosts must log at debug level."""

        def logged(name: str) -> set[str]:
            return {event["forward_path"] for event in self.events(name)}

        wait_until(
            lambda: logged("delivery.delivered") | logged("delivery.parked") >= set(recipients),
            "each message to be sent or parked",
        )
        return len(self.mail().keys() & set(recipients))

    def wait_for_duplicates(self, recipients: Collection[str], patience_s: float = MAX_WAIT_S) -> Counter[str]:
        """Wait until no message to *recipients* awaits a resend, and return the number of extra copies of each.

        Fails if a message is lost, or if an extra copy was not logged as ``delivery.uncertain``.
        """

        def unfinished() -> set[str]:
            resumed = [event for event in self.events("delivery.duplicate") if event["outcome"] == "delivered"]
            return set(recipients) - {event["forward_path"] for event in self.events("delivery.delivered") + resumed}

        self.wait_for_mail(recipients, patience_s)
        wait_until(lambda: not unfinished(), "every delivery to be recorded", patience_s)
        mail = self.mail()
        duplicates = Counter(recipient for recipient in recipients for _ in mail[recipient][1:])
        unreported = duplicates - Counter(event["forward_path"] for event in self.events("delivery.uncertain"))
        assert not unreported, f"duplicates without delivery.uncertain: {unreported}"
        return duplicates

    @contextlib.contextmanager
    def withholding_replies(self) -> Iterator[None]:
        """Make the MX server wait until the end of the block before it accepts any message content."""
        self.network.call(self.mx.gate.clear)
        try:
            yield
        finally:
            self.network.call(self.mx.gate.set)


@contextlib.contextmanager
def running_hosts(
    directory: Path, broker_address: str, database_address: str, *, names: Collection[str] = "abc", **options: object
) -> Iterator[Cluster]:
    """Yield a started cluster whose hosts all have *options*. With no *names*, add and start the hosts yourself."""
    if not can_create_namespaces():
        pytest.skip("needs root, network namespaces and iproute2")
    with Network(CLIENT_IP, MX_IP, BROKER_IP, DATABASE_IP) as network:
        cluster = Cluster(network, directory, broker_address, database_address, **options)
        for name in names:
            cluster.add_host(name)
        cluster.start()
        yield cluster
