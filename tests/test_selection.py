"""The default run has the tests that CONTRIBUTING.md promises, and naming a test overrides that selection."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.instance import ROOT
from tests.support.selection import CPU_BUDGET_S, END_TO_END

pytestmark = pytest.mark.slow

PASSING = "import pytest\ndef test_first(): pass\ndef test_second(): pass\n"
FILES = {
    "pytest.ini": "[pytest]\ntestpaths = tests\nmarkers =\n slow\n peers\n integration\n end_to_end\n",
    "tests/end_to_end.txt": "# A comment.\n\nfaults/test_named.py::test_first\n",
    "tests/support/selection.py": (ROOT / "tests/support/selection.py").read_text(),
    "tests/unit/test_unit.py": PASSING + "@pytest.mark.slow\ndef test_slow(): pass\n",
    "tests/unit/test_peers.py": PASSING + "pytestmark = pytest.mark.peers\n",
    "tests/faults/test_named.py": PASSING,
    "tests/faults/test_other.py": "raise AssertionError('must not be imported')\n",
}


@pytest.fixture
def project(tmp_path: Path) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def run_pytest(directory: Path, *arguments: str) -> str:
    """Run pytest with the plugin's copy in *directory*, assert that it succeeds, and return its output."""
    command = [sys.executable, "-m", "pytest", "-q", "-p", "selection", *arguments]
    environment = os.environ | {"PYTHONPATH": str(directory / "tests/support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    result = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def collect(directory: Path, *arguments: str) -> list[str]:
    return [line for line in run_pytest(directory, "--collect-only", *arguments).splitlines() if "::" in line]


def test_default_run_has_cheap_unit_tests_and_end_to_end_set(project: Path) -> None:
    assert collect(project, "--quick") == [
        "tests/faults/test_named.py::test_first",
        "tests/unit/test_unit.py::test_first",
        "tests/unit/test_unit.py::test_second",
    ]


def test_named_tests_run_even_if_they_are_not_in_default_run(project: Path) -> None:
    named = ["tests/faults/test_named.py::test_second", "tests/unit/test_unit.py::test_slow"]
    assert collect(project, "--quick", *named) == named


def test_default_test_over_cpu_budget_is_reported_but_passes(project: Path) -> None:
    (project / "tests/unit/test_unit.py").write_text(
        "import pytest, time\n"
        "def test_expensive():\n"
        f"    end = time.process_time() + {CPU_BUDGET_S} + 0.1\n"
        "    while time.process_time() < end: pass\n"
        "@pytest.mark.slow\n"
        "def test_marked(): test_expensive()\n"
        "def test_cheap(): pass\n"
    )
    output = run_pytest(project, "--report-cpu", "tests/unit/test_unit.py")
    assert [line.partition("::")[2] for line in output.splitlines() if "::" in line] == ["test_expensive"]


def test_every_entry_of_end_to_end_set_names_a_test_that_needs_only_python() -> None:
    selection = ["-m", "end_to_end and not rabbitmq and not peers and not long"]
    command = [sys.executable, "-m", "pytest", "-q", "--collect-only", *selection, *END_TO_END]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert [entry for entry in END_TO_END if entry not in result.stdout] == []
