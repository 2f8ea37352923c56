"""Deliver a newsletter to a mix of healthy and failing domains, with one urgent message published behind it.

All mail is published to the outbox at once. Each domain's MX host is a separate address of one ``mtaq sink``. Of 300
domains, ten refuse connections, ten never send a greeting, ten greylist and ten accept one message per second.
The urgent message is published when half of the deliverable mail has arrived.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import tempfile
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from mtaq.client import connect
from tests.benchmarks.processes import memory_bytes
from tests.support.dns_thread import running_dns
from tests.support.instance import Relay, Sink
from tests.support.ports import free_port
from tests.support.rabbitmq import running_node

MESSAGES = 50_000
DOMAINS = 300
#: The time limit of a run, and the sampling interval.
TIMEOUT_S = 3600.0
SAMPLE_INTERVAL_S = 10.0
#: Each group of this many domains has one of each failing kind.
GROUP_SIZE = 30
FAILING_KINDS = ("dead", "silent", "grey", "slow")
#: The kinds of domain that accept every message within minutes.
DELIVERABLE_KINDS = ("good", "grey")
_PUBLISH_BATCH = 500
URGENT = "urgent@good0.test"


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """A snapshot of the progress.

    Attributes:
        at_s: The time since sampling started.
        arrived: The number of messages delivered so far.
        per_s: The delivery rate since the previous sample.
        descriptors: The most open files of any delivery worker.
        memory_mb: The resident memory of the largest delivery worker.
    """

    at_s: float
    arrived: int
    per_s: int
    descriptors: int
    memory_mb: int


@dataclass(frozen=True, slots=True, kw_only=True)
class NewsletterResult:
    """The result of a run.

    Attributes:
        expected: The number of messages to deliverable domains.
        arrived: How many of those were delivered.
        twice: The number of duplicate deliveries.
        urgent_s: The urgent message's latency from publishing to delivery, or ``None`` if it never arrived.
        ahead_of_urgent: The number of other messages delivered during that time.
        samples: The progress over time.
    """

    expected: int
    arrived: int
    twice: int
    urgent_s: float | None
    ahead_of_urgent: int
    samples: list[Sample]


def domain_kind(number: int) -> str:
    """Return the behaviour of domain *number*."""
    return FAILING_KINDS[number % GROUP_SIZE] if number % GROUP_SIZE < len(FAILING_KINDS) else "good"


def domain_name(number: int) -> str:
    """Return the name of domain *number*; the first healthy one is ``good0.test``."""
    kind = domain_kind(number)
    return f"{kind}{sum(domain_kind(each) == kind for each in range(number))}.test"


def mx_address(number: int) -> str:
    """Return the IP address of the MX host of domain *number*."""
    return f"127.0.{10 + number // 250}.{1 + number % 250}"


def sink_rules(domains: int) -> Iterator[str]:
    """Yield the lines of the sink's fault script."""
    for number in range(domains):
        at = f"at={mx_address(number)}"
        match domain_kind(number):
            case "silent":
                yield f"connect {at}: stall"
            case "grey":
                yield f"rcpt {at} 50%: postgrey:greylist"
            case "slow":
                yield f"rate {at}: 60"


