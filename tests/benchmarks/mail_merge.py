"""Send personalized mail from a template and a CSV file with ``mtaq.examples.newsletter``, on both brokers.

Delivery runs while the script publishes. The recipients are at 50 domains, whose MX hosts all point to one sink.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from tests.benchmarks.newsletter import SinkLog, mx_address
from tests.benchmarks.processes import Group, cpu_s, memory_bytes, peak_while_running
from tests.support.dns_thread import running_dns
from tests.support.instance import ROOT, Relay, Sink
from tests.support.ports import free_port
from tests.support.rabbitmq import running_node

MESSAGES = 10_000
DOMAINS = 50
#: The time limit for delivering all messages.
TIMEOUT_S = 3600.0
TEMPLATE = {
    "envelope": "news@sender.test",
    "mime": {
        "from": "News <news@sender.test>",
        "subject": "{$name}, your {$plan} plan",
        "text": "Dear {$name},\n\n{if $plan == 'gold'}thank you for four years.{else}there is a gold plan.{/if}\n",
        "html": "<h1>Dear {$name}</h1><p>Your plan: {$plan|upper}</p>" + "<p>This month's news.</p>" * 50,
    },
}


@dataclass(frozen=True, slots=True, kw_only=True)
class MailMergeResult:
    """The measurements for one broker.

    Attributes:
        queue: ``rabbitmq`` or ``embedded``.
        messages: The number of recipients that received their message.
        script_s: The script's run time.
        script_mb: The script's peak memory.
        delivery_s: The time from the start of the script to the last delivery.
        delivery_mb: The peak memory of the largest delivery worker.
        delivery_cpu_ms: The delivery workers' CPU time per message.
    """

    queue: str
    messages: int
    script_s: float
    script_mb: int
    delivery_s: float
    delivery_mb: int
    delivery_cpu_ms: float


def run(messages: int) -> Iterator[MailMergeResult]:
    """Send *messages* messages through each broker, and yield the results."""
    with running_node() as node:
        yield _measure_broker("rabbitmq", node.address, messages)
    yield _measure_broker("embedded", None, messages)


def _measure_broker(queue: str, address: str | None, messages: int) -> MailMergeResult:
    with tempfile.TemporaryDirectory(prefix="mtaq-letters-", ignore_cleanup_errors=True) as name:
        directory = Path(name)
        address = address or f"embedded://{directory / 'queue'}"
        (directory / "news.json").write_text(json.dumps(TEMPLATE))
        csv_rows = "".join(
            f"reader{number}@site{number % DOMAINS}.test,Reader {number},gold\n" for number in range(messages)
        )
        (directory / "people.csv").write_text(f"email,name,plan\n{csv_rows}")
        with contextlib.ExitStack() as stack:
            port, sites = free_port(), range(DOMAINS)
            zones = {f"site{n}.test": {"MX": [[10, f"mx.site{n}.test"]]} for n in sites}
            zones |= {f"mx.site{n}.test": {"A": [mx_address(n)]} for n in sites}
            dns = stack.enter_context(running_dns(zones))
            sink = Sink(directory, *(f"--listen={mx_address(n)}:{port}" for n in sites), keep=False)
            stack.callback(sink.cleanup)
            sink.start()
            relay = Relay(
                directory, address, command="deliver", delivery_port=port, delivery_allow_private="true",
                dns_nameserver=f"127.0.0.1:{dns.port}",
                smtp_threads=2,
            )  # fmt: skip
            stack.callback(relay.cleanup)
            relay.start()
            relay.wait_ready()
            return _run_script(queue, address, directory, relay, SinkLog(sink.noted), messages)


def _run_script(
    queue: str, address: str, directory: Path, relay: Relay, sink_log: SinkLog, messages: int
) -> MailMergeResult:
    command = [
        sys.executable,
        "-m",
        "mtaq.examples.newsletter",
        str(directory / "news.json"),
        str(directory / "people.csv"),
    ]
    workers = relay.worker_pids("deliver")
    started_at, idle_s = time.monotonic(), cpu_s(Group(tuple(workers)))
    with (directory / "script.log").open("wb") as log:
        script = subprocess.Popen(command, cwd=ROOT, stdout=log, env=os.environ | {"MTAQ_RABBITMQ_ADDRESS": address})
    script_bytes = peak_while_running(script)
    script_s = time.monotonic() - started_at
    assert script.returncode == 0, (directory / "script.log").read_text()
    while len(set(sink_log.read())) < messages and time.monotonic() - started_at < TIMEOUT_S:
        time.sleep(0.1)
    return MailMergeResult(
        queue=queue,
        messages=len(set(sink_log.read())),
        script_s=round(script_s, 1),
        script_mb=script_bytes >> 20,
        delivery_s=round(time.monotonic() - started_at, 1),
        delivery_mb=max(memory_bytes(pid, "VmHWM") for pid in workers) >> 20,
        delivery_cpu_ms=round(1000 * (cpu_s(Group(tuple(workers))) - idle_s) / messages, 1),
    )


HEADING = "queue     delivered  script: s  per s   MB    delivery: s  per s   MB        CPU: ms"


def format_row(result: MailMergeResult) -> str:
    """Return a row of the table under ``HEADING``."""
    rates = [round(result.messages / seconds) for seconds in (result.script_s, result.delivery_s)]
    return (
        f"{result.queue:9} {result.messages:>9}  {result.script_s:>9} {rates[0]:>6} {result.script_mb:>4}"
        f"  {result.delivery_s:>13} {rates[1]:>6} {result.delivery_mb:>4}  {result.delivery_cpu_ms:>13}"
    )


def as_json(results: list[MailMergeResult], *, started_at: datetime) -> dict[str, Any]:
    """Return the results for ``report.write_json``."""
    date = started_at.isoformat(timespec="seconds")
    return {"what": "letters", "date": date, "queues": [asdict(result) for result in results]}
