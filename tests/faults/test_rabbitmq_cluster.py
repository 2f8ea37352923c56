"""No mail is lost when nodes of a three-node RabbitMQ cluster, or a relay instance, are killed under load.

Two instances share the queues but have separate journals. After a kill, the broker may redeliver a message to the other
instance, which sends it again. docs/guide/delivery.md allows duplicates only in that case.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import datetime
from pathlib import Path

import pytest

from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.model.errors import BrokerError
from tests.support import rabbitmq_server
from tests.support.instance import Relay, Sink, wait_until
from tests.support.load import Load, wait_for_arrivals
from tests.support.queues import MAX_WAIT_S, queue_message, unique_queue
from tests.support.rabbitmq import RabbitNode
from tests.support.rabbitmq_cluster import RabbitCluster, running_cluster

LONG = bool(os.environ.get("LONG"))
ROUNDS = 5 if LONG else 1

#: An unthrottled load would take most of the CPU time from restarting nodes.
PAUSE_S = 0 if LONG else 0.05

MESSAGES_BETWEEN_KILLS = 20

#: How long an instance may take to detect a lost broker connection.
DETECTION_DELAY_S = 30

#: The longest wait for mail to be accepted again. A restarted node must first read its queues, on a possibly busy
#: machine.
RECOVERY_S = 300

pytestmark = [
    pytest.mark.faults,
    pytest.mark.rabbitmq,
]


class Scenario:
    """A RabbitMQ cluster, two relay instances under load, and the times of all kills."""

    def __init__(self, cluster: RabbitCluster, relays: list[Relay], sink: Sink) -> None:
        self.cluster = cluster
        self.relays = relays
        self.sink = sink
        self.loads = [Load(relay.port, sessions=2, prefix=f"{relay.name}-", pause_s=PAUSE_S) for relay in relays]
        self.kills: list[float] = []

    async def wait_for_progress(self) -> None:
        """Wait until every instance has accepted more mail."""
        counts = [len(load.ledger.accepted) + MESSAGES_BETWEEN_KILLS for load in self.loads]
        for load, count in zip(self.loads, counts, strict=True):
            await asyncio.wait_for(load.sent(count), RECOVERY_S)

    async def kill_nodes(self, *nodes: RabbitNode) -> None:
        for node in nodes:
            node.kill_9()
        self.kills.append(time.time())

    def disconnect_times(self) -> list[float]:
        """Return the times of kills, and of connections that a busy instance lost by missing heartbeats."""
        lost = [event["at"] for relay in self.relays for event in relay.events("broker.lost")]
        return self.kills + [datetime.fromisoformat(at).timestamp() for at in lost]

    async def start_nodes(self, *nodes: RabbitNode) -> None:
        """Restart *nodes* concurrently, because they wait for each other until they have a quorum."""
        await asyncio.gather(*(asyncio.to_thread(node.start) for node in nodes))

    async def kill_instance(self, relay: Relay) -> None:
        """Kill every process of *relay*, and start it again."""
        assert relay.process is not None
        os.killpg(relay.process.pid, signal.SIGKILL)
        relay.process.wait()
        self.kills.append(time.time())
        relay.start()


@asynccontextmanager
async def running_scenario(directory: Path) -> AsyncIterator[Scenario]:
    async with AsyncExitStack() as stack:
        cluster = stack.enter_context(running_cluster(3))
        sink = Sink(directory, keep=False)
        relays = [
            Relay(
                directory, cluster.address, name=name, server_id=name, smtp_threads=1, data_directory=directory / name,
                run_directory=directory / f"{name}-run", rabbitmq_inbox="outbox", rabbitmq_heartbeat=5,
                smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port, retry_interval="1,2,3", retry_jitter=0,
            )
            for name in ("a", "b")
        ]  # fmt: skip
        for program in (sink, *relays):
            stack.callback(program.cleanup)
            program.start()
        for relay in relays:
            await asyncio.to_thread(wait_until, relay.health, f"{relay.name} to be ready", RECOVERY_S)
        yield Scenario(cluster, relays, sink)


async def test_no_accepted_mail_is_lost_when_cluster_nodes_are_killed(tmp_path: Path) -> None:
    """Mail keeps flowing while one node is down, and resumes after two were down."""
    async with running_scenario(tmp_path) as scenario:
        await scenario.wait_for_progress()
        for number in range(ROUNDS):
            for node in scenario.cluster.nodes[: 3 if LONG else 1]:
                await scenario.kill_nodes(node)
                await scenario.wait_for_progress()
                await scenario.start_nodes(node)
            two = [node for node in scenario.cluster.nodes if node is not scenario.cluster.nodes[number % 3]]
            await scenario.kill_nodes(*two)
            await scenario.start_nodes(*two)
            await scenario.wait_for_progress()
            await scenario.kill_instance(scenario.relays[number % 2])
            await scenario.wait_for_progress()
        ledgers = [await load.stop() for load in scenario.loads]
        accepted = {recipient for ledger in ledgers for recipient in ledger.accepted}
        arrivals = await asyncio.to_thread(wait_for_arrivals, accepted, scenario.sink)
        duplicates = {recipient: times for recipient, times in arrivals.items() if len(times) > 1}
        print(f"\n{len(accepted)} accepted, 0 lost, {len(duplicates)} arrived more than once")
        disconnect_times = scenario.disconnect_times()
        for recipient, times in duplicates.items():
            assert all(
                any(first - 0.5 <= loss <= second + DETECTION_DELAY_S for loss in disconnect_times)
                for first, second in itertools.pairwise(times)
            ), f"{recipient} arrived at {times}, and no connection was lost between"
        assert not any(relay.events("bug") for relay in scenario.relays)


@pytest.mark.long
async def test_publishing_recovers_if_queue_is_first_used_just_after_its_leader_died() -> None:
    """On RabbitMQ 3.10, which Debian 12 provides, the channel keeps trying the dead leader."""
    with running_cluster(3, server=rabbitmq_server.own()) as cluster:
        broker = open_broker(BrokerOptions(addresses=parse_addresses(cluster.nodes[0].address)))
        await broker.start()
        try:
            queues = [await unique_queue(broker) for _ in range(6)]  # every node leads two
            await asyncio.sleep(2)  # lets the followers join
            cluster.nodes[1].kill_9()

            async def publish(queue: str) -> None:
                while True:
                    with suppress(BrokerError):
                        return await broker.publish(queue, queue_message(), timeout_s=5)
                    await asyncio.sleep(0.2)

            await asyncio.wait_for(asyncio.gather(*map(publish, queues)), MAX_WAIT_S)
            assert all(depth.ready for depth in (await broker.depths(queues)).values())
        finally:
            await broker.close()
