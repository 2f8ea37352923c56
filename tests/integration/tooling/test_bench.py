"""``./scripts/bench`` measures every server, counts correctly and cleans up. No test asserts a speed."""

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

from tests.benchmarks.instructions import Callgrind, Counter, Perf
from tests.benchmarks.load import OFFICE_MIX, PROGRAM
from tests.benchmarks.peers import PACKAGE
from tests.benchmarks.postfix import can_run_postfix
from tests.support.instance import RELEASES, ROOT, wait_until
from tests.support.rabbitmq import RabbitNode, is_installed
from tests.support.waiting import MAX_WAIT_S

pytestmark = [
    pytest.mark.peers,
    pytest.mark.plain,  # the benchmark chooses the build itself
    pytest.mark.skipif(not Path(PROGRAM).exists(), reason=f"install {PACKAGE} (Debian package)"),
    pytest.mark.skipif(not is_installed(), reason="install rabbitmq-server (Debian package)"),
]

RECEIVE_PROCESSES = {"mtaq receive", "mtaq supervisor", "rabbitmq"}
SERVERS: dict[str, dict[str, set[str]]] = {
    "intake": {
        "smtp-sink": set(),
        "postfix-hold": {"postfix"},
        "postfix": {"postfix"},
        "haraka": {"haraka", "rabbitmq"},
        "mtaq": RECEIVE_PROCESSES,
    },
    "relay": {
        "smtp-sink": set(),
        "postfix": {"postfix", "smtp-sink"},
        "mtaq": RECEIVE_PROCESSES | {"mtaq deliver", "smtp-sink"},
    },
    "checks": {"mtaq": RECEIVE_PROCESSES, "mtaq-checks": RECEIVE_PROCESSES},
}
"""The servers that each benchmark measures, and their process groups."""


@pytest.fixture
def directory() -> Iterator[Path]:
    """A temporary directory that the Postfix user can traverse, unlike pytest's own."""
    path = Path(tempfile.mkdtemp(prefix="test-bench-"))
    path.chmod(0o711)
    yield path
    shutil.rmtree(path)


def start_bench(directory: Path, *arguments: str) -> subprocess.Popen[bytes]:
    environment = os.environ | {"TMPDIR": str(directory)}
    with (directory / "output").open("wb") as output:
        return subprocess.Popen(
            [sys.executable, str(ROOT / "scripts" / "bench"), *arguments, "--results", str(directory / "results")],
            env=environment, stdout=output, stderr=output, start_new_session=True,
        )  # fmt: skip


def find_processes(directory: Path) -> list[str]:
    """Return the command lines that mention *directory*."""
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


def leftover_files(directory: Path) -> list[str]:
    """Return the files that a benchmark left in *directory*, other than its output and results."""
    return [path.name for path in directory.iterdir() if path.name not in ("output", "results")]


@pytest.mark.parametrize(
    "benchmark", ["relay", *(pytest.param(name, marks=pytest.mark.long) for name in ("intake", "checks"))]
)
def test_benchmark_reports_results_for_every_server_counts_all_messages_and_cleans_up(
    directory: Path, benchmark: str
) -> None:
    process = start_bench(directory, benchmark, "--quick", "--size", "10")
    assert process.wait(280) == 0, (directory / "output").read_text()
    (path,) = (directory / "results").iterdir()
    report: dict[str, Any] = json.loads(path.read_text())
    assert report["what"] == benchmark
    assert all(report["machine"][name] for name in ("cpu", "cores", "memory_bytes", "kernel", "python", "rabbitmq"))
    assert "compiled" in report["machine"]["build"]
    runs = report["runs"]
    servers = [name for name in SERVERS[benchmark] if can_run_postfix() or not name.startswith("postfix")]
    assert [(run["connections"], run["server"]) for run in runs] == [
        (connections, server) for connections in ("reused", "new") for server in servers
    ]
    for run in runs:
        assert run["arrived"] == run["messages"] == 200
        assert run["size_bytes"] == 10240
        assert run["messages_per_s"] > 0
        assert set(run["cpu_us_per_message"]) == set(run["peak_bytes"])
        assert set(run["cpu_us_per_message"]) >= SERVERS[benchmark][run["server"]] | {"smtp-source"}
        assert all(peak > 0 for peak in run["peak_bytes"].values())
    assert leftover_files(directory) == []
    assert find_processes(directory) == []


