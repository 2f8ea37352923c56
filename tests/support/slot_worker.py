"""A process that competes with others for connection slots, controlled through stdin.

Run as ``python -m tests.support.slot_worker PATH TOTAL SIDE CAP``. Each input line is a JSON list of a ``Worker``
method name and its arguments, and is answered with a line of JSON. A traced interval lies within the time that the
slot was held: it starts after the slot is acquired, and ends before it is released.
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, cast

from mtaq.limits.slots import (
    _CLAIM_LOCK_COUNT,
    _CLAIM_LOCKS_OFFSET,
    _OVERFLOW_OWNER,
    _OWNER_LOCKS_OFFSET,
    ConnectionSlots,
    SlotDirection,
)

ROOT = Path(__file__).resolve().parents[2]

Trace = list[tuple[float, float, int]]
"""The start time, end time and slot number of each interval in which a slot was held."""


class SlotProcess:
    """Starts and controls a worker process."""

    def __init__(self, path: Path, total: int, side: SlotDirection = "in", cap: int | None = None) -> None:
        arguments = [sys.executable, "-m", "tests.support.slot_worker", str(path), str(total), side, json.dumps(cap)]
        self.process = subprocess.Popen(
            arguments, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )  # fmt: skip

    def begin(self, command: str, *arguments: Any) -> None:
        """Send a command without waiting for its result."""
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps([command, *arguments]) + "\n")
        self.process.stdin.flush()

    def result(self) -> Any:
        """Wait for the result of the last command."""
        assert self.process.stdout is not None
        return json.loads(self.process.stdout.readline())

    def do(self, command: str, *arguments: Any) -> Any:
        """Run a command and return its result."""
        self.begin(command, *arguments)
        return self.result()

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()


class Worker:
    """The commands that the process accepts."""

    def __init__(self, slots: ConnectionSlots) -> None:
        self.slots = slots

    def take(self, count: int) -> int:
        """Try to acquire *count* slots, and return how many were acquired."""
        return sum(self.slots.acquire() is not None for _ in range(count))

    def claim(self, client_ip: str, cap: int, count: int) -> int:
        """Acquire and claim *count* slots for a client, and return how many claims succeeded."""
        held = [self.slots.acquire() for _ in range(count)]
        return sum(slot is not None and self.slots.claim(slot, client_ip, cap) for slot in held)

    def claim_for(self, counter: str, cap: int, count: int) -> int:
        """Acquire and claim *count* slots for a counter, and return how many claims succeeded."""
        held = [self.slots.acquire() for _ in range(count)]
        return sum(slot is not None and self.slots.claim_for(slot, counter.encode(), cap) for slot in held)

    def lock_all_claims(self) -> None:
        """Acquire and keep the locks that serialize claims."""
        for number in range(_CLAIM_LOCK_COUNT):
            assert self.slots._file.try_lock(_CLAIM_LOCKS_OFFSET + number)

    def leave_no_seat(self) -> None:
        """Lock every owner ID, so that the next process must use the overflow owner."""
        for seat in range(1, _OVERFLOW_OWNER):
            assert self.slots._file.try_lock(_OWNER_LOCKS_OFFSET + seat)

    def storm(self, steps: int, max_held: int, seed: int) -> Trace:
        """Acquire and release slots at random, releasing more often as the number held approaches *max_held*."""
        rng, trace = random.Random(seed), Trace()
        held: list[tuple[float, int]] = []
        for step in range(steps):
            yield_cpu(step)
            if held and rng.random() < len(held) / max_held / 2:
                since, slot = held.pop(rng.randrange(len(held)))
                trace.append((since, time.monotonic(), slot))
                self.slots.release(slot)
            elif (taken := self.slots.acquire()) is not None:
                held.append((time.monotonic(), taken))
        return trace + [(since, time.monotonic(), slot) for since, slot in held]

    def claims(self, steps: int, client_ip: str, cap: int, seed: int) -> Trace:
        """Open and close one client's connections at random, and trace those that were allowed."""
        rng, trace = random.Random(seed), Trace()
        held: list[tuple[float, int]] = []
        for step in range(steps):
            yield_cpu(step)
            if held and rng.random() < 0.5:
                since, slot = held.pop(rng.randrange(len(held)))
                trace.append((since, time.monotonic(), slot))
                self.slots.release(slot)
                continue
            slot = cast(int, self.slots.acquire())
            if self.slots.claim(slot, client_ip, cap):
                held.append((time.monotonic(), slot))
            else:
                self.slots.release(slot)
        return trace + [(since, time.monotonic(), slot) for since, slot in held]


def yield_cpu(step: int) -> None:
    """Let other processes run every few steps."""
    if step % 8 == 0:
        time.sleep(0.0001)


def peak_concurrency(*traces: Trace) -> int:
    """Return the highest number of slots that were held at the same time."""
    changes = sorted(change for trace in traces for since, until, _ in trace for change in ((since, 1), (until, -1)))
    peak = now = 0
    for _, change in changes:
        now += change
        peak = max(peak, now)
    return peak


if __name__ == "__main__":
    path, total, side, cap = sys.argv[1:]
    worker = Worker(ConnectionSlots(Path(path), int(total), direction=cast(SlotDirection, side), limit=json.loads(cap)))
    for line in sys.stdin:
        command, *arguments = json.loads(line)
        print(json.dumps(getattr(worker, command)(*arguments)), flush=True)
