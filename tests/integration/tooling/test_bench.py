"""``./scripts/bench``: that it measures everything, counts right and cleans up. Never how fast anything is."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.benchmarks.load import PROGRAM
from tests.benchmarks.peers import PACKAGE
from tests.benchmarks.postfix import can_run_postfix
from tests.support.instance import ROOT, wait_until
from tests.support.rabbitmq import is_installed
from tests.support.waiting import MAX_WAIT_S

pytestmark = [
    pytest.mark.slow,
    pytest.mark.peers,
    pytest.mark.plain,  # it chooses the build itself
    pytest.mark.skipif(not Path(PROGRAM).exists(), reason=f"install {PACKAGE} (Debian package)"),
    pytest.mark.skipif(not is_installed(), reason="install rabbitmq-server (Debian package)"),
]

RECEPTION = {"mtaq receive", "mtaq supervisor", "rabbitmq"}
SERVERS: dict[str, dict[str, set[str]]] = {
    "intake": {
        "smtp-sink": set(),
        "postfix-hold": {"postfix"},
        "postfix": {"postfix"},
        "haraka": {"haraka", "rabbitmq"},
        "mtaq": RECEPTION,
    },
    "relay": {
        "smtp-sink": set(),
        "postfix": {"postfix", "smtp-sink"},
        "mtaq": RECEPTION | {"mtaq deliver", "smtp-sink"},
    },
    "checks": {"mtaq": RECEPTION, "mtaq-checks": RECEPTION},
}
"""What is measured, each with the groups of processes it consists of."""


@pytest.fixture
def directory() -> Iterator[Path]:
    """A folder for temporary files that Postfix's user can go through; pytest's own is closed to him."""
    path = Path(tempfile.mkdtemp(prefix="test-bench-"))
    path.chmod(0o711)
    yield path
    shutil.rmtree(path)


def bench(directory: Path, *arguments: str) -> subprocess.Popen[bytes]:
    environment = os.environ | {"TMPDIR": str(directory)}
    with (directory / "output").open("wb") as output:
        return subprocess.Popen(
            [sys.executable, str(ROOT / "scripts" / "bench"), *arguments, "--results", str(directory / "results")],
            env=environment, stdout=output, stderr=output, start_new_session=True,
        )  # fmt: skip


def processes_of(directory: Path) -> list[str]:
    """Return the command lines that name *folder*."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                command = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            except OSError:
                continue
            if str(directory) in command:
                found.append(command)
    return found


def left_behind(directory: Path) -> list[str]:
    """Return what a benchmark left in *folder*, its output and results aside."""
    return [path.name for path in directory.iterdir() if path.name not in ("output", "results")]


@pytest.mark.parametrize(
    "what", ["relay", *(pytest.param(name, marks=pytest.mark.long) for name in ("intake", "checks"))]
)
def test_every_server_is_measured_and_every_message_counted(directory: Path, what: str) -> None:
    """One load on each server for each kind of connection, all of it in the JSON, and nothing is left running."""
    process = bench(directory, what, "--quick", "--size", "10")
    assert process.wait(280) == 0, (directory / "output").read_text()
    (path,) = (directory / "results").iterdir()
    report: dict[str, Any] = json.loads(path.read_text())
    assert report["what"] == what
    assert all(report["machine"][name] for name in ("cpu", "cores", "memory_bytes", "kernel", "python", "rabbitmq"))
    assert "compiled" in report["machine"]["build"]
    runs = report["runs"]
    servers = [name for name in SERVERS[what] if can_run_postfix() or not name.startswith("postfix")]
    assert [(run["connections"], run["server"]) for run in runs] == [
        (connections, server) for connections in ("reused", "new") for server in servers
    ]
    for run in runs:
        assert run["arrived"] == run["messages"] == 200
        assert run["size_bytes"] == 10240
        assert run["messages_per_s"] > 0
        assert set(run["cpu_us_per_message"]) == set(run["peak_bytes"])
        assert set(run["cpu_us_per_message"]) >= SERVERS[what][run["server"]] | {"smtp-source"}
        assert all(peak > 0 for peak in run["peak_bytes"].values())
    assert left_behind(directory) == []
    assert processes_of(directory) == []


