"""The parallel test runner reports every result, so that it cannot hide a failure."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.instance import ROOT

PASSING = """
import pytest, warnings
@pytest.fixture(scope="session")
def server(request):
    yield
    (request.config.rootpath / "stopped").touch()
def test_passes(server): warnings.warn("take care")
def test_skips(): pytest.skip()
"""

#: The first test ends only after the second, which would never run if both had the same worker.
WAITING_FOR_ITS_FILE = """
import pathlib, pytest, time
@pytest.mark.starts_first
def test_waits():
    deadline = time.monotonic() + 90
    while not pathlib.Path("done").exists():
        assert time.monotonic() < deadline
        time.sleep(0.05)
def test_ends_the_wait(): pathlib.Path("done").touch()
"""


def run_pytest(directory: Path, failing: str) -> subprocess.CompletedProcess[str]:
    (directory / "test_a.py").write_text(PASSING)
    (directory / "test_b.py").write_text(failing)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.support.workers", "--workers=2"]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)


@pytest.mark.slow
def test_parallel_test_runner_reports_results_output_and_warnings(tmp_path: Path) -> None:
    result = run_pytest(tmp_path, "def test_fails():\n print('clue' * 2)\n assert False")
    assert result.returncode == 1
    assert "1 failed, 1 passed, 1 skipped, 1 warning" in result.stdout
    assert "clueclue" in result.stdout
    assert (tmp_path / "stopped").exists()


@pytest.mark.slow
def test_crashed_pytest_worker_fails_the_test_run(tmp_path: Path) -> None:
    result = run_pytest(tmp_path, "import os\ndef test_crashes(): os.kill(os.getpid(), 9)")
    assert result.returncode == 1
    assert "test_crashes" in result.stdout


@pytest.mark.slow
def test_starts_first_marker_runs_a_test_in_parallel_with_its_file(tmp_path: Path) -> None:
    result = run_pytest(tmp_path, WAITING_FOR_ITS_FILE)
    assert "3 passed, 1 skipped" in result.stdout
