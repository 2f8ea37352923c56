"""A cluster of three under load: nodes killed in turn and two at once, an instance killed, and nothing is lost.

Two instances share the queues. What a killed node or instance had handed out is handed out again, to the other
instance as well, whose journal does not know it: docs/guide/delivery.md allows a second mail then, and only then.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import datetime
from pathlib import Path

import pytest

from tests.support.instance import Relay, Sink, wait_until
from tests.support.load import Load, wait_for_arrivals
from tests.support.rabbitmq import RabbitNode
from tests.support.rabbitmq_cluster import RabbitCluster, running_cluster

LONG = bool(os.environ.get("LONG"))
ROUNDS = 5 if LONG else 1

#: An unthrottled load would take most of the CPU time from restarting nodes.
PAUSE_S = 0 if LONG else 0.05

#: Mail that has to be taken between two kills.
ENOUGH = 20

#: How long after its broker an instance may notice that their connection is lost.
NOTICED_S = 30

#: Longest wait for mail to be taken: a node that is started has its queues to read, on a machine that may be busy.
RECOVERY_S = 300

pytestmark = [
    pytest.mark.faults,
    pytest.mark.slow,
    pytest.mark.rabbitmq,
]


class Trial:
    """A cluster with two instances, a load on each, and when what was killed."""

    def __init__(self, cluster: RabbitCluster, relays: list[Relay], sink: Sink) -> None:
        self.cluster = cluster
        self.relays = relays
        self.sink = sink
        self.loads = [Load(relay.port, sessions=2, prefix=f"{relay.name}-", pause_s=PAUSE_S) for relay in relays]
        self.kills: list[float] = []

    async def mail_goes_on(self) -> None:
        """Wait until every instance has taken more."""
        counts = [len(load.ledger.accepted) + ENOUGH for load in self.loads]
        for load, count in zip(self.loads, counts, strict=True):
            await asyncio.wait_for(load.sent(count), RECOVERY_S)

    async def kill_nodes(self, *nodes: RabbitNode) -> None:
        """Kill *nodes* at once."""
        for node in nodes:
            node.kill_9()
        self.kills.append(time.time())

    def losses(self) -> list[float]:
        """Return when something was killed, or an instance too busy for its heartbeat had lost its connection."""
        lost = [event["at"] for relay in self.relays for event in relay.events("broker.lost")]
        return self.kills + [datetime.fromisoformat(at).timestamp() for at in lost]

    async def start_nodes(self, *nodes: RabbitNode) -> None:
        """Start *nodes* again, at once: without a majority they wait for each other."""
        await asyncio.gather(*(asyncio.to_thread(node.start) for node in nodes))

    async def kill_instance(self, relay: Relay) -> None:
        """Kill every process of *relay*, and start it again."""
        assert relay.process is not None
        os.killpg(relay.process.pid, signal.SIGKILL)
        relay.process.wait()
        self.kills.append(time.time())
        relay.start()


@asynccontextmanager
async def running(directory: Path) -> AsyncIterator[Trial]:
    """Run everything while the block lasts."""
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
        yield Trial(cluster, relays, sink)


async def test_nothing_promised_is_lost_and_mail_goes_on_without_one_node(tmp_path: Path) -> None:
    """With a node away mail is taken and delivered; with two it waits; what was answered 250 arrives in any case."""
    async with running(tmp_path) as trial:
        await trial.mail_goes_on()
        for number in range(ROUNDS):
            for node in trial.cluster.nodes[: 3 if LONG else 1]:
                await trial.kill_nodes(node)
                await trial.mail_goes_on()
                await trial.start_nodes(node)
            two = [node for node in trial.cluster.nodes if node is not trial.cluster.nodes[number % 3]]
            await trial.kill_nodes(*two)
            await trial.start_nodes(*two)
            await trial.mail_goes_on()
            await trial.kill_instance(trial.relays[number % 2])
            await trial.mail_goes_on()
        ledgers = [await load.stop() for load in trial.loads]
        promised = {recipient for ledger in ledgers for recipient in ledger.accepted}
        arrivals = await asyncio.to_thread(wait_for_arrivals, promised, trial.sink)
        twice = {recipient: times for recipient, times in arrivals.items() if len(times) > 1}
        print(f"\n{len(promised)} promised, 0 lost, {len(twice)} arrived more than once")
        losses = trial.losses()
        for recipient, times in twice.items():
            assert all(
                any(first - 0.5 <= loss <= second + NOTICED_S for loss in losses)
                for first, second in itertools.pairwise(times)
            ), f"{recipient} arrived at {times}, and no connection was lost between"
        assert not any(relay.events("bug") for relay in trial.relays)
