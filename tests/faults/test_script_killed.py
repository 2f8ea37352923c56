"""A forwarding script, and the broker, killed under load: nothing is lost, and nobody gets a message twice.

The script stamps each message with the time, so a repeated forward differs from the first. With ``LONG=1`` there are 20
kills of each kind. The embedded queue has no broker process: it is killed together with the script.
"""

from __future__ import annotations

import asyncio
import functools
import subprocess
import sys
from pathlib import Path

import pytest

from mtaq.model.queue_message import QueueDelivery
from tests.benchmarks.processes import Group, cpu_s, memory_bytes
from tests.faults.test_no_mail_is_lost import LONG, PAUSE_S, RECOVERY_S, ROUNDS, assert_no_mail_lost, running_scenario
from tests.support.instance import ROOT
from tests.support.load import Load
from tests.support.script_queues import ScriptQueues, mail, script_queues, start_example_consumer
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.faults

SCRIPT = """
import sys, time
from mtaq.client.sync import connect

with connect(sys.argv[1]) as queues:
    for message in queues.consume(sys.argv[2]):
        with message:
            message["seen-at"] = time.time()
            message.forward(sys.argv[3])
"""


def start_script(address: str, inbox: str = "inbox", outbox: str = "outbox") -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", SCRIPT, address, inbox, outbox], cwd=ROOT)


@pytest.mark.parametrize(
    ("kind", "language"),
    [
        ("embedded", "python"),
        pytest.param("rabbitmq", "python", marks=pytest.mark.rabbitmq),
        pytest.param("rabbitmq", "node", marks=[pytest.mark.rabbitmq, pytest.mark.peers("node", "npm")]),
        pytest.param("rabbitmq", "php", marks=[pytest.mark.rabbitmq, pytest.mark.peers("php")]),
    ],
)
async def test_killing_consumer_script_or_broker_neither_loses_nor_duplicates_mail(
    tmp_path: Path, kind: str, language: str
) -> None:
    start = start_script if language == "python" else functools.partial(start_example_consumer, language)
    with running_scenario(tmp_path, kind) as scenario:
        scenario.relay.stop()  # restart it with an inbox, but without the scenario's own script
        scenario.relay.options["rabbitmq-inbox"] = "inbox"
        scenario.relay.start()
        scenario.relay.wait_ready()
        address = str(scenario.relay.options["rabbitmq-address"])
        script, load = start(address), Load(scenario.relay.port, pause_s=PAUSE_S)
        try:
            for victim in ["script", *(["broker"] if scenario.node else [])] * ROUNDS:
                await asyncio.wait_for(load.sent(len(load.ledger.accepted) + 50), RECOVERY_S)
                await asyncio.to_thread(scenario.wait_for_deliveries, 200 if LONG else 20)
                if victim == "broker":
                    await asyncio.to_thread(scenario.kill_broker)
                    if language != "python":  # the examples rely on being restarted
                        script.wait(MAX_WAIT_S)
                    if script.poll() is not None:  # a Python script was still starting, and found no broker
                        script = start(address)
                    continue
                assert script.poll() is None
                script.kill()
                script.wait()
                script = start(address)
            assert_no_mail_lost(scenario, await load.stop())
            print(f"{len(scenario.relay.events('delivery.duplicate'))} repeated forwards were recognized")
        finally:
            script.kill()
            script.wait()


async def fill(queues: ScriptQueues, count: int, size_bytes: int) -> None:
    content = "Subject: x\r\n\r\n" + "x" * size_bytes
    step = 200 if size_bytes < 100_000 else 1
    for start in range(0, count, step):
        await asyncio.gather(*(queues.put("inbox", [mail(n, mime=content)]) for n in range(start, start + step)))


@pytest.mark.long
@pytest.mark.parametrize("kind", ["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
@pytest.mark.parametrize(("count", "size_bytes", "max_growth_mb"), [(100_000, 1000, 10), (100, 10**7, 350)])
async def test_consumer_script_memory_is_bounded_with_large_backlog(
    request: pytest.FixtureRequest, tmp_path: Path, kind: str, count: int, size_bytes: int, max_growth_mb: int
) -> None:
    """Peak memory at the end is compared with the peak after the first 1,000 small messages."""
    address = request.getfixturevalue("rabbitmq").address if kind == "rabbitmq" else f"embedded://{tmp_path}/queue"
    async with script_queues(address) as queues:
        arrived = 0

        async def peak_after(total: int, pid: int) -> int:
            async with asyncio.timeout(10 * MAX_WAIT_S):
                while arrived < total:
                    await asyncio.sleep(0.1)
            return memory_bytes(pid, "VmHWM") >> 20

        def discard(delivery: QueueDelivery) -> None:
            nonlocal arrived
            arrived += 1
            delivery.ack()

        queues.broker.consume(queues.names["outbox"], prefetch=500, on_message=discard)
        await fill(queues, 2000, 1000)
        await fill(queues, count, size_bytes)
        script = start_script(address, queues.names["inbox"], queues.names["outbox"])
        try:
            early, late = await peak_after(1000, script.pid), await peak_after(2000 + count, script.pid)
            cpu_us = cpu_s(Group((script.pid,))) / arrived * 1e6
        finally:
            script.kill()
            script.wait()
    print(f"\npeak {early} MB, then {late} MB; {cpu_us:.0f} µs of CPU time per message")
    assert late - early < max_growth_mb
