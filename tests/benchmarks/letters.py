"""A newsletter from a template and a CSV file, by ``mtaq.examples.newsletter``: on RabbitMQ, then embedded.

Delivery runs from the beginning on. The readers are at fifty domains, whose mail hosts are addresses of one sink.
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

from tests.benchmarks.newsletter import Noted, address_of
from tests.benchmarks.processes import Group, cpu_s, memory_bytes, peak_while_running
from tests.support.dns_thread import running_dns
from tests.support.instance import ROOT, Relay, Sink
from tests.support.ports import free_port
from tests.support.rabbitmq import running_node

MESSAGES = 10_000
DOMAINS = 50
#: How long the delivery of one newsletter may take.
LIMIT_S = 3600.0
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
class Letters:
    """How it went on one kind of queue.

    Attributes:
        queue: ``rabbitmq`` or ``embedded``.
        messages: Recipients that got theirs.
        script_s: From the start of the script to its end.
        script_mb: Its memory at the most.
        delivery_s: From the start of the script to the last arrival.
        delivery_mb: Memory of the largest delivery process at its peak.
        delivery_cpu_ms: Processor time of delivery for a message.
    """

    queue: str
    messages: int
    script_s: float
    script_mb: int
    delivery_s: float
    delivery_mb: int
    delivery_cpu_ms: float


def measured(messages: int) -> Iterator[Letters]:
    """Send *messages* on each kind of queue."""
    with running_node() as node:
        yield _sent("rabbitmq", node.address, messages)
    yield _sent("embedded", None, messages)


def _sent(queue: str, address: str | None, messages: int) -> Letters:
    with tempfile.TemporaryDirectory(prefix="mtaq-letters-", ignore_cleanup_errors=True) as name:
        directory = Path(name)
        address = address or f"embedded://{directory / 'queue'}"
        (directory / "news.json").write_text(json.dumps(TEMPLATE))
        people = "".join(f"reader{each}@site{each % DOMAINS}.test,Reader {each},gold\n" for each in range(messages))
        (directory / "people.csv").write_text(f"email,name,plan\n{people}")
        with contextlib.ExitStack() as stack:
            port, sites = free_port(), range(DOMAINS)
            zones = {f"site{n}.test": {"MX": [[10, f"mx.site{n}.test"]]} for n in sites}
            zones |= {f"mx.site{n}.test": {"A": [address_of(n)]} for n in sites}
            dns = stack.enter_context(running_dns(zones))
            sink = Sink(directory, *(f"--listen={address_of(n)}:{port}" for n in sites), keep=False)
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
            return _watched(queue, address, directory, relay, Noted(sink.noted), messages)


def _watched(queue: str, address: str, directory: Path, relay: Relay, noted: Noted, messages: int) -> Letters:
    command = [
        sys.executable,
        "-m",
        "mtaq.examples.newsletter",
        str(directory / "news.json"),
        str(directory / "people.csv"),
    ]
    workers = relay.worker_pids("deliver")
    began, idle_s = time.monotonic(), cpu_s(Group(tuple(workers)))
    with (directory / "script.log").open("wb") as log:
        script = subprocess.Popen(command, cwd=ROOT, stdout=log, env=os.environ | {"MTAQ_RABBITMQ_ADDRESS": address})
    script_bytes = peak_while_running(script)
    script_s = time.monotonic() - began
    assert script.returncode == 0, (directory / "script.log").read_text()
    while len(set(noted.read())) < messages and time.monotonic() - began < LIMIT_S:
        time.sleep(0.1)
    return Letters(
        queue=queue,
        messages=len(set(noted.read())),
        script_s=round(script_s, 1),
        script_mb=script_bytes >> 20,
        delivery_s=round(time.monotonic() - began, 1),
        delivery_mb=max(memory_bytes(pid, "VmHWM") for pid in workers) >> 20,
        delivery_cpu_ms=round(1000 * (cpu_s(Group(tuple(workers))) - idle_s) / messages, 1),
    )


HEADING = "queue     delivered  script: s  per s   MB  to the end: s  per s   MB  processor: ms"


def line(result: Letters) -> str:
    """Return a row of the table under ``HEADING``."""
    rates = [round(result.messages / seconds) for seconds in (result.script_s, result.delivery_s)]
    return (
        f"{result.queue:9} {result.messages:>9}  {result.script_s:>9} {rates[0]:>6} {result.script_mb:>4}"
        f"  {result.delivery_s:>13} {rates[1]:>6} {result.delivery_mb:>4}  {result.delivery_cpu_ms:>13}"
    )


def as_json(results: list[Letters], *, began_at: datetime) -> dict[str, Any]:
    """Return everything, for ``report.write_json``."""
    began = began_at.isoformat(timespec="seconds")
    return {"what": "letters", "date": began, "queues": [asdict(result) for result in results]}
