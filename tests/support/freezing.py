"""A pytest plugin that freezes the tests' processes at random moments, as an overloaded machine does.

With ``--freeze SECONDS``, each pytest process that runs tests starts this file as a program. After a random time that
averages SECONDS, the program stops that process, one of its descendants or all of them for a second, and starts over.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

FREEZE_S = 1.0


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--freeze", type=float, metavar="SECONDS", help="stop test processes for a second, about every SECONDS"
    )


@pytest.fixture(scope="session", autouse=True)
def _freezer(pytestconfig: pytest.Config) -> Iterator[None]:
    interval_s = pytestconfig.getoption("freeze")
    if interval_s is None:
        yield
        return
    # In its own session, it outlives a signal to pytest's process group, and can still resume what it has stopped.
    command = [sys.executable, "-P", __file__, str(os.getpid()), str(interval_s)]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True) as freezer:
        assert freezer.stdout is not None
        assert freezer.stdout.readline(), "the freezer did not start"
        yield
        freezer.terminate()


def list_running(root: int) -> list[int]:
    """Return *root* and its descendants, except this process, zombies and processes that a test has stopped."""
    states: dict[int, str] = {}
    children: dict[int, list[int]] = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):
            states[pid], parent = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[:2]
            children.setdefault(int(parent), []).append(pid)
    family = [root]
    for pid in family:
        family += children.get(pid, ())
    return [pid for pid in family if pid != os.getpid() and states.get(pid, "Z") not in "TZ"]


def freeze(pids: list[int]) -> None:
    """Stop the processes for ``FREEZE_S``."""
    try:
        _send(pids, signal.SIGSTOP)
        time.sleep(FREEZE_S)
    finally:
        _send(pids, signal.SIGCONT)


def _send(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def main(root: int, interval_s: float) -> None:
    """Freeze *root*, which is the parent of this process, and its descendants until it exits."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    print("ready", flush=True)
    while True:
        time.sleep(random.uniform(0, 2 * interval_s))
        if os.getppid() != root:
            return
        if pids := list_running(root):
            freeze(random.choice([pids, [root], [random.choice(pids)]]))


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
