"""The mtaq configurations under test: ``mtaq receive`` or ``mtaq run`` on a private broker.

mtaq replies 250 once the quorum queue has confirmed the message, and logs to a file at the default level.
"""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiormq

from tests.benchmarks.peers import SmtpSink, end
from tests.benchmarks.processes import Group, Groups
from tests.support.instance import ROOT, Relay
from tests.support.postgresql import PostgresServer
from tests.support.rabbitmq import RabbitNode

_QUEUE = "mail"

#: Runs ``-m mtaq ARGUMENTS``, and makes the supervisor start its workers with another interpreter.
_WITH_WORKER_PYTHON = (
    "import runpy, sys; sys.executable = {!r}; del sys.argv[1:3]; runpy.run_module('mtaq', run_name='__main__')"
)


@dataclass(frozen=True, slots=True)
class Build:
    """The mtaq that a benchmark runs.

    Attributes:
        baseline: The directory with another version's ``mtaq`` package, or ``None`` for this checkout.
        python: The interpreter of the workers and the script.
    """

    baseline: Path | None = None
    python: str = sys.executable


THIS_BUILD = Build()


class Mtaq:
    """An mtaq instance on a RabbitMQ node, or on the embedded queue if *node* is ``None``."""

    name = "mtaq"

    def __init__(
        self, directory: Path, node: RabbitNode | None, *, command: str, build: Build = THIS_BUILD, **options: object
    ) -> None:
        self._node = node
        self._address = f"embedded://{directory / 'queue'}" if node is None else node.address
        self._relay = Relay(
            directory, self._address, command=command, name="mtaq", **{"rabbitmq_inbox": _QUEUE, **options}
        )
        if "smtp_threads" not in options:
            del self._relay.options["smtp-threads"]  # use the default number of workers
        if build.baseline is not None:
            self.name = "baseline"
            self._relay.cwd = build.baseline
            self._relay.environment["PYTHONPATH"] = str(build.baseline)
        if build.python != sys.executable:
            self._relay.python = [sys.executable, "-c", _WITH_WORKER_PYTHON.format(build.python)]
        self.port = self._relay.port

    def start(self) -> None:
        """Start mtaq and wait until it is ready."""
        self._relay.start()
        self._relay.wait_ready()

    def stop(self) -> None:
        """Stop mtaq."""
        self._relay.cleanup()

    def run(self, *arguments: str) -> None:
        """Run an ``mtaq`` subcommand with this instance's configuration."""
        self._relay.write_configuration()
        command = [*self._relay.python, "-m", "mtaq", *arguments, "--config", str(self._relay.configuration)]
        self._output(command)

    def _output(self, command: list[str]) -> str:
        environment = os.environ | self._relay.environment
        return subprocess.check_output(command, cwd=self._relay.cwd, env=environment, text=True)

    def groups(self) -> Groups:
        """Return the workers by role, the supervisor and RabbitMQ."""
        process = self._relay.process
        assert process is not None
        workers = {f"mtaq {role}": tuple(self._relay.worker_pids(role)) for role in ("receive", "deliver")}
        groups = {name: Group(pids) for name, pids in workers.items() if pids}
        groups["mtaq supervisor"] = Group((process.pid,))
        if self._node is not None:
            groups["rabbitmq"] = Group((int((self._node.directory / "pid").read_text()),), tree=True)
        return groups

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return the logged events called *name*."""
        return self._relay.events(name)


def messages_purged(node: RabbitNode, queue: str) -> int:
    """Purge *queue*, and return the number of messages removed."""

    async def purge() -> int:
        connection = await aiormq.connect(node.address)
        try:
            return (await (await connection.channel()).queue_purge(queue)).message_count or 0
        finally:
            await connection.close()

    return asyncio.run(purge())


class MtaqIntake(Mtaq):
    """Inbound SMTP only, with no consumer on the inbox."""

    def __init__(self, directory: Path, node: RabbitNode, **options: object) -> None:
        super().__init__(directory, node, command="receive", **options)

    def begin(self) -> None:
        """Do nothing: ``collect`` has emptied the inbox."""

    def wait_done(self, messages: int) -> float:
        """Return immediately: an accepted message is already queued."""
        return 0.0

    def collect(self) -> int:
        """Purge the inbox, and return the number of messages removed."""
        assert self._node is not None
        return messages_purged(self._node, _QUEUE)


class MtaqRelay(Mtaq):
    """A relay that delivers all mail to a sink, with one queue as both inbox and outbox."""

    def __init__(self, directory: Path, node: RabbitNode | None, *, sink: SmtpSink, **options: object) -> None:
        options = {"rabbitmq_outbox": _QUEUE, "smtp_sink_address": "127.0.0.1", "smtp_sink_port": sink.port} | options
        super().__init__(directory, node, command="run", **options)
        self._sink = sink

    def groups(self) -> Groups:
        """Return the processes of the relay and the sink."""
        return {**super().groups(), **self._sink.groups()}

    def begin(self) -> None:
        """Start counting messages at the sink."""
        self._sink.begin()

    def wait_done(self, messages: int) -> float:
        """Wait for the last message at the sink."""
        return self._sink.wait_done(messages)

    def collect(self) -> int:
        """Return the number of messages that reached the sink."""
        return self._sink.collect()


_HEADER_HANDLER = """
def handle(message):
    if message.recipient.endswith("@example.com"):
        message["headers"] = {"prepend": {"X-Checked": "yes"}}
