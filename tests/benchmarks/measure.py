"""Measure one load on one server: throughput, and the CPU time and memory of each process group."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from typing import Protocol

from tests.benchmarks.load import Case, send
from tests.benchmarks.processes import Groups, cpu_s, machine_time, peak_bytes, reset_peaks

#: A server is idle when its processes use less than this fraction of a core.
_IDLE_CPU_SHARE = 0.1
_IDLE_POLL_S = 0.2
_IDLE_POLLS = 3
_IDLE_TIMEOUT_S = 30.0


class Server(Protocol):
    """A server under test. It keeps running, idle, while the others are measured."""

    name: str
    port: int

    def groups(self) -> Groups:
        """Return the server's process groups, keyed by their names in the report."""

    def begin(self) -> None:
        """Start counting messages for a new load."""

    def wait_done(self, messages: int) -> float:
        """Wait until *messages* messages have arrived, one per recipient, and return the last one's monotonic time."""

    def collect(self) -> int:
        """Return the number of messages since ``begin``, and clean up for the next load."""


@dataclass(frozen=True, slots=True)
class Measurement:
    """The result of one load on one server.

    Attributes:
        arrived: *messages*, plus any duplicate deliveries.
        seconds: The time from the first connection to the last 250 (intake) or the last arrival at the sink (relay).
        cpu_us: Each process group's CPU time per message during that time.
        cpu_after_us: The same for the time from then until all groups were idle.
        peak_bytes: Each group's peak memory.
        other_share: The fraction of the machine's CPU time used by kernel threads and unrelated processes.
        stolen_share: The fraction taken by the hypervisor (steal time).
    """

    server: str
    case: Case
    messages: int
    arrived: int
    seconds: float
    cpu_us: dict[str, float]
    cpu_after_us: dict[str, float]
    peak_bytes: dict[str, int]
    other_share: float
    stolen_share: float

    @property
    def per_s(self) -> float:
        """Messages per second."""
        return self.messages / self.seconds


def measure(server: Server, case: Case, messages: int) -> Measurement:
    """Send *messages* messages to an idle *server*, and wait until it is idle again.

    Raises:
        LoadFailed: A message was not accepted.
    """
    recipients = case.count_recipients(messages)
    server.begin()
    groups = server.groups()
    reset_peaks(groups.values())
    machine, before = machine_time(), _cpu_by_group(groups)
    sent = send(server.port, case, messages)
    finished_at = server.wait_done(recipients)
    used, machine_after = _cpu_by_group(groups), machine_time()
    seconds = max(finished_at, sent.began + sent.seconds) - sent.began
    peaks = {name: peak_bytes(group) for name, group in groups.items()}
    wait_rest(groups)
    used_when_idle = _cpu_by_group(groups)
    arrived = messages + server.collect() - recipients
    os.sync()  # one server's dirty pages must not slow down the next
    wait_rest(groups)
    cpu = {name: used[name] - before[name] for name in groups} | {"smtp-source": sent.cpu_s}
    available_s = seconds * (os.cpu_count() or 1)
    return Measurement(
        server=server.name,
        case=case,
        messages=messages,
        arrived=arrived,
        seconds=seconds,
        cpu_us=_per_message(cpu, messages),
        cpu_after_us=_per_message({name: used_when_idle[name] - used[name] for name in groups}, messages),
        peak_bytes=peaks | {"smtp-source": sent.peak_bytes},
        other_share=max(0.0, machine_after.busy - machine.busy - sum(cpu.values())) / available_s,
        stolen_share=(machine_after.stolen - machine.stolen) / available_s,
    )


def _cpu_by_group(groups: Groups) -> dict[str, float]:
    return {name: cpu_s(group) for name, group in groups.items()}


def _per_message(seconds: dict[str, float], messages: int) -> dict[str, float]:
    return {name: round(used / messages * 1e6, 1) for name, used in seconds.items()}


def wait_rest(groups: Groups) -> None:
    """Wait up to 30 seconds for *groups* to become idle."""
    deadline = time.monotonic() + _IDLE_TIMEOUT_S
    idle_polls, last = 0, sum(_cpu_by_group(groups).values())
    while idle_polls < _IDLE_POLLS and time.monotonic() < deadline:
        time.sleep(_IDLE_POLL_S)
        now = sum(_cpu_by_group(groups).values())
        idle_polls = idle_polls + 1 if now - last < _IDLE_CPU_SHARE * _IDLE_POLL_S else 0
        last = now