@pytest.mark.skipif(not can_run_postfix(), reason="needs a Postfix of our own, which takes root")
@pytest.mark.long
def test_comparison(directory: Path) -> None:
    """One table has a row for each peer and kind of work, with a ratio; signatures are there where both sign."""
    process = bench(directory, "compare", "--quick")
    assert process.wait(880) == 0, (directory / "output").read_text()
    (path,) = (directory / "results").iterdir()
    runs = json.loads(path.read_text())["runs"]
    assert all(run["arrived"] == run["messages"] for run in runs)
    assert [run["server"] for run in runs if "postgresql" in run["cpu_us_per_message"]] == ["mtaq-postgresql"]
    rows = [line.split(" | ") for line in (directory / "output").read_text().splitlines() if line.startswith("| ")][1:]
    assert {row[1] for row in rows} == {"postfix", "haraka", "postfix-opendkim", "mtaq"}
    assert all(float(row[4].split()[0]) > 0 for row in rows)
    assert left_behind(directory) == []
    assert processes_of(directory) == []


@pytest.mark.skipif(not can_run_postfix(), reason="a private Postfix requires root")
def test_a_single_row(directory: Path) -> None:
    """Only the selected row is measured, with the README's script as a process of its own."""
    process = bench(directory, "compare", "--quick", "--plain", "--rows", "script-embedded")
    assert process.wait(280) == 0, (directory / "output").read_text()
    (path,) = (directory / "results").iterdir()
    runs = json.loads(path.read_text())["runs"]
    assert [(run["server"], run["arrived"], "script" in run["peak_bytes"]) for run in runs] == [
        ("postfix", 200, False),
        ("mtaq", 200, True),
    ]


@pytest.mark.long
def test_the_bare_server_and_plain_python(directory: Path) -> None:
    """What the bare server has answered is in its queue, and the report says which build was measured."""
    process = bench(directory, "intake", "--quick", "--size", "10", "--connections", "new", "--only", "bare", "--plain")
    assert process.wait(280) == 0, (directory / "output").read_text()
    (path,) = (directory / "results").iterdir()
    report = json.loads(path.read_text())
    assert [(run["server"], run["arrived"]) for run in report["runs"]] == [("bare", 200)]
    assert "compiled" not in report["machine"]["build"]


@pytest.mark.long
def test_a_newsletter_arrives_whole_and_is_watched(directory: Path) -> None:
    """Every message to a host that takes mail arrives once, the urgent one as well, and the samples count files."""
    process = bench(directory, "newsletter", "--messages", "60")
    assert process.wait(280) == 0, (directory / "output").read_text()
    (path,) = (directory / "results").iterdir()
    report: dict[str, Any] = json.loads(path.read_text())
    assert report["arrived"] == report["expected"] == 54
    assert report["twice"] == 0
    assert report["urgent_s"] > 0
    assert all(sample["descriptors"] > 0 and sample["memory_mb"] > 0 for sample in report["samples"])
    assert left_behind(directory) == []
    assert processes_of(directory) == []


@pytest.mark.long
def test_growth(directory: Path) -> None:
    """Little and much are delivered, and cost something; idle clients are counted."""
    process = bench(directory, "growth", "--quick")
    assert process.wait(MAX_WAIT_S) == 0, (directory / "output").read_text()
    rows = [line.split() for line in (directory / "output").read_text().splitlines()]
    ratios = [float(row[1]) for row in rows if row[0] == "ratio"]
    assert len(ratios) == 2
    assert min(ratios) > 0
    assert rows[-1][:3] == ["idle", "sessions", "50"]
    assert processes_of(directory) == []


@pytest.mark.long
def test_letters_reach_everybody(directory: Path) -> None:
    """Every reader gets the newsletter, on both kinds of queue, and time and memory are noted."""
    process = bench(directory, "letters", "--messages", "60")
    assert process.wait(MAX_WAIT_S) == 0, (directory / "output").read_text()
    (path,) = (directory / "results").iterdir()
    queues: list[dict[str, Any]] = json.loads(path.read_text())["queues"]
    assert [(each["queue"], each["messages"]) for each in queues] == [("rabbitmq", 60), ("embedded", 60)]
    assert all(each[name] > 0 for each in queues for name in ("script_s", "script_mb", "delivery_s", "delivery_mb"))
    assert left_behind(directory) == []
    assert processes_of(directory) == []


def test_ctrl_c_stops_and_removes_everything(directory: Path) -> None:
    """Interrupted in the middle of a load, it leaves no process and no folder."""
    process = bench(directory, "relay", "--size", "10", "--messages", "1000000", "--only", "mtaq")

    def loading() -> bool:
        assert process.poll() is None, (directory / "output").read_text()
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        for pid in children:
            with contextlib.suppress(OSError):  # it has exited
                if Path(f"/proc/{pid}/exe").readlink() == Path(PROGRAM):
                    return True
        return False

    wait_until(loading, "the load to begin", 280)  # it starts a RabbitMQ node and a relay first
    process.send_signal(signal.SIGINT)
    assert process.wait(MAX_WAIT_S) == 130, (directory / "output").read_text()
    assert left_behind(directory) == []
    assert processes_of(directory) == []
