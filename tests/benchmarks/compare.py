"""Compare mtaq with other mail servers in one table. Ratios hold even on a busy machine, unlike absolute rates.

The servers of a row are measured alternately, and the row shows the median ratio over the rounds.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from statistics import median

from tests.benchmarks import plan
from tests.benchmarks.load import Case
from tests.benchmarks.measure import Measurement, Server
from tests.benchmarks.peers import PeerFailed
from tests.benchmarks.report import group_by_server

HEADING = """\
| work | peer | peer | mtaq | ratio (rounds) | CPU time: peer | mtaq |
|---|---|---|---|---|---|---|"""

#: The number of messages that the latency row sends, one at a time.
_LATENCY_MESSAGES = 100
#: The pause before each one, because a relay still syncs, logs and cleans up after the sink has the previous message.
_IDLE_S = 0.05


@dataclass(frozen=True, slots=True)
class Row:
    """A row of the table. Consecutive rows with the same ``what`` and ``variant`` share their servers."""

    what: str
    title: str
    size_kb: int = 10
    reuse: bool = True
    variant: plan.Variant = plan.PLAIN


_SERVERS = {
    "intake": ("postfix", "haraka", "baseline", "mtaq"),
    "relay": ("postfix", "baseline", "mtaq"),
    "cluster": ("mtaq", "mtaq-postgresql"),
}
_SCRIPT = plan.Variant(script=True)

#: The rows, by the names that ``--rows`` selects.
ROWS = {
    "intake": Row("intake", "intake"),
    "relay": Row("relay", "relay without a script"),
    "script": Row("relay", "relay", variant=_SCRIPT),
    "script-new": Row("relay", "relay", reuse=False, variant=_SCRIPT),
    "script-100k": Row("relay", "relay", 100, variant=_SCRIPT),
    "latency": Row("relay", "one message alone", variant=_SCRIPT),
    "script-2m": Row("relay", "relay", 2048, variant=plan.Variant(script=True, large=True)),
    "recipients-5": Row("relay", "5 recipients", 30, variant=plan.Variant(script=True, recipients=5)),
    "recipients-20": Row("relay", "20 recipients", 100, variant=plan.Variant(script=True, recipients=20)),
    "production": Row("relay", "STARTTLS and DKIM", variant=plan.Variant(script=True, production=True)),
    "embedded": Row("relay", "embedded queue", variant=plan.Variant(script=True, embedded=True)),
    "cluster": Row("cluster", "relay with PostgreSQL"),
}


def run_comparison(
    names: Collection[str],
    *,
    sessions: int,
    rounds: int,
    messages: int | None,
    load_s: float,
    baseline: Path | None,
    print_line: Callable[[str], None],
) -> Iterator[tuple[str, Measurement]]:
    """Measure the rows in *names*, print the table, and yield each measurement with the name of its row.

    Raises:
        LoadFailed: A message was not accepted.
        PeerFailed: A server did not start, or lost messages.
    """
    rows = [(name, row) for name, row in ROWS.items() if name in names]
    for (what, variant), group in groupby(rows, lambda item: (item[1].what, item[1].variant)):
        with plan.running(what, _SERVERS[what], sessions=sessions, variant=variant, baseline=baseline) as running:
            for name, row in group:
                if name == "latency":
                    for line in _measure_latency(
                        running.servers, messages=min(messages or _LATENCY_MESSAGES, _LATENCY_MESSAGES)
                    ):
                        print_line(line)
                    continue
                case = Case(row.size_kb * 1024, row.reuse, sessions, None, variant.recipients, variant.production)
                measurements = list(
                    plan.measure_alternately(running.servers, case, rounds=rounds, messages=messages, load_s=load_s)
                )
                for line in _format_rows(row.title, measurements, case):
                    print_line(line)
                if what == "cluster":
                    print_line(_format_database_overhead(*group_by_server(measurements, case).values()))
                yield from ((name, measurement) for measurement in measurements)


def _format_rows(what: str, measurements: Sequence[Measurement], case: Case) -> Iterator[str]:
    servers = group_by_server(measurements, case)
    *_, own = servers.values()
    for name, runs in servers.items():
        if runs is own:
            continue
        ratios = [mine.per_s / theirs.per_s for mine, theirs in zip(own, runs, strict=True)]
        rates = [median(run.per_s for run in side) for side in (runs, own)]
        cpu = [median(sum(run.cpu_us.values()) for run in side) for side in (runs, own)]
        connections = "reused" if case.reuse else "new"
        yield (
            f"| {what}, {case.size_bytes // 1024} KB, {connections} connections | {name} | {rates[0]:,.0f}/s "
            f"| {rates[1]:,.0f}/s | {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) "
            f"| {cpu[0]:,.0f} µs | {cpu[1]:,.0f} µs |"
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
        yield f"| one message alone | {name} | {peer_ms:.1f} ms | {own_ms:.1f} ms | {own_ms / peer_ms:.2f} | | |"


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
