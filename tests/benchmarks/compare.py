"""mtaq against its peers in one table. The ratio is the result, because it also holds on a busy machine.

The servers of a row are loaded in turn, and its ratio is the median over the rounds.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from statistics import median

from tests.benchmarks import plan
from tests.benchmarks.load import Case
from tests.benchmarks.measure import Measurement, Server
from tests.benchmarks.peers import PeerFailed
from tests.benchmarks.report import of_case

HEADING = """\
| work | peer | peer | mtaq | ratio (rounds) | CPU time: peer | mtaq |
|---|---|---|---|---|---|---|"""

#: Messages that go alone, one after the other.
_ALONE = 100
#: Before each of them: a relay still syncs, logs and cleans up when the sink has the message.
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
    "intake": ("postfix", "haraka", "mtaq"),
    "relay": ("postfix", "mtaq"),
    "signing": ("postfix-opendkim", "mtaq-dkim"),
    "cluster": ("mtaq", "mtaq-postgresql"),
}

#: The rows, by the names that ``--rows`` selects.
ROWS = {
    "intake": Row("intake", "intake"),
    "intake-new": Row("intake", "intake", reuse=False),
    "intake-large": Row("intake", "intake", 100, reuse=False),
    "relay": Row("relay", "relay"),
    "relay-new": Row("relay", "relay", reuse=False),
    "relay-large": Row("relay", "relay", 100),
    "latency": Row("relay", "one message alone"),
    "script": Row("relay", "README script", variant=plan.Variant(script=True)),
    "embedded": Row("relay", "relay, embedded queue", variant=plan.Variant(embedded=True)),
    "script-embedded": Row("relay", "README script, embedded queue", variant=plan.Variant(script=True, embedded=True)),
    "starttls": Row("relay", "relay, STARTTLS on both sides", variant=plan.Variant(starttls=True)),
    "script-starttls": Row(
        "relay", "README script, STARTTLS on both sides", variant=plan.Variant(script=True, starttls=True)
    ),
    "recipients": Row(
        "relay", "relay, 20 recipients, message store", 100, True, plan.Variant(store=True, recipients=20)
    ),
    "signing": Row("signing", "signing"),
    "cluster": Row("cluster", "relay with PostgreSQL"),
}


def compared(
    names: Collection[str], *, sessions: int, rounds: int, messages: int | None, say: Callable[[str], None]
) -> Iterator[tuple[str, Measurement]]:
    """Measure the rows called *names*, *say* each line of the table, and yield each measurement with its row's name.

    Raises:
        LoadFailed: A message was not accepted.
        PeerFailed: A server did not start, or lost messages.
    """
    rows = [(name, row) for name, row in ROWS.items() if name in names]
    for (what, variant), group in groupby(rows, lambda item: (item[1].what, item[1].variant)):
        with plan.running(what, _SERVERS[what], sessions=sessions, variant=variant) as running:
            for name, row in group:
                if name == "latency":
                    for line in _alone(running.servers, messages=min(messages or _ALONE, _ALONE)):
                        say(line)
                    continue
                case = Case(row.size_kb * 1024, row.reuse, sessions, None, variant.recipients, variant.starttls)
                done = list(plan.in_turn(running.servers, case, rounds=rounds, messages=messages))
                for line in _rows(row.title, done, case):
                    say(line)
                if what == "cluster":
                    say(_cost_of_sharing(*of_case(done, case).values()))
                yield from ((name, measurement) for measurement in done)


def _rows(what: str, done: Sequence[Measurement], case: Case) -> Iterator[str]:
    servers = of_case(done, case)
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


def _cost_of_sharing(sqlite: Sequence[Measurement], postgresql: Sequence[Measurement]) -> str:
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


def _alone(servers: Sequence[Server], *, messages: int) -> Iterator[str]:
    """How long one message takes on an idle relay, from EHLO to the sink's count."""
    if len(servers) < 2:
        return
    peer, own = servers
    taken: dict[str, list[float]] = {server.name: [] for server in servers}
    for _ in range(messages):
        for server in servers:
            taken[server.name].append(_one_message_s(server))
    times = [median(taken[server.name]) * 1000 for server in (peer, own)]
    yield f"| one message alone | {peer.name} | {times[0]:.1f} ms | {times[1]:.1f} ms | {times[1] / times[0]:.2f} | | |"


def _one_message_s(server: Server) -> float:
    time.sleep(_IDLE_S)
    server.begin()
    with contextlib.closing(socket.create_connection(("127.0.0.1", server.port), timeout=30)) as client:
        replies = client.makefile("rb")
        _expect(replies.readline(), b"220")
        began = time.monotonic()
        for command in (b"EHLO load.test", b"MAIL FROM:<sender@load.test>", b"RCPT TO:<one@destination.test>", b"DATA"):
            client.sendall(command + b"\r\n")
            while (line := replies.readline())[3:4] == b"-":
                pass
            _expect(line, b"354" if command == b"DATA" else b"250")
        client.sendall(b"From: <sender@load.test>\r\nSubject: one\r\n\r\n" + b"One line of text.\r\n" * 50 + b".\r\n")
        _expect(replies.readline(), b"250")
        ended = server.wait_done(1)
        client.sendall(b"QUIT\r\n")
    return ended - began


def _expect(line: bytes, code: bytes) -> None:
    if not line.startswith(code):
        raise PeerFailed(f"{code.decode()} was expected, not {line.decode(errors='replace').strip()!r}")
