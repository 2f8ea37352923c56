"""mtaq against its peers in one table: the ratio is the measure, because it holds on a busy machine as well.

Every row has its servers loaded in turn; a ratio is the median of those of the rounds.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from statistics import median

from tests.benchmarks import plan
from tests.benchmarks.load import Case
from tests.benchmarks.measure import Measurement, Server
from tests.benchmarks.peers import PeerFailed
from tests.benchmarks.report import of_case

HEADING = """\
| work | peer | peer | mtaq | ratio (rounds) | processor time: peer | mtaq |
|---|---|---|---|---|---|---|"""

#: Messages that go alone, one after the other.
_ALONE = 100
#: Before each of them: a relay still syncs, logs and cleans up when the sink has the message.
_IDLE_S = 0.05


@dataclass(frozen=True, slots=True)
class Work:
    """A benchmark, and the cases of it that are compared."""

    what: str
    servers: Sequence[str]
    cases: Sequence[tuple[int, bool]]


WORKS = (
    Work("intake", ("postfix", "haraka", "mtaq"), ((10, True), (10, False), (100, False))),
    Work("relay", ("postfix", "mtaq"), ((10, True), (10, False), (100, True))),
    Work("signing", ("postfix-opendkim", "mtaq-dkim"), ((10, True),)),
)


def compared(
    *, sessions: int, rounds: int, messages: int | None, say: Callable[[str], None]
) -> Iterator[tuple[str, Measurement]]:
    """
    Measure everything, *say* the rows of the table as they are known, and yield each measurement with its benchmark.

    Raises:
        LoadFailed: A message was not answered 250.
        PeerFailed: A server did not start, or lost messages.
    """
    for work in WORKS:
        with plan.running(work.what, work.servers, sessions=sessions) as running:
            for kilobytes, reuse in work.cases:
                case = Case(kilobytes * 1024, reuse, sessions)
                done = list(plan.in_turn(running.servers, case, rounds=rounds, messages=messages))
                for line in _rows(work.what, done, case):
                    say(line)
                yield from ((work.what, measurement) for measurement in done)
            if work.what == "relay":
                for line in _alone(running.servers, messages=min(messages or _ALONE, _ALONE)):
                    say(line)


def _rows(what: str, done: Sequence[Measurement], case: Case) -> Iterator[str]:
    servers = of_case(done, case)
    own = next(runs for name, runs in servers.items() if name.startswith("mtaq"))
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