class SinkLog:
    """An incremental reader of the sink's log."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self.recipients: list[str] = []

    def read(self) -> list[str]:
        """Return every recipient so far, in the order of arrival."""
        if self._path.exists():
            with self._path.open("rb") as file:
                file.seek(self._offset)
                data = file.read()
            lines = data[: data.rfind(b"\n") + 1]
            self._offset += len(lines)
            for line in lines.splitlines():
                self.recipients += json.loads(line)["forward-paths"]
        return self.recipients


def run(messages: int, *, domains: int = DOMAINS, timeout_s: float = TIMEOUT_S) -> NewsletterResult:
    """Send *messages* messages, and print samples until all deliverable mail has arrived or *timeout_s* has passed."""
    with tempfile.TemporaryDirectory(prefix="mtaq-newsletter-", ignore_cleanup_errors=True) as directory:
        return _run_in_directory(Path(directory), messages, domains, timeout_s)


def _run_in_directory(directory: Path, messages: int, domains: int, timeout_s: float) -> NewsletterResult:
    numbers = range(domains)
    zones = {domain_name(n): {"MX": [[10, f"mx.{domain_name(n)}"]]} for n in numbers}
    zones |= {f"mx.{domain_name(n)}": {"A": [mx_address(n)]} for n in numbers}
    with contextlib.ExitStack() as stack:
        port = free_port()
        script = directory / "receivers.sink"
        script.write_text("".join(f"{rule}\n" for rule in sink_rules(domains)))
        listening = [f"--listen={mx_address(n)}:{port}" for n in numbers if domain_kind(n) != "dead"]
        sink = Sink(directory, "--script", str(script), *listening, keep=False)
        stack.callback(sink.cleanup)
        sink.start()
        dns = stack.enter_context(running_dns(zones))
        node = stack.enter_context(running_node(directory / "rabbitmq"))
        relay = Relay(
            directory, node.address, command="deliver", delivery_port=port, delivery_allow_private="true",
            dns_nameserver=f"127.0.0.1:{dns.port}", retry_interval="20", rabbitmq_results="results",
            smtp_threads=2,
        )  # fmt: skip
        stack.callback(relay.cleanup)
        relay.start()
        relay.wait_ready()
        recipients = [f"reader{each}@{domain_name(each % domains)}" for each in range(messages)]
        asyncio.run(_publish(node.address, recipients))
        expected = sum(domain_kind(each % domains) in DELIVERABLE_KINDS for each in range(messages))
        return _monitor(relay, node.address, SinkLog(sink.noted), expected, timeout_s)


async def _publish(address: str, recipients: list[str]) -> None:
    async with connect(address, timeout_s=120) as queues:
        for at in range(0, len(recipients), _PUBLISH_BATCH):
            batch = recipients[at : at + _PUBLISH_BATCH]
            await asyncio.gather(*(queues.publish("outbox", _message(recipient)) for recipient in batch))


async def _publish_urgent(address: str) -> None:
    async with connect(address, timeout_s=120) as queues:
        await queues.publish("outbox", _message(URGENT), priority=9)


def _message(recipient: str) -> dict[str, Any]:
    text = "This month's news.\r\n" * 100
    return {"envelope": "news@sender.test", "recipient": recipient, "mime": f"Subject: News\r\n\r\n{text}"}


def _monitor(relay: Relay, address: str, sink_log: SinkLog, expected: int, timeout_s: float) -> NewsletterResult:
    started_at = time.monotonic()
    samples = [_sample(relay, 0.0, 0, None)]
    urgent_at = urgent_s = None
    before = ahead = 0
    while (at_s := time.monotonic() - started_at) < timeout_s:
        arrived = sink_log.read()
        deliverable = len(_filter_deliverable(arrived))
        if urgent_at is None and deliverable >= expected / 2:
            asyncio.run(_publish_urgent(address))
            urgent_at, before = time.monotonic(), len(arrived)
        elif urgent_at is not None and urgent_s is None and URGENT in arrived[before:]:
            urgent_s = time.monotonic() - urgent_at
            ahead = arrived.index(URGENT) - before
        if at_s - samples[-1].at_s >= SAMPLE_INTERVAL_S:
            samples.append(_sample(relay, at_s, len(arrived), samples[-1]))
            print(format_row(samples[-1]), flush=True)
        if deliverable >= expected and urgent_s is not None:
            break
        time.sleep(0.1)
    arrived = sink_log.read()
    samples.append(_sample(relay, time.monotonic() - started_at, len(arrived), samples[-1]))
    print(format_row(samples[-1]), flush=True)
    return NewsletterResult(
        expected=expected,
        arrived=len(set(_filter_deliverable(arrived))),
        twice=len(arrived) - len(set(arrived)),
        urgent_s=urgent_s,
        ahead_of_urgent=ahead,
        samples=samples,
    )


def _filter_deliverable(recipients: list[str]) -> list[str]:
    return [each for each in recipients if each != URGENT and each.partition("@")[2].startswith(DELIVERABLE_KINDS)]


def _sample(relay: Relay, at_s: float, arrived: int, before: Sample | None) -> Sample:
    open_files = [_open_files(pid) for pid in relay.worker_pids("deliver")]
    sizes = [memory_bytes(pid, "VmRSS") for pid in relay.worker_pids("deliver")]
    interval_s = at_s - before.at_s if before else 0.0
    return Sample(
        at_s=round(at_s, 1),
        arrived=arrived,
        per_s=round((arrived - before.arrived) / interval_s) if before and interval_s else 0,
        descriptors=max(open_files, default=0),
        memory_mb=round(max(sizes, default=0) / 2**20),
    )


def _open_files(pid: int) -> int:
    with contextlib.suppress(OSError):
        return len(os.listdir(f"/proc/{pid}/fd"))
    return 0


HEADING = f"{'s':>6} {'arrived':>8} {'per s':>6} {'open files':>11} {'MB':>5}"


def format_row(sample: Sample) -> str:
    """Return a row of the table under ``HEADING``."""
    return f"{sample.at_s:>6.0f} {sample.arrived:>8} {sample.per_s:>6} {sample.descriptors:>11} {sample.memory_mb:>5}"


def format_summary(result: NewsletterResult) -> str:
    """Return a one-line summary."""
    urgent = "never arrived" if result.urgent_s is None else f"arrived after {result.urgent_s:.1f} s"
    return (
        f"{result.arrived} of {result.expected} deliverable messages arrived, with {result.twice} duplicates;"
        f" the urgent message {urgent}, behind {result.ahead_of_urgent} others"
    )


def as_json(result: NewsletterResult, *, started_at: datetime) -> dict[str, Any]:
    """Return the result for ``report.write_json``."""
    return {"what": "newsletter", "date": started_at.isoformat(timespec="seconds"), **asdict(result)}
