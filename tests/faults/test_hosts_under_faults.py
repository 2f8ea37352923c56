"""Three hosts under load lose nothing, and log every duplicate, while hosts and servers fail or are upgraded."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest

from tests.support.hosts import DATABASE_IP, Cluster, Host, busiest_minute, message, running_hosts
from tests.support.instance import RELEASES, ROOT, wait_until
from tests.support.load import Load
from tests.support.postgresql import PostgresServer, running_server
from tests.support.rabbitmq import RabbitNode
from tests.support.rabbitmq_cluster import running_cluster

LONG = bool(os.environ.get("LONG"))
KILLS = 20 if LONG else 1
#: How long a fault lasts at least. The long version outlasts a process's lease.
FAULT_S = 15 if LONG else 0
#: The longest wait for progress: servers and hosts restart, on a machine that may be busy.
RECOVERY_S = 240
BURST = 6
THROTTLE_PER_MINUTE = 300
#: The first release had no cluster.
OLD_RELEASES = RELEASES[1:]

pytestmark = [pytest.mark.faults, pytest.mark.rabbitmq, pytest.mark.peers("ip")]


class Traffic:
    """SMTP clients that keep sending to every host."""

    def __init__(self, cluster: Cluster) -> None:
        pause_s = 0.05 if LONG else 0.2
        self._loads = {
            host: Load(host.port, sessions=2, prefix=f"{host.name}-", pause_s=pause_s) for host in cluster.hosts
        }

    async def accepted_by(self, *hosts: Host) -> None:
        """Wait until each of *hosts* has accepted more mail."""
        loads = [self._loads[host] for host in hosts]
        async with asyncio.timeout(RECOVERY_S):
            await asyncio.gather(*(load.sent(len(load.ledger.accepted) + 6) for load in loads))

    async def relayed_by(self, *hosts: Host) -> None:
        """Wait until each of *hosts* has accepted and delivered more mail."""
        targets = {host: len(host.events("delivery.delivered")) + 3 for host in hosts}
        await self.accepted_by(*hosts)
        async with asyncio.timeout(RECOVERY_S):
            while any(len(host.events("delivery.delivered")) < target for host, target in targets.items()):
                await asyncio.sleep(0.25)

    async def stop(self) -> list[str]:
        """Stop sending, and return the recipients of all accepted mail."""
        ledgers = await asyncio.gather(*(load.stop() for load in self._loads.values()))
        return [recipient for ledger in ledgers for recipient in ledger.accepted]


@contextlib.asynccontextmanager
async def sending(cluster: Cluster) -> AsyncIterator[Traffic]:
    traffic = Traffic(cluster)
    try:
        await traffic.relayed_by(*cluster.hosts)
        yield traffic
    finally:
        await traffic.stop()


async def replace_host(cluster: Cluster, traffic: Traffic, host: Host) -> None:
    """Kill *host* while it waits for the reply to a final dot, and restart it with an empty disk."""
    with cluster.withholding_replies():
        await traffic.accepted_by(*cluster.hosts)
        host.kill()
    host.discard_disk()
    host.start()


async def test_host_and_server_failures_lose_no_mail_and_every_duplicate_is_logged(tmp_path: Path) -> None:
    """The long version has three RabbitMQ nodes, and also kills a host that is cut off from the database."""
    with (
        running_cluster(3 if LONG else 1) as broker,
        running_server() as database,
        running_hosts(tmp_path, broker.address, database.create_database(), names=(), retry_interval=1) as cluster,
    ):
        a, b, c = hosts = [cluster.add_host(name) for name in "abc"]
        for throttle in (
            f"--domain daily.example.com --messages 1/d --burst {BURST}",
            f"--domain steady.example.com --messages {THROTTLE_PER_MINUTE}",
        ):
            a.command("throttle", "add", *throttle.split()).check_returncode()
        cluster.start()
        async with sending(cluster) as traffic:
            # First, because a node that restarts can hold up the delay queues for minutes, and they are still empty.
            broker.nodes[0].kill_9()
            if LONG:
                await traffic.relayed_by(*hosts)
            await asyncio.to_thread(broker.nodes[0].start)
            await traffic.relayed_by(*hosts)

            for number in range(KILLS):
                await replace_host(cluster, traffic, hosts[number % 3])
                await traffic.relayed_by(*hosts)

            daily = [f"user{number}@daily.example.com" for number in range(10 * BURST)]
            steady = [f"user{number}@steady.example.com" for number in range(400 if LONG else 3)]
            cluster.publish(*map(message, steady))
            with b.partitioned_from(DATABASE_IP):
                cluster.publish(*map(message, daily[::2]))
                await asyncio.sleep(FAULT_S)
                await traffic.relayed_by(*hosts)
            await traffic.relayed_by(*hosts)

            await asyncio.to_thread(database.stop)
            cluster.publish(*map(message, daily[1::2]))
            await asyncio.sleep(FAULT_S)
            await traffic.relayed_by(*hosts)
            await asyncio.to_thread(database.start)
            await traffic.relayed_by(*hosts)

            throttled = await asyncio.to_thread(cluster.wait_for_mail, steady, RECOVERY_S)
            assert busiest_minute(throttled) <= THROTTLE_PER_MINUTE
            assert len(cluster.mail().keys() & set(daily)) <= BURST

            if LONG:
                with c.partitioned_from(DATABASE_IP):
                    await asyncio.sleep(FAULT_S)
                    await replace_host(cluster, traffic, c)
                await traffic.relayed_by(*hosts)
            accepted = await traffic.stop() + steady

        duplicates = cluster.wait_for_duplicates(accepted, RECOVERY_S)
        uncertain = len(cluster.events("delivery.uncertain"))
        print(f"\n{len(accepted)} accepted, 0 lost, {duplicates.total()} duplicates, {uncertain} logged as uncertain")
        assert cluster.events("bug") == []


@pytest.fixture(scope="module", params=OLD_RELEASES)
def old_release(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment that makes a host run the old release."""
    directory = tmp_path_factory.mktemp("release")
    archive = subprocess.run(["git", "archive", request.param, "mtaq"], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip("needs the git history")
    subprocess.run(["tar", "-xC", directory], input=archive.stdout, check=True)
    (directory / "mtaq" / "version.py").write_text('__version__ = "old"')
    return {"PYTHONPATH": str(directory), "PYTHONSAFEPATH": "1"}


def start_old_hosts(cluster: Cluster, names: str, environment: dict[str, str]) -> Sequence[Host]:
    for name in names:
        cluster.add_host(name).environment = environment
    cluster.start()
    return cluster.hosts


def start_upgraded(host: Host) -> None:
    host.environment = {}
    host.start()
    host.wait_ready()


@pytest.mark.long
@pytest.mark.peers("git")
async def test_rolling_upgrade_neither_loses_nor_duplicates_mail(
    tmp_path: Path, rabbitmq: RabbitNode, postgresql: PostgresServer, old_release: dict[str, str]
) -> None:
    """An idempotency key that any old host has seen is honoured by all upgraded hosts."""
    keyed = [f"user{number}@keys.example.com" for number in range(30)]
    with running_hosts(tmp_path, rabbitmq.address, postgresql.create_database(), names=()) as cluster:
        hosts = start_old_hosts(cluster, "abc", old_release)
        cluster.publish(*(message(recipient, idempotency_key="order") for recipient in keyed))
        cluster.wait_for_mail(keyed)
        assert {event["version"] for event in cluster.events("service.started")} == {"old"}
        async with sending(cluster) as traffic:
            for host in hosts:
                assert await asyncio.to_thread(host.stop) == 0
                await asyncio.to_thread(start_upgraded, host)
                await traffic.relayed_by(*hosts)
            accepted = await traffic.stop()

        cluster.publish(*(message(recipient, idempotency_key="order", message_id=recipient[:6]) for recipient in keyed))

        def results() -> list[str]:
            events = cluster.events("delivery.delivered") + cluster.events("delivery.failed")
            return [event["event"] for event in events if event["forward_path"] in keyed]

        wait_until(lambda: len(results()) == 2 * len(keyed), "the results of the repeated messages")
        assert not cluster.wait_for_duplicates(accepted + keyed)
        print(f"\n{len(accepted)} accepted during the upgrade, 0 lost, 0 duplicates")
        assert cluster.events("bug") == []


@pytest.mark.long
@pytest.mark.peers("git")
def test_upgraded_host_does_not_resend_mail_journaled_by_old_release(
    tmp_path: Path, rabbitmq: RabbitNode, postgresql: PostgresServer, old_release: dict[str, str]
) -> None:
    """The old release has sent and journaled mail, but dies before its acknowledgements reach the broker."""
    recipients = [f"user{number}@site{number}.example.com" for number in range(10)]
    with running_hosts(tmp_path, rabbitmq.address, postgresql.create_database(), names=()) as cluster:
        [host] = start_old_hosts(cluster, "a", old_release)
        with contextlib.ExitStack() as partition:
            with cluster.withholding_replies():
                cluster.publish(*map(message, recipients))
                wait_until(lambda: cluster.mx.open == len(recipients), "all messages to be in progress")
                partition.enter_context(host.killed_before_acknowledging())
            wait_until(lambda: len(host.events("delivery.delivered")) == len(recipients), "the deliveries")
        start_upgraded(host)
        wait_until(lambda: len(host.events("delivery.duplicate")) == len(recipients), "the redeliveries")
        assert not cluster.wait_for_duplicates(recipients)