@pytest.mark.skipif(not can_run_postfix(), reason="a private Postfix requires root")
@pytest.mark.long
def test_bench_compare_prints_ratio_for_each_competing_server(directory: Path) -> None:
    process = start_bench(directory, "compare", "--quick")
    assert process.wait(880) == 0, (directory / "output").read_text()
    (path,) = (directory / "results").iterdir()
    runs = json.loads(path.read_text())["runs"]
    assert all(run["arrived"] == run["messages"] for run in runs)
    assert [run["server"] for run in runs if "postgresql" in run["cpu_us_per_message"]] == ["mtaq-postgresql"]
    rows = [line.split(" | ") for line in (directory / "output").read_text().splitlines() if line.startswith("| ")][1:]
    assert {row[1] for row in rows} == {"postfix", "haraka", "postfix-opendkim", "mtaq"}
    assert all(float(row[4].split()[0]) > 0 for row in rows)
    assert leftover_files(directory) == []
    assert find_processes(directory) == []


@pytest.mark.skipif(not can_run_postfix(), reason="a private Postfix requires root")
def test_bench_compare_rows_option_measures_only_selected_row(directory: Path) -> None:
    process = start_bench(directory, "compare", "--quick", "--plain", "--rows", "embedded")
    assert process.wait(280) == 0, (directory / "output").read_text()
    (path,) = (directory / "results").iterdir()
    runs = json.loads(path.read_text())["runs"]
    assert [(run["server"], run["arrived"], "script" in run["peak_bytes"]) for run in runs] == [
        ("postfix", 200, False),
        ("mtaq", 200, True),
    ]


@pytest.mark.parametrize("script", ["header", pytest.param("readme", marks=pytest.mark.long)])
def test_bench_compare_relays_office_mix_through_release_without_script_command(
    directory: Path, tmp_path: Path, shared_node: RabbitNode, script: str
) -> None:
    archive = subprocess.run(["git", "archive", RELEASES[3], "mtaq"], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip("needs the git history")
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=tmp_path, check=True)
    options = ["--baseline", str(tmp_path), "--node", str(shared_node.directory), "--script", script]
    process = start_bench(directory, "compare", "--quick", "--plain", "--rows", "mix", *options)
    assert process.wait(280) == 0, (directory / "output").read_text()
    (path,) = (directory / "results").iterdir()
    runs = json.loads(path.read_text())["runs"]
    assert [run["server"] for run in runs] == ["postfix"] * can_run_postfix() + ["baseline", "mtaq"]
    assert all(run["arrived"] == 200 for run in runs)
    assert all(run["cpu_us_per_message"]["script"] > 0 for run in runs[-2:])
    assert leftover_files(directory) == []
    assert find_processes(directory) == []


def test_office_mix_has_documented_totals_and_is_shuffled() -> None:
    sizes, recipients = zip(*OFFICE_MIX, strict=True)
    assert (len(sizes), sum(recipients), sum(sizes) // 1024) == (500, 703, 56_398)
    assert list(sizes) != sorted(sizes)


_TOUCH_PAGES_ON_REQUEST = """
import mmap
print(flush=True)
while True:
    with mmap.mmap(-1, int(input()) * 4096) as memory:
        for offset in range(0, len(memory), 4096):
            memory[offset] = 1
    print(flush=True)
"""


@pytest.mark.parametrize("tool", ["valgrind", "perf"])
def test_counter_counts_only_work_between_start_and_stop(directory: Path, tool: str) -> None:
    # Page faults stand in for instructions, because few virtual machines have hardware counters.
    if not (Perf("page-faults:u").is_supported() if tool == "perf" else shutil.which(tool)):
        pytest.skip(f"needs {tool}")
    counter: Counter = Perf("page-faults:u") if tool == "perf" else Callgrind(directory)
    command = [counter.python, "-ISc", _TOUCH_PAGES_ON_REQUEST]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:

        def touch(pages: int) -> None:
            process.stdin.write(b"%d\n" % pages)
            process.stdout.readline()

        process.stdout.readline()
        counts = []
        for pages in (2000, 6000):
            touch(5000)
            counter.start(process.pid)
            touch(pages)
            counts.append(counter.stop(process.pid))
        process.kill()
    assert counts[1] / counts[0] == pytest.approx(3, rel=0.1)


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("valgrind"), reason="install valgrind (Debian package)")
def test_bench_compare_counts_instructions_of_each_process(directory: Path) -> None:
    process = start_bench(directory, "compare", "--instructions", "--plain", "--rows", "script,recipients-5")
    assert process.wait(580) == 0, (directory / "output").read_text()
    (path,) = (directory / "results").glob("*.json")
    one, five = (run["instructions"] for run in json.loads(path.read_text())["runs"])
    assert set(one) == {"script", "mtaq receive", "mtaq deliver"}
    assert all(50_000 < one[name] < five[name] for name in one)
    assert leftover_files(directory) == []
    assert find_processes(directory) == []


