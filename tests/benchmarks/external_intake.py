"""The base class of the intake servers, other than mtaq, that publish mail to a RabbitMQ quorum queue."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.benchmarks.peers import end, wait_listening
from tests.benchmarks.processes import Group, Groups
from tests.benchmarks.relay import messages_purged
from tests.support.instance import ROOT
from tests.support.ports import free_port
from tests.support.rabbitmq import RabbitNode


class ExternalIntake:
    """A server process that logs to a file and publishes to the queue called ``name``."""

    name: str

    def __init__(self, directory: Path, node: RabbitNode) -> None:
        self.port = free_port()
        self._node = node
        self._directory = directory / self.name
        self._output = self._directory / "output"
        self._process: subprocess.Popen[bytes] | None = None
        self._directory.mkdir()

    def _run(self, command: Sequence[str], variables: Mapping[str, str]) -> None:
        with self._output.open("wb") as output:
            self._process = subprocess.Popen(
                command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=output,
                env={**os.environ, **variables}, start_new_session=True,
            )  # fmt: skip
        wait_listening(self.port, self._process, self._output.read_text)

    def stop(self) -> None:
        """Stop the server."""
        if self._process is not None:
            end(self._process)

    def groups(self) -> Groups:
        """Return the processes of the server and of RabbitMQ."""
        assert self._process is not None
        return {self.name: Group((self._process.pid,), tree=True), "rabbitmq": self._node_group()}

    def _node_group(self) -> Group:
        return Group((int((self._node.directory / "pid").read_text()),), tree=True)

    def begin(self) -> None:
        """Do nothing: ``collect`` has emptied the queue."""

    def wait_done(self, messages: int) -> float:
        """Return immediately: an accepted message is already queued."""
        return 0.0

    def collect(self) -> int:
        """Purge the queue, and return the number of messages removed."""
        return messages_purged(self._node, self.name)
