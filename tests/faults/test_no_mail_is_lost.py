"""The promise: what was answered 250 arrives, whatever is killed meanwhile.

A load with a ledger sends through a whole relay to a sink while the broker, the receiving processes or the delivering
processes are killed with -9. Afterwards every promised message must be at the sink. A duplicate is allowed only where
``spec``'s order of safety has a gap that cannot be closed: a delivering process was killed after it sent the final dot
and before it had noted the answer. Each duplicate must be one of those and named in the log, and all are printed.

One or two kills by default; with ``./scripts/test --long`` twenty of each kind, and fifty of the processes alone.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.amqp_publisher import AmqpPublisher
from tests.support.instance import ROOT, Program, Relay, Sink, free_port, wait_until
from tests.support.load import Ledger, Load, wait_for_arrivals
from tests.support.rabbitmq import RabbitNode, is_installed, running_node
from tests.support.waiting import MAX_WAIT_S

LONG = bool(os.environ.get("LONG"))
ROUNDS = 20 if LONG else 2
BROKER_ROUNDS = 20 if LONG else 1
PROCESS_ROUNDS = 50 if LONG else 2

#: Messages delivered before each kill, so that it hits a relay that is both receiving and delivering.
DELIVERIES_PER_ROUND = 500 if LONG else 50

#: Caps the load at 400 messages/s, so that a backlog does not build up while delivery restarts.
PAUSE_S = 0 if LONG else 0.02

#: Longest wait for mail to be taken again: who dies all the time is started ever later, up to 30 s.
RECOVERY_S = 300

#: So long without an arrival, and what has not come is lost: longer than a message ever waits for room at a slow site.
SLOW_SITE_PATIENCE_S = 400

#: How long a slow site thinks about a message.
SLOW_S = 1.5

#: For cases whose kills the other RabbitMQ tests here repeat.
LONG_RABBITMQ = [pytest.mark.rabbitmq, pytest.mark.long]

pytestmark = [pytest.mark.faults, pytest.mark.slow]


class Trial:
    """A relay and a sink on some queue, with everything that can be killed."""

    def __init__(
        self,
        directory: Path,
        address: str,
        node: RabbitNode | None,
        *,
        script: bool,
        faults: Sequence[str],
        options: Mapping[str, object],
    ) -> None:
        self.node = node
        self.sink = Sink(directory, *faults, keep=False)
        inbox = "inbox" if script else "outbox"
        self.relay = Relay(
            directory, address, rabbitmq_inbox=inbox, smtp_sink_address="127.0.0.1", smtp_sink_port=self.sink.port,
            retry_interval="1,2,3" if LONG else "1", retry_jitter=0, rabbitmq_heartbeat=5, **options,
            smtp_threads=2,
        )  # fmt: skip
        self.kills: list[float] = []

    def use_routes(self) -> None:
        """Reach the sink only through the second host of a route's fallback. Call this before starting the relay."""
        del self.relay.options["smtp-sink-address"]
        self.relay.write_configuration()
        down = f"127.0.0.1:{free_port()}"
        for route in (
            ("backup", down, f"127.0.0.1:{self.sink.port}"),
            ("primary", down, "--fallback", "backup", "--domain", "example.com"),
        ):
            command = Program(
                self.relay.directory, "route", "route", "add", *route, "--config", str(self.relay.configuration)
            )
            command.start()
            assert command.wait() == 0, command.log.read_text()

    def wait_for_deliveries(self, count: int) -> None:
        """Wait until the sink has received *count* more messages."""
        goal = len(self.sink.notes()) + count
        wait_until(lambda: len(self.sink.notes()) >= goal, "more deliveries", RECOVERY_S)

    def kill_workers(self, role: str) -> None:
        """Kill every process of *role* at once."""
        pids = wait_until(lambda: self.relay.worker_pids(role), f"a {role} process to live")
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        if role == "deliver":
            self.kills.append(time.time())

    def kill_broker(self) -> None:
        """Kill the node, and start it again."""
        assert self.node is not None
        self.node.kill_9()
        self.node.start(timeout_s=RECOVERY_S)


@contextmanager
def running(
    directory: Path,
    kind: str,
    *,
    script: bool = False,
    routes: bool = False,
    faults: Sequence[str] = (),
    **options: object,
) -> Iterator[Trial]:
    """Run everything while the block lasts; *faults* are the sink's, *options* the relay's."""
    with ExitStack() as stack:
        node = None
        address = f"embedded://{directory / 'queue'}"
        if kind == "rabbitmq":
            if not is_installed():
                pytest.skip("install rabbitmq-server (Debian package) to run this")
            node = stack.enter_context(running_node())  # its own: it is killed
            address = node.address
        path = Trial(directory, address, node, script=script, faults=faults, options=options)
        if routes:
            path.use_routes()
        for program in (path.sink, path.relay):
            stack.callback(program.cleanup)
            program.start()
        path.relay.wait_ready()
        if script:
            command = [sys.executable, "scripts/inbox_to_outbox.py", "--address", address]
            with (directory / "script.log").open("wb") as log:
                process = subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)
        yield path