@pytest.mark.long
def test_benchmark_can_measure_only_the_minimal_baseline_server_on_uncompiled_build(directory: Path) -> None:
    process = start_bench(
        directory, "intake", "--quick", "--size", "10", "--connections", "new", "--only", "bare", "--plain"
    )
    assert process.wait(280) == 0, (directory / "output").read_text()
    (path,) = (directory / "results").iterdir()
    report = json.loads(path.read_text())
    assert [(run["server"], run["arrived"]) for run in report["runs"]] == [("bare", 200)]
    assert "compiled" not in report["machine"]["build"]


@pytest.mark.long
def test_newsletter_benchmark_delivers_each_message_once_and_samples_resource_use(directory: Path) -> None:
    process = start_bench(directory, "newsletter", "--messages", "60")
    assert process.wait(280) == 0, (directory / "output").read_text()
    (path,) = (directory / "results").iterdir()
    report: dict[str, Any] = json.loads(path.read_text())
    assert report["arrived"] == report["expected"] == 54
    assert report["twice"] == 0
    assert report["urgent_s"] > 0
    assert all(sample["descriptors"] > 0 and sample["memory_mb"] > 0 for sample in report["samples"])
    assert leftover_files(directory) == []
    assert find_processes(directory) == []


@pytest.mark.long
def test_growth_benchmark_reports_cost_ratios_and_idle_sessions(directory: Path) -> None:
    process = start_bench(directory, "growth", "--quick")
    assert process.wait(MAX_WAIT_S) == 0, (directory / "output").read_text()
    rows = [line.split() for line in (directory / "output").read_text().splitlines()]
    ratios = [float(row[1]) for row in rows if row[0] == "ratio"]
    assert len(ratios) == 2
    assert min(ratios) > 0
    assert rows[-1][:3] == ["idle", "sessions", "50"]
    assert find_processes(directory) == []


@pytest.mark.long
def test_template_benchmark_reports_time_and_memory_for_both_brokers(directory: Path) -> None:
    process = start_bench(directory, "letters", "--messages", "60")
    assert process.wait(MAX_WAIT_S) == 0, (directory / "output").read_text()
    (path,) = (directory / "results").iterdir()
    queues: list[dict[str, Any]] = json.loads(path.read_text())["queues"]
    assert [(each["queue"], each["messages"]) for each in queues] == [("rabbitmq", 60), ("embedded", 60)]
    assert all(each[name] > 0 for each in queues for name in ("script_s", "script_mb", "delivery_s", "delivery_mb"))
    assert leftover_files(directory) == []
    assert find_processes(directory) == []


def test_interrupted_benchmark_leaves_no_processes_or_files(directory: Path) -> None:
    process = start_bench(directory, "relay", "--size", "10", "--messages", "1000000", "--only", "mtaq")

    def is_load_running() -> bool:
        assert process.poll() is None, (directory / "output").read_text()
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        for pid in children:
            with contextlib.suppress(OSError):  # it has exited
                if Path(f"/proc/{pid}/exe").readlink() == Path(PROGRAM):
                    return True
        return False

    wait_until(is_load_running, "the load to start", 280)  # it starts a RabbitMQ node and a relay first
    process.send_signal(signal.SIGINT)
    assert process.wait(MAX_WAIT_S) == 130, (directory / "output").read_text()
    assert leftover_files(directory) == []
    assert find_processes(directory) == []
