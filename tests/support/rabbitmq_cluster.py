"""A private RabbitMQ cluster with config-file peer discovery, as described in docs/guide/rabbitmq.md."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support import rabbitmq_server as servers
from tests.support.rabbitmq import TEMPORARY, RabbitNode


def best_server() -> servers.Server | None:
    """Return the newest available server. Cluster tests are too slow to run on every version."""
    return servers.newer() or servers.own()


class RabbitCluster:
    """Nodes that share one port mapper. Each can be killed and restarted individually."""

    def __init__(self, nodes: Sequence[RabbitNode]) -> None:
        self.nodes = list(nodes)

    @property
    def address(self) -> str:
        """The ``rabbitmq-address`` that lists every node."""
        return ",".join(node.address for node in self.nodes)

    def stop(self) -> None:
        """Kill every node, and then the first node's port mapper."""
        for node in reversed(self.nodes):
            node.kill_9()
        self.nodes[0].stop()

    def grow(self, *names: str) -> None:
        """Add nodes to the cluster. Existing queues get no replicas on them."""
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
    with ThreadPoolExecutor(len(nodes)) as pool:  # in parallel, because they wait for each other
        list(pool.map(RabbitNode.start, nodes))


@contextlib.contextmanager
def running_cluster(size: int = 3, settings: str = "", server: servers.Server | None = None) -> Iterator[RabbitCluster]:
    """Yield a cluster of *size* nodes, and stop it afterwards. *settings* are extra lines for rabbitmq.conf."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=TEMPORARY, ignore_cleanup_errors=True)))
        names = [f"rabbit{number}@localhost" for number in range(1, size + 1)]
        if size > 1:
            settings += _discovery(names)
        server = server or best_server()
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
