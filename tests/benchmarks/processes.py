"""Read the CPU time and memory of processes, and the machine's total CPU time, from /proc.

A process tree's CPU time includes children that have exited. No function raises for a process that no longer exists.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True, slots=True)
class Group:
    """Processes that are measured together.

    Attributes:
        pids: The process IDs.
        tree: Whether to include their descendants, even those that have exited.
    """

    pids: tuple[int, ...]
    tree: bool = False

    def members(self) -> set[int]:
        """Return the process IDs, with those of running descendants if ``tree`` is set."""
        result = set(self.pids)
        if self.tree:
            result.update(*(descendants(pid) for pid in self.pids))
        return result


Groups = Mapping[str, Group]


def descendants(pid: int) -> set[int]:
    """Return the IDs of the running descendants of *pid*."""
    children: dict[int, list[int]] = {}
    for entry in os.listdir("/proc"):
        if entry.isdigit() and (stat := _stat(int(entry))):
            children.setdefault(int(stat[1]), []).append(int(entry))
    result: set[int] = set()
    pending = [pid]
    while pending:
        new = children.get(pending.pop(), [])
        result.update(new)
        pending += new
    return result


def cpu_s(group: Group) -> float:
    """Return the user and system CPU time that *group* has used so far."""
    ticks = 0
    for pid in group.members():
        stat = _stat(pid)
        if stat:
            # Fields 14-17 of proc(5): utime, stime, and those of children that were waited for.
            ticks += sum(map(int, stat[11:15] if group.tree else stat[11:13]))
    return ticks / _TICKS_PER_S


def reset_peaks(groups: Iterable[Group]) -> None:
    """Reset the peak memory counter of every process in *groups*."""
    for group in groups:
        for pid in group.members():
            with contextlib.suppress(OSError):
                Path(f"/proc/{pid}/clear_refs").write_text("5")


def peak_bytes(group: Group) -> int:
    """Return the sum of the peak memory of *group*'s processes. Shared memory counts once per process."""
    return sum(memory_bytes(pid, "VmHWM") for pid in group.members())


def memory_bytes(pid: int, field: str) -> int:
    """Return a field of ``/proc/PID/status``, such as ``VmRSS`` or ``VmHWM``, or 0 if the process has exited."""
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith(field + ":"):
                return int(line.split()[1]) * 1024
    return 0


def peak_while_running(process: subprocess.Popen[bytes]) -> int:
    """Wait for *process* to exit, and return its peak memory in bytes.

    ``ru_maxrss`` is unsuitable, because it starts at the parent's memory usage.
    """
    peak = 0
    while process.poll() is None:
        peak = max(peak, memory_bytes(process.pid, "VmHWM"))
        time.sleep(0.02)
    return peak


@dataclass(frozen=True, slots=True)
class MachineTime:
    """CPU seconds since boot, summed over all cores.

    Attributes:
        busy: User, system and interrupt time.
        stolen: Time taken by the hypervisor.
    """

    busy: float
    stolen: float


def machine_time() -> MachineTime:
    """Return the current counters."""
    with Path("/proc/stat").open() as file:
        user, nice, system, _idle, _iowait, irq, softirq, stolen = map(int, file.readline().split()[1:9])
    return MachineTime((user + nice + system + irq + softirq) / _TICKS_PER_S, stolen / _TICKS_PER_S)


def _stat(pid: int) -> list[str]:
    """Return the fields of ``/proc/PID/stat`` after the command name, or an empty list if the process has exited."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return []