"""
#: The same for a baseline that lacks ``mtaq script``.
_HEADER_LOOP = """
from mtaq.client.sync import address_from_environment, connect

with connect(address_from_environment()) as queues:
    queues.stop_on_signals()
    for message in queues.consume("inbox"):
        with message:
            if message.recipient.endswith("@example.com"):
                message["headers"] = {"prepend": {"X-Checked": "yes"}}
            message.forward("outbox")
"""
#: A line of docker/mtaq.conf. ``mtaq init`` uncomments ``storage-checksum`` for a new relay.
_SUPPLIED_SETTING = re.compile(r"^(?:#(?=storage-checksum:))?([\w-]+): (.*)", re.M)
_PRINT_KEYS = "from mtaq.config.table import OPTIONS; print(*OPTIONS)"


def _read_handler(name: str) -> str:
    """Return a script: ``header`` adds a header for one domain, and ``readme`` edits every subject and body."""
    if name == "header":
        return _HEADER_HANDLER
    return re.findall(r"^```python\n(def handle.*?)^```", (ROOT / "README.md").read_text("utf-8"), re.M | re.S)[0]


class MtaqScript(MtaqRelay):
    """A relay with a consumer script and the settings of ``docker/mtaq.conf``, except for its addresses and console.

    Nothing consumes the results. A baseline gets those of this checkout's settings that it knows.
    """

    def __init__(
        self,
        directory: Path,
        node: RabbitNode | None,
        *,
        sink: SmtpSink,
        script: str = "header",
        build: Build = THIS_BUILD,
        **options: object,
    ) -> None:
        options |= {"rabbitmq_inbox": "inbox", "rabbitmq_outbox": "outbox"}
        super().__init__(directory, node, sink=sink, build=build, storage_address=f"dir://{directory}/store", **options)
        known_keys = self._output([sys.executable, "-c", _PRINT_KEYS]).split()
        for key, value in _SUPPLIED_SETTING.findall((ROOT / "docker" / "mtaq.conf").read_text("utf-8")):
            if key in known_keys and not key.startswith("www-"):
                self._relay.options.setdefault(key, value)
        path = directory / "consumer.py"
        if (self._relay.cwd / "mtaq" / "client" / "script").is_dir():
            path.write_text(_read_handler(script))
            self._command = [build.python, "-m", "mtaq", "script", path, "--config", self._relay.configuration]
        else:
            path.write_text(_HEADER_LOOP)
            self._command = [build.python, path]
        self._script: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the relay, then the script."""
        super().start()
        environment = {name: value for name, value in os.environ.items() if not name.startswith("MTAQ_")}
        environment |= {**self._relay.environment, "MTAQ_RABBITMQ_ADDRESS": self._address}
        with (self._relay.directory / "consumer.log").open("wb") as log:
            self._script = subprocess.Popen(
                self._command, cwd=self._relay.cwd, env=environment, stdout=log, stderr=log, start_new_session=True
            )

    def stop(self) -> None:
        """Stop the script, then the relay."""
        if self._script is not None:
            end(self._script)
        super().stop()

    def groups(self) -> Groups:
        """The relay's processes and the script."""
        assert self._script is not None
        return {**super().groups(), "script": Group((self._script.pid,))}

    def collect(self) -> int:
        """Discard the results, and return how many messages reached the sink."""
        if self._node is not None:
            messages_purged(self._node, "results")
        return super().collect()


class MtaqShared(MtaqScript):
    """A relay that shares its state through PostgreSQL."""

    name = "mtaq-postgresql"

    def __init__(self, directory: Path, node: RabbitNode, *, sink: SmtpSink, database: PostgresServer) -> None:
        super().__init__(directory, node, sink=sink, database_address=database.create_database())
        self._database = database

    def groups(self) -> Groups:
        """The relay's processes and all of PostgreSQL's."""
        pid = int((self._database.directory / "data" / "postmaster.pid").read_text().split()[0])
        return {**super().groups(), "postgresql": Group((pid,), tree=True)}
