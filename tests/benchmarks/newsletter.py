"""A newsletter through mtaq's delivery, to receivers as they are, and one urgent mail put in behind it.

All mail is published to the outbox at once. Each domain has a mail host of its own, an address of one ``mtaq sink``; of
300 domains ten are dead (nobody listens), ten never say a word, ten greylist and ten take a message a second. A sample
every few seconds says how it goes. When half of what can arrive has arrived, the urgent mail is published.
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
#: How long it may take, and how often it is looked at.
LIMIT_S = 3600.0
EVERY_S = 10.0
#: One domain in so many is dead, one is silent, one greylists, one throttles.
SHARE = 30
SICK = ("dead", "silent", "grey", "slow")
#: Kinds that take every message within minutes.
SOUND = ("good", "grey")
_AT_ONCE = 500
URGENT = "urgent@good0.test"


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """One moment.

    Attributes:
        at_s: Since delivery began.
        arrived: Messages at the hosts so far.
        per_s: Since the sample before.
        descriptors: Open files of the delivery process that has most.
        memory_mb: Of the largest delivery process.
    """

    at_s: float
    arrived: int
    per_s: int
    descriptors: int
    memory_mb: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Newsletter:
    """How it went.

    Attributes:
        expected: Messages to hosts that take mail within minutes.
        arrived: How many of these came.
        twice: Messages that came once more.
        urgent_s: From the publish of the urgent mail to its arrival; ``None`` when it never came.
        ahead_of_urgent: Messages that arrived meanwhile.
        samples: One every few seconds.
    """

    expected: int
    arrived: int
    twice: int
    urgent_s: float | None
    ahead_of_urgent: int
    samples: list[Sample]


def kind_of(number: int) -> str:
    """Say how domain *number* behaves."""
    return SICK[number % SHARE] if number % SHARE < len(SICK) else "good"


def name_of(number: int) -> str:
    """Return domain *number*; the first good one is ``good0``."""
    kind = kind_of(number)
    return f"{kind}{sum(kind_of(each) == kind for each in range(number))}.test"


def address_of(number: int) -> str:
    """Return the address of its mail host."""
    return f"127.0.{10 + number // 250}.{1 + number % 250}"


def rules(domains: int) -> Iterator[str]:
    """Yield the sink's script."""
    for number in range(domains):
        at = f"at={address_of(number)}"
        match kind_of(number):
            case "silent":
                yield f"connect {at}: stall"
            case "grey":
                yield f"rcpt {at} 50%: postgrey:greylist"
            case "slow":
                yield f"rate {at}: 60"


