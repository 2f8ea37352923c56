"""Compare mtaq with other mail servers in one table. Ratios hold even on a busy machine, unlike absolute rates.

The servers of a row are measured alternately, and the row shows the median ratio over the rounds.
"""

from __future__ import annotations

import contextlib
import socket
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path
from statistics import median

from tests.benchmarks import plan
from tests.benchmarks.instructions import PROCESSES, Count, choose_counter, count_instructions
from tests.benchmarks.load import OFFICE_MIX, Case
from tests.benchmarks.measure import Measurement, Server
from tests.benchmarks.peers import PeerFailed
from tests.benchmarks.report import group_by_server
from tests.support.rabbitmq import RabbitNode

_TIME_HEADING = """\
| work | peer | peer | mtaq | ratio (rounds) | CPU µs: peer | mtaq | broker, script, SMTP server, delivery |
|---|---|---|---|---|---|---|---|"""
_INSTRUCTIONS_HEADING = """\
| work | server | script | SMTP server | delivery | total | relative to the baseline |
|---|---|---|---|---|---|---|"""

#: The number of messages that the latency row sends, one at a time.
_LATENCY_MESSAGES = 100
#: The pause before each one, because a relay still syncs, logs and cleans up after the sink has the previous message.
_IDLE_S = 0.05


@dataclass(frozen=True, slots=True)
class Row:
    """A row of the table. Consecutive rows with the same ``what`` and ``variant`` share their servers.

    Attributes:
        size_kb: The size of each message, or ``None`` for the office mix.
        counted_messages: The number of messages whose instructions are counted, or 0 if the row only measures time.
            With too few, opening connections distorts the count; with too many, slowed delivery parks mail.
    """

    what: str
    title: str
    size_kb: int | None = 10
    recipients: int = 1
    reuse: bool = True
    variant: plan.Variant = plan.PLAIN
    counted_messages: int = 400

    def __str__(self) -> str:
        size = "" if self.size_kb is None else f", {self.size_kb} KB"
        return f"{self.title}{size}{'' if self.reuse else ', new connections'}"

    def to_case(self, sessions: int) -> Case:
        """Return the row's load."""
        size_bytes, is_mix = (self.size_kb or 0) * 1024, self.size_kb is None
        return Case(size_bytes, self.reuse, sessions, None, self.recipients, self.variant.production, is_mix)


@dataclass(frozen=True, slots=True)
class Comparison:
    """What to compare.

    Attributes:
        rows: Keys of ``ROWS``.
        messages: The number per load, or ``None`` to choose one for each row.
        script: The name of the consumer script, for the rows that have one.
        baseline: The directory with the ``mtaq`` package of another version.
        node: A running RabbitMQ node to use instead of a private one.
    """

    rows: Collection[str]
    sessions: int
    messages: int | None
    script: str
    baseline: Path | None
    node: RabbitNode | None

    def select_rows(self) -> dict[str, Row]:
        """Return the selected rows by name, with the selected script."""
        return {
            name: replace(row, variant=replace(row.variant, script=row.variant.script and self.script))
            for name, row in ROWS.items()
            if name in self.rows
        }


_SERVERS = {
    "intake": ("postfix", "haraka", "baseline", "mtaq"),
    "relay": ("postfix", "baseline", "mtaq"),
    "cluster": ("mtaq", "mtaq-postgresql"),
}
_SCRIPT = plan.Variant(script="header")
_PYTHON_SINK = replace(_SCRIPT, python_sink=True)

#: The rows, by the names that ``--rows`` selects.
ROWS = {
    "intake": Row("intake", "intake"),
    "relay": Row("relay", "relay without a script"),
    "script": Row("relay", "relay", variant=_SCRIPT),
    "script-new": Row("relay", "relay", reuse=False, variant=_SCRIPT),
    "script-100k": Row("relay", "relay", 100, variant=_SCRIPT, counted_messages=100),
    "latency": Row("relay", "one message alone", variant=_SCRIPT, counted_messages=0),
    "mix": Row("relay", "office mix", None, variant=_PYTHON_SINK, counted_messages=len(OFFICE_MIX)),
    "script-2m": Row("relay", "relay", 2048, variant=_PYTHON_SINK, counted_messages=20),
    "recipients-5": Row("relay", "5 recipients", 30, 5, variant=_PYTHON_SINK, counted_messages=60),
    "recipients-20": Row("relay", "20 recipients", 100, 20, variant=_PYTHON_SINK, counted_messages=20),
    "production": Row("relay", "STARTTLS and DKIM", variant=replace(_SCRIPT, production=True)),
    "embedded": Row("relay", "embedded queue", variant=replace(_SCRIPT, embedded=True)),
    "cluster": Row("cluster", "relay with PostgreSQL", counted_messages=0),
}


