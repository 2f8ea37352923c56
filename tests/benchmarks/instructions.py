"""Count the instructions that mtaq's processes execute per message, which vary far less than their CPU time.

Only user-space instructions count. ``perf stat`` reads the CPU's counters; callgrind stands in where there are none,
as in most virtual machines.
"""

from __future__ import annotations

import contextlib
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from tests.benchmarks.load import Case, send
from tests.benchmarks.measure import Server, wait_rest
from tests.benchmarks.peers import PeerFailed

#: The process groups that are counted.
PROCESSES = ("script", "mtaq receive", "mtaq deliver")

#: The workers' timers fire once a second, so a shorter sample would be too coarse.
_IDLE_SAMPLE_S = 4
#: The lowest sample counts, because a rare periodic task may fall into another.
_IDLE_SAMPLES = 2
#: The time after a load in which the workers write what they have buffered.
_FLUSH_S = 1.0
_COMMAND_TIMEOUT_S = 60

#: callgrind counts every byte of a ``rep movsb`` or ``rep stosb`` as an instruction, so glibc must not use them.
_GLIBC_TUNABLES = ":".join(f"glibc.cpu.x86_rep_{name}_threshold={2**31}" for name in ("movsb", "stosb"))


class Counter(Protocol):
    """A tool that counts the instructions of running processes."""

    name: str
    #: The interpreter that the processes must be started with.
    python: str

    def start(self, pid: int) -> None:
        """Start counting from zero, in all threads of the process."""

    def stop(self, pid: int, profile: Path | None = None) -> int:
        """Stop counting and return the count. If the tool records a *profile*, save it."""


class Perf:
    """Counts a hardware *event* at full speed."""

    name = "perf stat"
    python = sys.executable

    def __init__(self, event: str = "instructions:u") -> None:
        self._command = ["perf", "stat", "-x,", "-e", event]
        self._running: dict[int, subprocess.Popen[str]] = {}

    def is_supported(self) -> bool:
        """Return whether perf is installed and can count the event."""
        if shutil.which("perf") is None:
            return False
        return self._parse(subprocess.run([*self._command, "true"], capture_output=True, text=True).stderr) > 0

    def start(self, pid: int) -> None:
        """Attach perf, which counts while its command runs: from the first line of output until its input ends."""
        command = [*self._command, "-p", str(pid), "--", "sh", "-c", "echo; cat"]
        pipe = subprocess.PIPE
        self._running[pid] = process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True)
        assert process.stdout is not None
        if not process.stdout.readline():
            raise PeerFailed(f"perf cannot attach to process {pid}: {process.communicate()[1]}")

    def stop(self, pid: int, profile: Path | None = None) -> int:
        """Detach perf and return its count."""
        return self._parse(self._running.pop(pid).communicate(timeout=_COMMAND_TIMEOUT_S)[1])

    @staticmethod
    def _parse(output: str) -> int:
        """Add up the lines, of which a hybrid CPU has one per core type. A process that never ran has no number."""
        return sum(map(int, re.findall(r"^(\d+),", output, re.M)))


class Callgrind:
    """Runs the processes under valgrind, which slows them down about 5 times, and 50 times once it counts."""

    name = "callgrind"

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        command = [
            "env", "PYTHONHASHSEED=0", f"GLIBC_TUNABLES={_GLIBC_TUNABLES}",
            "valgrind", "--quiet", "--tool=callgrind", "--instr-atstart=no", "--dump-line=no",
            f"--callgrind-out-file={directory}/%p", f"--vgdb-prefix={directory}/vgdb", sys.executable,
        ]  # fmt: skip
        wrapper = directory / "python"
        wrapper.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        wrapper.chmod(0o755)
        self.python = str(wrapper)

    def start(self, pid: int) -> None:
        """Turn instrumentation on. It stays on, because each switch makes valgrind translate all code again."""
        self._control(pid, "instrumentation on", "zero")

    def stop(self, pid: int, profile: Path | None = None) -> int:
        """Dump the profile and return its total."""
        self._control(pid, "dump")
        (dump,) = self._directory.glob(f"{pid}.*")
        (total,) = re.findall(rb"^totals: (\d+)", dump.read_bytes(), re.M)
        if profile is not None:
            shutil.copy(dump, profile)
        dump.unlink()
        return int(total)

    def _control(self, pid: int, *commands: str) -> None:
        """Send monitor commands with vgdb, as callgrind_control does after searching all processes."""
        arguments = [word for command in commands for word in ("-c", *command.split())]
        vgdb = ["vgdb", f"--vgdb-prefix={self._directory}/vgdb", f"--pid={pid}", *arguments]
        result = subprocess.run(vgdb, capture_output=True, text=True, timeout=_COMMAND_TIMEOUT_S)
        if result.returncode:
            raise PeerFailed(f"cannot control callgrind in process {pid}: {result.stderr}")


