"""A private RabbitMQ cluster: nodes that find each other by their configuration, as docs/guide/rabbitmq.md says."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support import rabbitmq_server as servers
from tests.support.rabbitmq import TEMPORARY, RabbitNode


def best_server() -> servers.Server | None:
    """The newest server that is there: a cluster takes too long to try it on each."""
    return servers.newer() or servers.own()


class RabbitCluster:
    """Nodes on one port mapper. Each can be killed and started like a single one."""

    def __init__(self, nodes: Sequence[RabbitNode]) -> None:
        self.nodes = list(nodes)

    @property
    def address(self) -> str:
        """The ``rabbitmq-address`` that names every node."""
        return ",".join(node.address for node in self.nodes)

    def stop(self) -> None:
        """End every node; the first one's port mapper goes last."""
        for node in reversed(self.nodes):
            node.kill_9()
        self.nodes[0].stop()

    def grow(self, *names: str) -> None:
        """Start further nodes, which join the others. Queues that exist stay where they are."""
        first = self.nodes[0]
        settings = _discovery([first.name])
        joining = [
            RabbitNode(first.directory.parent / name, server=first.server, name=name, settings=settings, beside=first)
            for name in names
        ]
        self.nodes += joining
        _start(joining)


def _discovery(names: Sequence[str]) -> str:
    lines = [f"cluster_formation.classic_config.nodes.{number} = {name}" for number, name in enumerate(names, 1)]
    return "\n".join(["cluster_formation.peer_discovery_backend = classic_config", *lines, ""])


def _start(nodes: Sequence[RabbitNode]) -> None:
    with ThreadPoolExecutor(len(nodes)) as pool:  # at once: they wait for each other
        list(pool.map(RabbitNode.start, nodes))


@contextlib.contextmanager
def running_cluster(size: int = 3, settings: str = "") -> Iterator[RabbitCluster]:
    """Give a cluster of *size* nodes, and stop them afterwards; *settings* are further lines of rabbitmq.conf."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=TEMPORARY, ignore_cleanup_errors=True)))
        names = [f"rabbit{number}@localhost" for number in range(1, size + 1)]
        if size > 1:
            settings += _discovery(names)
        server = best_server()
        assert server is not None, "no RabbitMQ is installed"
        settings += "queue_leader_locator = balanced\n"
        if server.is_at_least(4, 3):
            settings += "consumer_disconnected_timeout = 10000\n"
        first = RabbitNode(directory / "1", server=server, name=names[0], settings=settings)
        others = [
            RabbitNode(directory / str(number), server=server, name=name, settings=settings, beside=first)
            for number, name in enumerate(names[1:], 2)
        ]
        cluster = RabbitCluster([first, *others])
        stack.callback(cluster.stop)
        first.start_port_mapper()
        _start(cluster.nodes)
        if size > 1:
            first.ctl("await_online_nodes", str(size), timeout_s=240)
        yield cluster