def compare_time(
    comparison: Comparison, *, rounds: int, load_s: float, print_line: Callable[[str], None]
) -> Iterator[tuple[str, Measurement]]:
    """Measure rates and CPU time, print the table, and yield each measurement with the name of its row.

    Raises:
        LoadFailed: A message was not accepted.
        PeerFailed: A server did not start, or lost messages.
    """
    print_line(_TIME_HEADING)
    sessions, messages = comparison.sessions, comparison.messages
    for (what, variant), group in _group_by_servers(comparison.select_rows()):
        with plan.running(
            what, _SERVERS[what], sessions=sessions, variant=variant, baseline=comparison.baseline,
            shared_node=comparison.node,
        ) as running:  # fmt: skip
            for name, row in group:
                if name == "latency":
                    for line in _measure_latency(
                        running.servers, messages=min(messages or _LATENCY_MESSAGES, _LATENCY_MESSAGES)
                    ):
                        print_line(line)
                    continue
                case = row.to_case(sessions)
                measurements = list(
                    plan.measure_alternately(running.servers, case, rounds=rounds, messages=messages, load_s=load_s)
                )
                for line in _format_rows(str(row), measurements, case):
                    print_line(line)
                if what == "cluster":
                    print_line(_format_database_overhead(*group_by_server(measurements, case).values()))
                yield from ((name, measurement) for measurement in measurements)


def compare_instructions(
    comparison: Comparison, *, profiles: Path, print_line: Callable[[str], None]
) -> Iterator[tuple[str, Count]]:
    """Count instructions, print the table, and yield each count with the name of its row.

    callgrind's profiles are saved in the directory *profiles*.

    Raises:
        LoadFailed: A message was not accepted.
        PeerFailed: A server did not start or lost messages, or no tool can count instructions.
    """
    # One sink for all rows lets them share their servers, which are slow to start under valgrind.
    rows = {
        name: replace(row, variant=replace(row.variant, python_sink=True))
        for name, row in comparison.select_rows().items()
        if row.counted_messages
    }
    with tempfile.TemporaryDirectory(prefix="mtaq-counter-") as directory:
        counter = choose_counter(Path(directory))
        print_line(f"Thousands of instructions per message, counted by {counter.name}:\n\n{_INSTRUCTIONS_HEADING}")
        for (what, variant), group in _group_by_servers(rows):
            with plan.running(
                what, ("baseline", "mtaq"), sessions=comparison.sessions, variant=variant,
                baseline=comparison.baseline, python=counter.python, shared_node=comparison.node,
            ) as running:  # fmt: skip
                for name, row in group:
                    case, messages = row.to_case(comparison.sessions), comparison.messages or row.counted_messages
                    baseline = None
                    for server in running.servers:
                        count = count_instructions(server, case, messages, counter, profiles / name)
                        print_line(_format_count(str(row), count, baseline))
                        baseline = count
                        yield name, count


def _group_by_servers(rows: dict[str, Row]) -> Iterator[tuple[tuple[str, plan.Variant], Iterator[tuple[str, Row]]]]:
    return groupby(rows.items(), lambda item: (item[1].what, item[1].variant))


def _format_count(what: str, count: Count, baseline: Count | None) -> str:
    total = sum(count.instructions.values())
    cells = [f"{count.instructions[name] / 1000:,.0f}" if name in count.instructions else "" for name in PROCESSES]
    ratio = f"{total / sum(baseline.instructions.values()):.3f}" if baseline else ""
    return f"| {what} | {count.server} | {' | '.join(cells)} | {total / 1000:,.0f} | {ratio} |"