def check(path: Trial, ledger: Ledger, others: Collection[str] = (), *, noted_after_s: float = 0.5) -> None:
    """Wait until everything promised has arrived, *others* too; then say what arrived twice, and why it may.

    The sink notes a message when it answers, at most *noted_after_s* after it had the whole.
    """
    promised = {*ledger.accepted, *others}
    arrivals = wait_for_arrivals(promised, path.sink, patience_s=SLOW_SITE_PATIENCE_S if others or LONG else MAX_WAIT_S)
    twice = {recipient: times for recipient, times in arrivals.items() if len(times) > 1}
    print(
        f"\n{len(promised)} promised, 0 lost, {len(twice)} arrived more than once; "
        f"refused {ledger.refused}, {ledger.broken} connections broken, not promised but arrived: "
        f"{len(arrivals.keys() - promised)}"
    )
    for recipient, times in twice.items():
        explained = all(
            any(first - noted_after_s <= kill <= second for kill in path.kills)
            for first, second in zip(sorted(times), sorted(times)[1:], strict=False)
        )
        print(f"  {recipient} at {times}; delivery was killed between: {explained}")
        assert explained, f"{recipient} arrived {len(times)} times and delivery was not killed between: {times}"
    named = {line["forward_path"] for line in path.relay.events("delivery.uncertain")}
    assert twice.keys() <= named, f"not named in the log: {twice.keys() - named}"


async def load_while(path: Trial, disturb: list[str], *, recipients: int = 1) -> Ledger:
    """Send while everything in *disturb* is killed, a round each."""
    load = Load(path.relay.port, pause_s=PAUSE_S * recipients, recipients=recipients)
    await asyncio.wait_for(load.sent(50), RECOVERY_S)
    for what in disturb:
        await asyncio.to_thread(path.wait_for_deliveries, DELIVERIES_PER_ROUND)
        before = len(load.ledger.accepted)
        if what == "broker":
            await asyncio.to_thread(path.kill_broker)
        else:
            path.kill_workers(what)
        await asyncio.wait_for(load.sent(before + 20), RECOVERY_S)
    return await load.stop()


@pytest.mark.rabbitmq
@pytest.mark.both_brokers
async def test_broker_killed_under_load_loses_nothing_and_doubles_nothing(tmp_path: Path) -> None:
    """RabbitMQ killed with -9 under load: every promised message arrives, and once."""
    with running(tmp_path, "rabbitmq") as path:
        check(path, await load_while(path, ["broker"] * BROKER_ROUNDS))


@pytest.mark.parametrize("kind", ["embedded", pytest.param("rabbitmq", marks=LONG_RABBITMQ)])
async def test_processes_killed_under_load_lose_nothing(tmp_path: Path, kind: str) -> None:
    """Reception and delivery killed with -9 under load, in turn: every promised message arrives."""
    with running(tmp_path, kind) as path:
        check(path, await load_while(path, ["receive", "deliver"] * PROCESS_ROUNDS))


@pytest.mark.parametrize("kind", ["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
async def test_everything_killed_with_a_script_between_loses_nothing(tmp_path: Path, kind: str) -> None:
    """The same with a consumer script between inbox and outbox, and the broker killed as well where there is one."""
    rounds = ["receive", "deliver", *(["broker"] if kind == "rabbitmq" else [])]
    with running(tmp_path, kind, script=True) as path:
        check(path, await load_while(path, rounds * max(1, ROUNDS // 3)))


@pytest.mark.parametrize("kind", ["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
async def test_deferred_mail_survives_kills(tmp_path: Path, kind: str) -> None:
    """Every other message is refused for now: retry copies are neither lost nor doubled by whatever is killed."""
    rounds = ["deliver", *(["broker"] if kind == "rabbitmq" else [])]
    with running(tmp_path, kind, faults=["--reply", "rcpt=451 later", "--percent", "50"]) as path:
        check(path, await load_while(path, rounds * (BROKER_ROUNDS if path.node else ROUNDS)))
        assert path.relay.events("delivery.deferred")
        assert not path.relay.events("bug")
        assert not path.relay.events("outbox.dead")


@pytest.mark.parametrize("kind", ["embedded", pytest.param("rabbitmq", marks=LONG_RABBITMQ)])
async def test_content_in_the_message_store_survives_kills(tmp_path: Path, kind: str) -> None:
    """Every content is in the store, and every other one is read again for a later attempt."""
    options = {"storage_address": f"dir://{tmp_path / 'store'}", "storage_threshold": 1}
    faults = ["--reply", "rcpt=451 later", "--percent", "50"]
    with running(tmp_path, kind, script=True, faults=faults, **options) as path:
        check(path, await load_while(path, ["receive", "deliver"] * max(1, ROUNDS // 2)))
        assert len(list((tmp_path / "store").glob("??/*"))) >= 50
        assert not [line for line in path.relay.events("delivery.failed") if line["state"] == "storage"]
        assert not path.relay.events("bug")


@pytest.mark.parametrize("kind", ["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
async def test_combined_transactions_on_routes_survive_kills(tmp_path: Path, kind: str) -> None:
    """Each message has five recipients, of which the server takes three at a time and defers some."""
    faults = ["--reply", "rcpt=451 later", "--percent", "20", "--rule", "recipients: 3"]
    with running(tmp_path, kind, routes=True, faults=faults) as path:
        check(path, await load_while(path, ["deliver"] * max(1, ROUNDS // 2), recipients=5))
        assert max(len(note["forward-paths"]) for note in path.sink.notes()) == 3
        assert path.relay.events("delivery.deferred")
        assert not path.relay.events("bug")


@pytest.mark.rabbitmq
async def test_mail_of_other_programs_is_neither_lost_nor_doubled(tmp_path: Path) -> None:
    """Messages without AMQP message_id, half of them for slow sites or for later, and everything is killed in turn."""
    slow = ["--rule", f"message to=*@slow*: wait {SLOW_S}, ok"]
    with running(tmp_path, "rabbitmq", faults=slow, rabbitmq_qos=100) as path:
        assert path.node is not None
        async with AmqpPublisher(path.node.address) as program:
            await asyncio.wait_for(program.sent(300), RECOVERY_S)
            ledger = await load_while(path, ["broker", "deliver", "receive"] * (ROUNDS if LONG else 1))
        check(path, ledger, program.confirmed, noted_after_s=SLOW_S + 5)
        assert not path.relay.events("bug")
