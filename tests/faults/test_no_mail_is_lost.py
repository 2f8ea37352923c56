"""Every message that was accepted with 250 is delivered, whichever process is killed.

Clients send through a complete relay to a sink while the broker, the SMTP workers or the delivery workers get SIGKILL.
A duplicate is allowed only if a delivery worker was killed between sending the final dot and recording the reply, and
it must be logged as ``delivery.uncertain``.

Each test kills once or twice by default, and 20 to 50 times with ``./scripts/test --long``.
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

#: The longest wait for mail to be accepted again. A worker that keeps dying is restarted with a backoff of up to 30 s.
RECOVERY_S = 300

#: Missing mail counts as lost after this long without an arrival. It exceeds the longest wait for a slow site.
SLOW_SITE_PATIENCE_S = 400

#: How long a slow site takes to reply to the final dot.
SLOW_S = 1.5

#: For cases whose kills the other RabbitMQ tests here repeat.
LONG_RABBITMQ = [pytest.mark.rabbitmq, pytest.mark.long]

pytestmark = pytest.mark.faults


class Scenario:
    """A relay, a sink and, with RabbitMQ, a private node, with methods to kill them."""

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
        goal = self.sink.count_messages() + count
        wait_until(lambda: self.sink.count_messages() >= goal, "more deliveries", RECOVERY_S)

    def kill_workers(self, role: str) -> None:
        """Kill every process of *role* at once."""
        pids = wait_until(lambda: self.relay.worker_pids(role), f"a {role} process to start")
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
def running_scenario(
    directory: Path,
    kind: str,
    *,
    script: bool = False,
    routes: bool = False,
    faults: Sequence[str] = (),
    **options: object,
) -> Iterator[Scenario]:
    """Run a scenario. *faults* are arguments for the sink, and *options* are settings for the relay."""
    with ExitStack() as stack:
        node = None
        address = f"embedded://{directory / 'queue'}"
        if kind == "rabbitmq":
            if not is_installed():
                pytest.skip("install rabbitmq-server (Debian package) to run this")
            node = stack.enter_context(running_node())  # a private node, because it is killed
            address = node.address
        scenario = Scenario(directory, address, node, script=script, faults=faults, options=options)
        if routes:
            scenario.use_routes()
        for program in (scenario.sink, scenario.relay):
            stack.callback(program.cleanup)
            program.start()
        scenario.relay.wait_ready()
        if script:
            command = [sys.executable, "scripts/inbox_to_outbox.py", "--address", address]
            with (directory / "script.log").open("wb") as log:
                process = subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)
        yield scenario


def assert_no_mail_lost(
    scenario: Scenario, ledger: Ledger, others: Collection[str] = (), *, sink_delay_s: float = 0.5
) -> None:
    """Wait for all accepted mail and for *others*, and check that a kill explains every duplicate.

    The sink records a message when it replies, at most *sink_delay_s* after the final dot.
    """
    accepted = {*ledger.accepted, *others}
    arrivals = wait_for_arrivals(
        accepted, scenario.sink, patience_s=SLOW_SITE_PATIENCE_S if others or LONG else MAX_WAIT_S
    )
    duplicates = {recipient: times for recipient, times in arrivals.items() if len(times) > 1}
    print(
        f"\n{len(accepted)} accepted, 0 lost, {len(duplicates)} arrived more than once; "
        f"refused {ledger.refused}, {ledger.broken} connections broken, not accepted but arrived: "
        f"{len(arrivals.keys() - accepted)}"
    )
    for recipient, times in duplicates.items():
        explained = all(
            any(first - sink_delay_s <= kill <= second for kill in scenario.kills)
            for first, second in zip(sorted(times), sorted(times)[1:], strict=False)
        )
        print(f"  {recipient} at {times}; delivery was killed between: {explained}")
        assert explained, f"{recipient} arrived {len(times)} times and delivery was not killed between: {times}"
    uncertain = {line["forward_path"] for line in scenario.relay.events("delivery.uncertain")}
    assert duplicates.keys() <= uncertain, f"not logged as uncertain: {duplicates.keys() - uncertain}"


async def send_while_killing(scenario: Scenario, victims: list[str], *, recipients: int = 1) -> Ledger:
    """Send mail continuously, and kill each of *victims* in turn."""
    load = Load(scenario.relay.port, pause_s=PAUSE_S * recipients, recipients=recipients)
    await asyncio.wait_for(load.sent(50), RECOVERY_S)
    for victim in victims:
        await asyncio.to_thread(scenario.wait_for_deliveries, DELIVERIES_PER_ROUND)
        before = len(load.ledger.accepted)
        if victim == "broker":
            await asyncio.to_thread(scenario.kill_broker)
        else:
            scenario.kill_workers(victim)
        await asyncio.wait_for(load.sent(before + 20), RECOVERY_S)
    return await load.stop()


@pytest.mark.rabbitmq
@pytest.mark.both_brokers
async def test_killing_broker_under_load_neither_loses_nor_duplicates_mail(tmp_path: Path) -> None:
    with running_scenario(tmp_path, "rabbitmq") as scenario:
        assert_no_mail_lost(scenario, await send_while_killing(scenario, ["broker"] * BROKER_ROUNDS))


@pytest.mark.parametrize("kind", ["embedded", pytest.param("rabbitmq", marks=LONG_RABBITMQ)])
async def test_killing_workers_under_load_loses_no_mail(tmp_path: Path, kind: str) -> None:
    with running_scenario(tmp_path, kind) as scenario:
        assert_no_mail_lost(scenario, await send_while_killing(scenario, ["receive", "deliver"] * PROCESS_ROUNDS))


@pytest.mark.parametrize("kind", ["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
async def test_killing_workers_and_broker_loses_no_mail_routed_through_consumer_script(
    tmp_path: Path, kind: str
) -> None:
    rounds = ["receive", "deliver", *(["broker"] if kind == "rabbitmq" else [])]
    with running_scenario(tmp_path, kind, script=True) as scenario:
        assert_no_mail_lost(scenario, await send_while_killing(scenario, rounds * max(1, ROUNDS // 3)))


@pytest.mark.parametrize("kind", ["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
async def test_deferred_mail_survives_worker_and_broker_kills(tmp_path: Path, kind: str) -> None:
    """The sink defers half of the attempts, so the kills hit messages that are being rescheduled."""
    rounds = ["deliver", *(["broker"] if kind == "rabbitmq" else [])]
    with running_scenario(tmp_path, kind, faults=["--reply", "rcpt=451 later", "--percent", "50"]) as scenario:
        assert_no_mail_lost(
            scenario, await send_while_killing(scenario, rounds * (BROKER_ROUNDS if scenario.node else ROUNDS))
        )
        assert scenario.relay.events("delivery.deferred")
        assert not scenario.relay.events("bug")
        assert not scenario.relay.events("outbox.dead")


@pytest.mark.parametrize("kind", ["embedded", pytest.param("rabbitmq", marks=LONG_RABBITMQ)])
@pytest.mark.parametrize(("threshold", "recipients"), [("storage_threshold", 1), ("storage_total_threshold", 3)])
async def test_content_in_message_store_survives_process_kills(
    tmp_path: Path, kind: str, threshold: str, recipients: int
):
    """All content is in the store, and half of the attempts are deferred, so that retries read it again."""
    options = {"storage_address": f"dir://{tmp_path / 'store'}", threshold: 1}
    faults = ["--reply", "rcpt=451 later", "--percent", "50"]
    with running_scenario(tmp_path, kind, script=True, faults=faults, **options) as scenario:
        victims = ["receive", "deliver"] * max(1, ROUNDS // 2)
        assert_no_mail_lost(scenario, await send_while_killing(scenario, victims, recipients=recipients))
        assert len(list((tmp_path / "store").glob("??/*"))) >= 50
        assert not [line for line in scenario.relay.events("delivery.failed") if line["state"] == "storage"]
        assert not scenario.relay.events("bug")


@pytest.mark.parametrize("kind", ["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
async def test_multi_recipient_transactions_on_fallback_route_survive_process_kills(tmp_path: Path, kind: str) -> None:
    """Each message has five recipients. The server accepts three per transaction and defers some."""
    faults = ["--reply", "rcpt=451 later", "--percent", "20", "--rule", "recipients: 3"]
    with running_scenario(tmp_path, kind, routes=True, faults=faults) as scenario:
        assert_no_mail_lost(
            scenario, await send_while_killing(scenario, ["deliver"] * max(1, ROUNDS // 2), recipients=5)
        )
        assert max(len(note["forward-paths"]) for note in scenario.sink.notes()) == 3
        assert scenario.relay.events("delivery.deferred")
        assert not scenario.relay.events("bug")


@pytest.mark.rabbitmq
async def test_mail_published_without_amqp_message_id_survives_process_kills(tmp_path: Path) -> None:
    """Half of it is delayed or addressed to slow sites, while the broker and the workers are killed in turn."""
    slow = ["--rule", f"message to=*@slow*: wait {SLOW_S}, ok"]
    with running_scenario(tmp_path, "rabbitmq", faults=slow, rabbitmq_qos=100) as scenario:
        assert scenario.node is not None
        async with AmqpPublisher(scenario.node.address) as program:
            await asyncio.wait_for(program.sent(300), RECOVERY_S)
            ledger = await send_while_killing(scenario, ["broker", "deliver", "receive"] * (ROUNDS if LONG else 1))
        assert_no_mail_lost(scenario, ledger, program.confirmed, sink_delay_s=SLOW_S + 5)
        assert not scenario.relay.events("bug")
