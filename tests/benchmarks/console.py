"""The web console's response times with a million indexed messages and 10,000 events/s, and its cost to the relay.

The first part simulates a busy relay's statistics frames and history files. The second sends mail through a real relay,
and compares its CPU time per message with and without a console.
"""

from __future__ import annotations

import contextlib
import json
import multiprocessing
import random
import smtplib
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any, NamedTuple

from mtaq.console.mail.index import MailIndex
from mtaq.model.identity import transaction_id
from mtaq.telemetry.events import format_json_line
from tests.benchmarks.processes import Group, cpu_s
from tests.support.instance import ROOT, Relay, Sink, free_port, wait_until

MESSAGES, EVENTS_PER_S, SECONDS = 1_000_000, 10_000, 30
SITES, PROCESSES = 3000, 4
ROUNDS, BATCH = 6, 1500
REQUESTS_PER_PATH = 20

_WORDS = [
    "invoice",
    "parcel",
    "password",
    "welcome",
    "shop",
    "order",
    "number",
    "newsletter",
    "spring",
    "offer",
    "reset",
]
_PATHS = (
    "now", "sites", "queues", "frame", "messages?query=to:user77@d1.example", "messages?query=from:s3@shop.example",
    "messages?query=site:mx12.example.net", "messages?query=newsletter%2099", "messages?query=nothing-like-this",
    "messages/{id}", "sites/{site}", "reports/sites", "reports/failures",
    "/", "/sites", "/sites/{site}", "/queues", "/messages?query=to:user77@d1.example", "/messages/{id}",
)  # fmt: skip
"""The requests to time. Paths that start with ``/`` are pages; the others are API routes."""


class ConsoleResult(NamedTuple):
    """The console's measurements.

    Attributes:
        latencies_ms: The response times of each request under load.
        cpu_ms: The CPU time of each request without the background load.
        memory_mb: The peak resident memory.
        cpu: The average CPU usage, as a fraction of one core.
    """

    latencies_ms: dict[str, list[float]]
    cpu_ms: dict[str, float]
    memory_mb: float
    cpu: float


def generate_events(
    count: int, started_at: datetime, step_s: float, rng: random.Random
) -> Iterator[list[dict[str, Any]]]:
    """Yield the events of *count* messages, each accepted and then delivered, deferred or failed."""
    for number in range(count):
        at = started_at + timedelta(seconds=number * step_s)
        id = transaction_id("relay1", now=at, random_bytes=rng.randbytes(16))
        site = f"mx{rng.randrange(SITES)}.example.net"
        to, sender = f"user{rng.randrange(count)}@d{rng.randrange(SITES)}.example", f"s{number % 500}@shop.example"
        outcome = rng.choices(("delivered", "deferred", "failed"), (96, 2, 2))[0]
        accepted = {
            "at": at, "event": "message.accepted", "node": "relay1", "message_id": id, "reverse_path": sender,
            "forward_path": to, "size_bytes": 9999, "peer_ip": "198.51.100.7",
            "subject": f"{rng.choice(_WORDS)} {rng.choice(_WORDS)} {number}",
        }  # fmt: skip
        attempt = {
            "at": at + timedelta(milliseconds=400), "event": f"delivery.{outcome}", "node": "relay1",
            "message_id": f"{id}.1", "attempt": 1, "reverse_path": sender, "forward_path": to, "site": site,
            "mx_host": site, "egress_source": "192.0.2.1", "reply_code": 250, "enhanced_code": "2.0.0",
            "reply_text": f"OK queued as {number}ABCDEF", "outcome": outcome, "duration_ms": 40.0,
        }  # fmt: skip
        if outcome == "deferred":
            attempt |= {"next_attempt_at": at + timedelta(minutes=10), "reply_code": 451}
        yield [accepted, attempt]