def _format_cpu_by_process(runs: Sequence[Measurement]) -> str:
    return ", ".join(
        f"{median(run.cpu_us[name] for run in runs):.0f}" if name in runs[0].cpu_us else "-"
        for name in ("rabbitmq", *PROCESSES)
    )


def _format_rows(what: str, measurements: Sequence[Measurement], case: Case) -> Iterator[str]:
    servers = group_by_server(measurements, case)
    *_, own = servers.values()
    for name, runs in servers.items():
        if runs is own:
            continue
        ratios = [mine.per_s / theirs.per_s for mine, theirs in zip(own, runs, strict=True)]
        rates = [median(run.per_s for run in side) for side in (runs, own)]
        cpu = [median(sum(run.cpu_us.values()) for run in side) for side in (runs, own)]
        by_process = _format_cpu_by_process(own)
        if name == "baseline":
            by_process += f" (baseline: {_format_cpu_by_process(runs)})"
        yield (
            f"| {what} | {name} | {rates[0]:,.0f}/s | {rates[1]:,.0f}/s "
            f"| {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) "
            f"| {cpu[0]:,.0f} | {cpu[1]:,.0f} | {by_process} |"
        )


def _format_database_overhead(sqlite: Sequence[Measurement], postgresql: Sequence[Measurement]) -> str:
    """Compare the CPU time per message, including work that is put off until after the load."""

    def cpu_us(run: Measurement, *prefixes: str) -> float:
        groups = [*run.cpu_us.items(), *run.cpu_after_us.items()]
        return sum(used for name, used in groups if name.startswith(prefixes))

    lines = ["", "CPU time per message with SQLite and with PostgreSQL:"]
    for title, prefixes in (
        ("all processes", ("",)),
        ("without the load generator and sink", ("mtaq", "rabbitmq", "postgresql")),
        ("mtaq", ("mtaq",)),
        ("RabbitMQ", ("rabbitmq",)),
        ("PostgreSQL", ("postgresql",)),
    ):
        before, after = ([cpu_us(run, *prefixes) for run in side] for side in (sqlite, postgresql))
        line = f"- {title}: {median(before):,.0f} µs and {median(after):,.0f} µs"
        if all(before):
            changes = [shared / local - 1 for local, shared in zip(before, after, strict=True)]
            line += f", {median(changes):+.0%} ({min(changes):+.0%} to {max(changes):+.0%})"
        lines.append(line)
    return "\n".join(lines)


def _measure_latency(servers: Sequence[Server], *, messages: int) -> Iterator[str]:
    """Yield the table rows for one message's latency through an idle relay, from EHLO to arrival at the sink."""
    durations_s: dict[str, list[float]] = {server.name: [] for server in servers}
    for _ in range(messages):
        for server in servers:
            durations_s[server.name].append(_time_one_message_s(server))
    *peers, (_, own_ms) = [(name, median(values) * 1000) for name, values in durations_s.items()]
    for name, peer_ms in peers:
        yield f"| one message alone | {name} | {peer_ms:.1f} ms | {own_ms:.1f} ms | {own_ms / peer_ms:.2f} | | | |"


def _time_one_message_s(server: Server) -> float:
    time.sleep(_IDLE_S)
    server.begin()
    with contextlib.closing(socket.create_connection(("127.0.0.1", server.port), timeout=30)) as client:
        replies = client.makefile("rb")
        _expect(replies.readline(), b"220")
        started_at = time.monotonic()
        for command in (b"EHLO load.test", b"MAIL FROM:<sender@load.test>", b"RCPT TO:<one@destination.test>", b"DATA"):
            client.sendall(command + b"\r\n")
            while (line := replies.readline())[3:4] == b"-":
                pass
            _expect(line, b"354" if command == b"DATA" else b"250")
        client.sendall(b"From: <sender@load.test>\r\nSubject: one\r\n\r\n" + b"One line of text.\r\n" * 50 + b".\r\n")
        _expect(replies.readline(), b"250")
        finished_at = server.wait_done(1)
        client.sendall(b"QUIT\r\n")
    return finished_at - started_at


def _expect(line: bytes, code: bytes) -> None:
    if not line.startswith(code):
        raise PeerFailed(f"expected {code.decode()}, not {line.decode(errors='replace').strip()!r}")