class Noted:
    """The sink's log, read as it grows."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._at = 0
        self.recipients: list[str] = []

    def read(self) -> list[str]:
        """Return every recipient so far, in the order of arrival."""
        if self._path.exists():
            with self._path.open("rb") as file:
                file.seek(self._at)
                data = file.read()
            lines = data[: data.rfind(b"\n") + 1]
            self._at += len(lines)
            for line in lines.splitlines():
                self.recipients += json.loads(line)["forward-paths"]
        return self.recipients


def measured(messages: int, *, domains: int = DOMAINS, limit_s: float = LIMIT_S) -> Newsletter:
    """Send *messages* until all that can arrive have arrived, or *limit_s* seconds are over; prints each sample."""
    with tempfile.TemporaryDirectory(prefix="mtaq-newsletter-", ignore_cleanup_errors=True) as directory:
        return _run(Path(directory), messages, domains, limit_s)


def _run(directory: Path, messages: int, domains: int, limit_s: float) -> Newsletter:
    numbers = range(domains)
    zones = {name_of(n): {"MX": [[10, f"mx.{name_of(n)}"]]} for n in numbers}
    zones |= {f"mx.{name_of(n)}": {"A": [address_of(n)]} for n in numbers}
    with contextlib.ExitStack() as stack:
        port = free_port()
        script = directory / "receivers.sink"
        script.write_text("".join(f"{rule}\n" for rule in rules(domains)))
        listening = [f"--listen={address_of(n)}:{port}" for n in numbers if kind_of(n) != "dead"]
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
        recipients = [f"reader{each}@{name_of(each % domains)}" for each in range(messages)]
        asyncio.run(_publish(node.address, recipients))
        expected = sum(kind_of(each % domains) in SOUND for each in range(messages))
        return _watch(relay, node.address, Noted(sink.noted), expected, limit_s)


async def _publish(address: str, recipients: list[str]) -> None:
    async with connect(address, timeout_s=120) as queues:
        for at in range(0, len(recipients), _AT_ONCE):
            some = recipients[at : at + _AT_ONCE]
            await asyncio.gather(*(queues.publish("outbox", _message(recipient)) for recipient in some))


async def _publish_urgent(address: str) -> None:
    async with connect(address, timeout_s=120) as queues:
        await queues.publish("outbox", _message(URGENT), priority=9)


def _message(recipient: str) -> dict[str, Any]:
    text = "This month's news.\r\n" * 100
    return {"envelope": "news@sender.test", "recipient": recipient, "mime": f"Subject: News\r\n\r\n{text}"}


def _watch(relay: Relay, address: str, noted: Noted, expected: int, limit_s: float) -> Newsletter:
    began = time.monotonic()
    samples = [_sample(relay, 0.0, 0, None)]
    urgent_at = urgent_s = None
    before = ahead = 0
    while (at_s := time.monotonic() - began) < limit_s:
        arrived = noted.read()
        sound = len(_sound(arrived))
        if urgent_at is None and sound >= expected / 2:
            asyncio.run(_publish_urgent(address))
            urgent_at, before = time.monotonic(), len(arrived)
        elif urgent_at is not None and urgent_s is None and URGENT in arrived[before:]:
            urgent_s = time.monotonic() - urgent_at
            ahead = arrived.index(URGENT) - before
        if at_s - samples[-1].at_s >= EVERY_S:
            samples.append(_sample(relay, at_s, len(arrived), samples[-1]))
            print(line(samples[-1]), flush=True)
        if sound >= expected and urgent_s is not None:
            break
        time.sleep(0.1)
    arrived = noted.read()
    samples.append(_sample(relay, time.monotonic() - began, len(arrived), samples[-1]))
    print(line(samples[-1]), flush=True)
    return Newsletter(
        expected=expected,
        arrived=len(set(_sound(arrived))),
        twice=len(arrived) - len(set(arrived)),
        urgent_s=urgent_s,
        ahead_of_urgent=ahead,
        samples=samples,
    )


def _sound(recipients: list[str]) -> list[str]:
    return [each for each in recipients if each != URGENT and each.partition("@")[2].startswith(SOUND)]


def _sample(relay: Relay, at_s: float, arrived: int, before: Sample | None) -> Sample:
    open_files = [_open_files(pid) for pid in relay.worker_pids("deliver")]
    sizes = [memory_bytes(pid, "VmRSS") for pid in relay.worker_pids("deliver")]
    since = at_s - before.at_s if before else 0.0
    return Sample(
        at_s=round(at_s, 1),
        arrived=arrived,
        per_s=round((arrived - before.arrived) / since) if before and since else 0,
        descriptors=max(open_files, default=0),
        memory_mb=round(max(sizes, default=0) / 2**20),
    )


def _open_files(pid: int) -> int:
    with contextlib.suppress(OSError):
        return len(os.listdir(f"/proc/{pid}/fd"))
    return 0


HEADING = f"{'s':>6} {'arrived':>8} {'per s':>6} {'open files':>11} {'MB':>5}"


def line(sample: Sample) -> str:
    """Return a row of the table under ``HEADING``."""
    return f"{sample.at_s:>6.0f} {sample.arrived:>8} {sample.per_s:>6} {sample.descriptors:>11} {sample.memory_mb:>5}"


def summary(result: Newsletter) -> str:
    """Return what came of it, in words."""
    urgent = "never arrived" if result.urgent_s is None else f"arrived after {result.urgent_s:.1f} s"
    return (
        f"{result.arrived} of {result.expected} messages to hosts that take mail arrived, {result.twice} twice;"
        f" the urgent one {urgent}, behind {result.ahead_of_urgent} others"
    )


def as_json(result: Newsletter, *, began_at: datetime) -> dict[str, Any]:
    """Return everything, for ``report.write_json``."""
    return {"what": "newsletter", "date": began_at.isoformat(timespec="seconds"), **asdict(result)}