def choose_counter(directory: Path) -> Counter:
    """Return perf if it works on this machine, and otherwise callgrind, which keeps its files in *directory*."""
    perf = Perf()
    if perf.is_supported():
        return perf
    if shutil.which("valgrind") is None:
        raise PeerFailed("perf cannot count instructions here, and valgrind is missing: apt-get install valgrind")
    return Callgrind(directory)


@dataclass(frozen=True, slots=True)
class Count:
    """The instructions per message of one load on one server, by process group.

    Attributes:
        instructions: The count, without *idle_instructions*.
        idle_instructions: What the processes would have executed in the same time without any mail.
    """

    server: str
    messages: int
    instructions: dict[str, int]
    idle_instructions: dict[str, int]


def count_instructions(server: Server, case: Case, messages: int, counter: Counter, profiles: Path) -> Count:
    """Warm *server* up, then count the instructions for *messages* messages.

    The file names of any profiles start with *profiles*.

    Raises:
        LoadFailed: A message was not accepted.
        PeerFailed: Messages were lost or duplicated, or the counter failed.
    """
    with _counting(server, counter, None):  # callgrind warms up too
        _relay(server, case, max(1, messages // 4))
    with _counting(server, counter, profiles) as load:
        _relay(server, case, messages)
    idle_samples = [_sample_idle(server, counter) for _ in range(_IDLE_SAMPLES)]
    if (arrived := server.collect()) != (expected := case.count_recipients(messages)):
        raise PeerFailed(f"{server.name} delivered to {arrived} recipients instead of {expected}")
    background = {
        name: seconds * min(idle.counts[name] / idle.seconds[name] for idle in idle_samples)
        for name, seconds in load.seconds.items()
    }
    return Count(
        server.name,
        messages,
        {name: round((count - background[name]) / messages) for name, count in load.counts.items()},
        {name: round(count / messages) for name, count in background.items()},
    )


def _relay(server: Server, case: Case, messages: int) -> None:
    server.begin()
    send(server.port, case, messages)
    server.wait_done(case.count_recipients(messages))
    time.sleep(_FLUSH_S)
    wait_rest(server.groups())


@dataclass(frozen=True, slots=True)
class _Sample:
    """The instructions and the counting time, each summed over the processes of a group."""

    counts: dict[str, int]
    seconds: dict[str, float]


def _sample_idle(server: Server, counter: Counter) -> _Sample:
    with _counting(server, counter, None) as sample:
        time.sleep(_IDLE_SAMPLE_S)
    return sample


@contextlib.contextmanager
def _counting(server: Server, counter: Counter, profiles: Path | None) -> Iterator[_Sample]:
    """Yield a sample that is filled in when the block ends."""
    groups = server.groups()
    processes = [(name, number, pid) for name in PROCESSES if name in groups
                 for number, pid in enumerate(groups[name].pids, 1)]  # fmt: skip
    sample = _Sample(defaultdict(int), defaultdict(float))
    started_at = {}
    for _, _, pid in processes:
        counter.start(pid)
        started_at[pid] = time.monotonic()
    yield sample
    for name, number, pid in processes:
        sample.seconds[name] += time.monotonic() - started_at[pid]
        profile = profiles and Path(f"{profiles}-{server.name}-{name.split()[-1]}-{number}.callgrind")
        sample.counts[name] += counter.stop(pid, profile)