def build_index(path: Path, count: int) -> None:
    """Create an index of *count* messages from the last five days."""
    index, rng = MailIndex(path), random.Random(1)
    started_at = datetime.now(UTC) - timedelta(days=5)
    batch: list[dict[str, Any]] = []
    for number, event_pairs in enumerate(generate_events(count, started_at, 4 * 86_400 / count, rng), start=1):
        batch += event_pairs
        if len(batch) >= 20_000 or number == count:
            index.add(batch)
            batch = []
    index.close()


def measure_console(count: int, seconds: float) -> ConsoleResult:
    """Start a console with *count* indexed messages, and time its responses under load for *seconds*."""
    with tempfile.TemporaryDirectory() as name:
        directory, port = Path(name), free_port()
        (directory / "data" / "history").mkdir(parents=True)
        build_index(directory / "data" / "console.db", count)
        with _running_console(directory, port) as pid:
            site = wait_until(lambda: _get(port, "sites")[1]["sites"], "the console to list sites")[0]["site"]
            names = {"id": _get(port, "messages")[1]["rows"][0]["id"], "site": site}
            cpu_ms = {route: _measure_request_cpu_ms(port, pid, route.format(**names)) for route in _PATHS}
            stop_event = multiprocessing.Event()  # in a thread, the load would delay the timed requests
            simulator = multiprocessing.Process(target=_simulate_workers, args=(directory, stop_event), daemon=True)
            simulator.start()
            latencies: dict[str, list[float]] = {route: [] for route in _PATHS}
            started_at, before, memory = time.monotonic(), cpu_s(Group((pid,))), 0.0
            while time.monotonic() - started_at < seconds:
                for route in _PATHS:
                    latencies[route].append(_get(port, route.format(**names))[0])
                memory = max(memory, _memory_mb(pid))
            used = (cpu_s(Group((pid,))) - before) / (time.monotonic() - started_at)
            stop_event.set()
            simulator.join()
    return ConsoleResult(latencies, cpu_ms, memory, used)


@contextlib.contextmanager
def _running_console(directory: Path, port: int) -> Iterator[int]:
    command = [
        sys.executable, "-m", "mtaq", "console", f"--www-port={port}", f"--data-directory={directory}/data",
        f"--run-directory={directory}/run", f"--rabbitmq-address=embedded://{directory}/queue", "--history-size=4GB",
    ]  # fmt: skip
    process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        wait_until(lambda: _is_ready(port), "the console")
        yield process.pid
    finally:
        process.terminate()
        process.wait()


