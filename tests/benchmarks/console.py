"""The web console under load: a million finished messages, ten thousand events a second, and what the relay pays.

The first part needs no relay: an index of finished messages, processes that say what a busy relay's say, and the same
history. The second sends mail through a real one and compares processor time per message with and without a console.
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
ASKED = 20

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
_QUESTIONS = (
    "now", "sites", "queues", "frame", "messages?query=to:user77@d1.example", "messages?query=from:s3@shop.example",
    "messages?query=site:mx12.example.net", "messages?query=newsletter%2099", "messages?query=nothing-like-this",
    "messages/{id}", "sites/{site}", "reports/sites", "reports/failures",
    "/", "/sites", "/sites/{site}", "/queues", "/messages?query=to:user77@d1.example", "/messages/{id}",
)  # fmt: skip
"""What is asked: of the API, and with a ``/`` at the beginning pages."""


class Load(NamedTuple):
    """What was measured of the console.

    Attributes:
        answers_ms: Question → the times of its answers.
        work_ms: Question → the processor time of an answer, without the other load.
        memory_mb: The most that its process had.
        cpu: Part of a processor that it used.
    """

    answers_ms: dict[str, list[float]]
    work_ms: dict[str, float]
    memory_mb: float
    cpu: float


def events(count: int, began: datetime, step_s: float, rng: random.Random) -> Iterator[list[dict[str, Any]]]:
    """Yield the events of *count* messages, each accepted and then delivered, deferred or failed."""
    for number in range(count):
        at = began + timedelta(seconds=number * step_s)
        id = transaction_id("relay1", now=at, random_bytes=rng.randbytes(16))
        site = f"mx{rng.randrange(SITES)}.example.net"
        to, sender = f"user{rng.randrange(count)}@d{rng.randrange(SITES)}.example", f"s{number % 500}@shop.example"
        fate = rng.choices(("delivered", "deferred", "failed"), (96, 2, 2))[0]
        accepted = {
            "at": at, "event": "message.accepted", "node": "relay1", "message_id": id, "reverse_path": sender,
            "forward_path": to, "size_bytes": 9999, "peer_ip": "198.51.100.7",
            "subject": f"{rng.choice(_WORDS)} {rng.choice(_WORDS)} {number}",
        }  # fmt: skip
        tried = {
            "at": at + timedelta(milliseconds=400), "event": f"delivery.{fate}", "node": "relay1",
            "message_id": f"{id}.1", "attempt": 1, "reverse_path": sender, "forward_path": to, "site": site,
            "mx_host": site, "egress_source": "192.0.2.1", "reply_code": 250, "enhanced_code": "2.0.0",
            "reply_text": f"OK queued as {number}ABCDEF", "outcome": fate, "duration_ms": 40.0,
        }  # fmt: skip
        if fate == "deferred":
            tried |= {"next_attempt_at": at + timedelta(minutes=10), "reply_code": 451}
        yield [accepted, tried]


def fill(path: Path, count: int) -> None:
    """Make an index of *count* messages of the last days."""
    index, rng = MailIndex(path), random.Random(1)
    began = datetime.now(UTC) - timedelta(days=5)
    batch: list[dict[str, Any]] = []
    for number, some in enumerate(events(count, began, 4 * 86_400 / count, rng), start=1):
        batch += some
        if len(batch) >= 20_000 or number == count:
            index.add(batch)
            batch = []
    index.close()


def measure_console(count: int, seconds: float) -> Load:
    """Start a console with *count* finished messages, keep it busy for *seconds*, and ask it meanwhile."""
    with tempfile.TemporaryDirectory() as name:
        directory, port = Path(name), free_port()
        (directory / "data" / "history").mkdir(parents=True)
        fill(directory / "data" / "console.db", count)
        with _console(directory, port) as pid:
            site = wait_until(lambda: _ask(port, "sites")[1]["sites"], "the console to know what waits")[0]["site"]
            names = {"id": _ask(port, "messages")[1]["rows"][0]["id"], "site": site}
            work = {question: _work_ms(port, pid, question.format(**names)) for question in _QUESTIONS}
            ending = multiprocessing.Event()  # in a thread, the load would delay the timed requests
            busy = multiprocessing.Process(target=_keep_busy, args=(directory, ending), daemon=True)
            busy.start()
            answers: dict[str, list[float]] = {question: [] for question in _QUESTIONS}
            began, before, memory = time.monotonic(), cpu_s(Group((pid,))), 0.0
            while time.monotonic() - began < seconds:
                for question in _QUESTIONS:
                    answers[question].append(_ask(port, question.format(**names))[0])
                memory = max(memory, _memory_mb(pid))
            used = (cpu_s(Group((pid,))) - before) / (time.monotonic() - began)
            ending.set()
            busy.join()
    return Load(answers, work, memory, used)


@contextlib.contextmanager
def _console(directory: Path, port: int) -> Iterator[int]:
    command = [
        sys.executable, "-m", "mtaq", "console", f"--www-port={port}", f"--data-directory={directory}/data",
        f"--run-directory={directory}/run", f"--rabbitmq-address=embedded://{directory}/queue", "--history-size=4GB",
    ]  # fmt: skip
    process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        wait_until(lambda: _answers(port), "the console")
        yield process.pid
    finally:
        process.terminate()
        process.wait()


def _keep_busy(directory: Path, ending: Event) -> None:
    """Be the processes of a relay: a frame a second each, and their part of the history."""
    rng, second = random.Random(2), 0
    lines = [directory / "data" / "history" / f"mail.20260101T000000.deliver-{each}.jsonl" for each in range(PROCESSES)]
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in lines]
        for each in sockets:
            each.connect(str(directory / "run" / "console.sock"))
        while not ending.is_set():
            began = time.monotonic()
            for number, (path, sock) in enumerate(zip(lines, sockets, strict=True)):
                now = datetime.now(UTC)
                some = list(events(EVENTS_PER_S // 2 // PROCESSES, now - timedelta(seconds=1), 0.0005, rng))
                counts: dict[str, int] = {}
                for _, tried in some:
                    counts[tried["site"]] = counts.get(tried["site"], 0) + 1
                with path.open("ab") as file:
                    file.write(b"".join(format_json_line(event) for pair in some for event in pair))
                told = [["delivery.delivered", site, "192.0.2.1", "first", many] for site, many in counts.items()]
                frame = {
                    "node": "relay1", "process": f"deliver {number}", "pid": number, "at": int(time.time()),
                    "broker": "up", "notes": [], "seen": 2 * len(some),
                    "counts": told,
                }  # fmt: skip
                sock.sendall(format_json_line(frame))
            second += 1
            ending.wait(max(0.0, 1 - (time.monotonic() - began)))


def _answers(port: int) -> bool:
    try:
        return _ask(port, "settings")[0] > 0
    except OSError:
        return False


def _ask(port: int, question: str) -> tuple[float, Any]:
    began, is_page = time.perf_counter(), question.startswith("/")
    with urllib.request.urlopen(
        f"http://127.0.0.1:{port}{'' if is_page else '/api/v1/'}{question}", timeout=60
    ) as answer:
        body = answer.read()
    return (time.perf_counter() - began) * 1000, None if is_page else json.loads(body)


def _work_ms(port: int, pid: int, question: str) -> float:
    before = cpu_s(Group((pid,)))
    for _ in range(ASKED):
        _ask(port, question)
    return (cpu_s(Group((pid,))) - before) / ASKED * 1000


def _memory_mb(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(next(line for line in status.splitlines() if line.startswith("VmRSS")).split()[1]) / 1024


def measure_relay(batch: int, rounds: int) -> dict[str, list[float]]:
    """Return the processor time for each message in microseconds, with and without a console, in turn."""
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
            _pass_on(relay, sink, batch, workers)  # warm-up
            found: dict[str, list[float]] = {"without": [], "with": []}
            for _ in range(rounds):
                found["without"].append(_pass_on(relay, sink, batch, workers))
                with _listening(directory):
                    found["with"].append(_pass_on(relay, sink, batch, workers))
                time.sleep(2)  # until the processes have noticed that nobody listens
            return found
        finally:
            relay.cleanup()
            sink.cleanup()


@contextlib.contextmanager
def _listening(directory: Path) -> Iterator[None]:
    port = free_port()
    command = [
        sys.executable, "-m", "mtaq", "console", f"--www-port={port}", f"--data-directory={directory}/data",
        f"--run-directory={directory}/instance", f"--rabbitmq-address=embedded://{directory}/queue",
    ]  # fmt: skip
    process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        wait_until(lambda: _answers(port) and _ask(port, "frame")[1]["instances"], "the console")
        time.sleep(2)
        yield
    finally:
        process.terminate()
        process.wait()


def _pass_on(relay: Relay, sink: Sink, batch: int, workers: Group) -> float:
    """Send *batch* messages through the relay; return the processor time for each."""
    there, before = len(sink.notes()), cpu_s(workers)
    with smtplib.SMTP("127.0.0.1", relay.port, timeout=60) as client:
        for number in range(batch):
            client.sendmail("ada@example.org", [f"user{number}@example.com"], _CONTENT)
    wait_until(lambda: len(sink.notes()) >= there + batch, "the sink to have all")
    return (cpu_s(workers) - before) / batch * 1e6


_CONTENT = b"Subject: hello\r\n\r\n" + b"A line of a message, as long as such lines are.\r\n" * 40


def report(count: int, seconds: float, batch: int, rounds: int) -> Iterator[str]:
    """Yield the figures, a line each."""
    load = measure_console(count, seconds)
    yield f"{count:,} finished messages, {EVENTS_PER_S:,} events a second"
    yield f"console: {load.memory_mb:.0f} MB, {load.cpu:.0%} of a processor"
    for question, times in load.answers_ms.items():
        clock = f"{statistics.median(times):5.0f} ms, at most {max(times):5.0f} ms"
        yield f"  {clock}, {load.work_ms[question]:4.0f} ms of a processor  {question}"
    costs = {kind: statistics.median(found) for kind, found in measure_relay(batch, rounds).items()}
    more = costs["with"] / costs["without"] - 1
    yield f"relay: {costs['without']:.0f} µs of processor time a message, with a console {more:+.1%}"