def _simulate_workers(directory: Path, stop_event: Event) -> None:
    """Simulate the relay's workers: every second, each sends a statistics frame and appends to its history file."""
    rng, second = random.Random(2), 0
    history_files = [
        directory / "data" / "history" / f"mail.20260101T000000.deliver-{each}.jsonl" for each in range(PROCESSES)
    ]
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in history_files]
        for each in sockets:
            each.connect(str(directory / "run" / "console.sock"))
        while not stop_event.is_set():
            started_at = time.monotonic()
            for number, (path, sock) in enumerate(zip(history_files, sockets, strict=True)):
                now = datetime.now(UTC)
                event_pairs = list(
                    generate_events(EVENTS_PER_S // 2 // PROCESSES, now - timedelta(seconds=1), 0.0005, rng)
                )
                counts: dict[str, int] = {}
                for _, attempt in event_pairs:
                    counts[attempt["site"]] = counts.get(attempt["site"], 0) + 1
                with path.open("ab") as file:
                    file.write(b"".join(format_json_line(event) for pair in event_pairs for event in pair))
                site_counts = [
                    ["delivery.delivered", site, "192.0.2.1", "first", count] for site, count in counts.items()
                ]
                frame = {
                    "node": "relay1", "process": f"deliver {number}", "pid": number, "at": int(time.time()),
                    "broker": "up", "notes": [], "seen": 2 * len(event_pairs),
                    "counts": site_counts,
                }  # fmt: skip
                sock.sendall(format_json_line(frame))
            second += 1
            stop_event.wait(max(0.0, 1 - (time.monotonic() - started_at)))


def _is_ready(port: int) -> bool:
    try:
        return _get(port, "settings")[0] > 0
    except OSError:
        return False


def _get(port: int, route: str) -> tuple[float, Any]:
    started_at, is_page = time.perf_counter(), route.startswith("/")
    with urllib.request.urlopen(
        f"http://127.0.0.1:{port}{'' if is_page else '/api/v1/'}{route}", timeout=60
    ) as response:
        body = response.read()
    return (time.perf_counter() - started_at) * 1000, None if is_page else json.loads(body)


def _measure_request_cpu_ms(port: int, pid: int, route: str) -> float:
    before = cpu_s(Group((pid,)))
    for _ in range(REQUESTS_PER_PATH):
        _get(port, route)
    return (cpu_s(Group((pid,))) - before) / REQUESTS_PER_PATH * 1000


def _memory_mb(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(next(line for line in status.splitlines() if line.startswith("VmRSS")).split()[1]) / 1024


def measure_relay(batch: int, rounds: int) -> dict[str, list[float]]:
    """Return the relay's CPU time per message in µs, for alternating rounds with and without a console."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        sink = Sink(directory, keep=False)
        relay = Relay(
            directory, f"embedded://{directory}/queue", rabbitmq_inbox="outbox", smtp_threads=1,
            smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port,
        )  # fmt: skip
        try:
            sink.start()
            relay.start()
            relay.wait_ready()
            workers = Group((*relay.worker_pids("receive"), *relay.worker_pids("deliver")))
            _measure_batch_us(relay, sink, batch, workers)  # warm-up
            samples: dict[str, list[float]] = {"without": [], "with": []}
            for _ in range(rounds):
                samples["without"].append(_measure_batch_us(relay, sink, batch, workers))
                with _attached_console(directory):
                    samples["with"].append(_measure_batch_us(relay, sink, batch, workers))
                time.sleep(2)  # let the workers notice that the console has stopped
            return samples
        finally:
            relay.cleanup()
            sink.cleanup()


@contextlib.contextmanager
def _attached_console(directory: Path) -> Iterator[None]:
    port = free_port()
    command = [
        sys.executable, "-m", "mtaq", "console", f"--www-port={port}", f"--data-directory={directory}/data",
        f"--run-directory={directory}/instance", f"--rabbitmq-address=embedded://{directory}/queue",
    ]  # fmt: skip
    process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        wait_until(lambda: _is_ready(port) and _get(port, "frame")[1]["instances"], "the console")
        time.sleep(2)
        yield
    finally:
        process.terminate()
        process.wait()


def _measure_batch_us(relay: Relay, sink: Sink, batch: int, workers: Group) -> float:
    """Send *batch* messages through the relay, and return the CPU time per message in µs."""
    delivered_before, before = len(sink.notes()), cpu_s(workers)
    with smtplib.SMTP("127.0.0.1", relay.port, timeout=60) as client:
        for number in range(batch):
            client.sendmail("ada@example.org", [f"user{number}@example.com"], _CONTENT)
    wait_until(lambda: len(sink.notes()) >= delivered_before + batch, "all messages to reach the sink")
    return (cpu_s(workers) - before) / batch * 1e6


_CONTENT = b"Subject: hello\r\n\r\n" + b"A line of a message, as long as such lines are.\r\n" * 40


def report(count: int, seconds: float, batch: int, rounds: int) -> Iterator[str]:
    """Yield the lines of the report."""
    result = measure_console(count, seconds)
    yield f"{count:,} finished messages, {EVENTS_PER_S:,} events/s"
    yield f"console: {result.memory_mb:.0f} MB, {result.cpu:.0%} CPU"
    for route, times in result.latencies_ms.items():
        latency = f"{statistics.median(times):5.0f} ms, max {max(times):5.0f} ms"
        yield f"  {latency}, {result.cpu_ms[route]:4.0f} ms CPU  {route}"
    costs = {kind: statistics.median(samples) for kind, samples in measure_relay(batch, rounds).items()}
    overhead = costs["with"] / costs["without"] - 1
    yield f"relay: {costs['without']:.0f} µs CPU per message, with a console {overhead:+.1%}"
