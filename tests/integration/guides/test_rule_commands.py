"""Runs the guides' commands that change or show runtime rules."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cli import run_cli
from tests.support.guide import GUIDES, commands, section
from tests.support.waiting import MAX_WAIT_S

PROJECT = Path(__file__).parents[3]


@pytest.mark.peers
@pytest.mark.parametrize(
    ("page", "heading"),
    [
        ("access-control.md", "Local addresses"),
        ("access-control.md", "IP blocklist"),
        ("delivery-rules.md", None),
        ("operations.md", None),
        ("delivery.md", "Source IPs"),
        ("tls.md", "Outbound TLS"),
    ],
)
def test_guide_rule_commands_succeed_and_print_documented_output(
    page: str, heading: str | None, tmp_path: Path
) -> None:
    if shutil.which("jq") is None:
        pytest.skip("install jq (Debian package) to run this")
    examples = commands(section(page, heading) if heading else (GUIDES / page).read_text("utf-8"))
    assert examples
    for lines, expected in examples:
        *before, last = lines.splitlines()
        for command in before:
            run(command, tmp_path)
        output = run(last, tmp_path)
        if expected:
            assert normalize(output) == normalize(expected)


def run(command: str, directory: Path) -> str:
    """Run one command against a private database and return its output. A shell is used only if needed."""
    settings = {
        "MTAQ_DATA_DIRECTORY": str(directory),
        "MTAQ_RUN_DIRECTORY": str(directory / "run"),
        "MTAQ_RABBITMQ_ADDRESS": f"embedded://{directory}/queue",
    }
    if command.startswith("mtaq ") and not re.search(r"[|&;<>$`~(){}*?#\\]", re.sub("'[^']*'", "", command)):
        with contextlib.chdir(directory):
            result = run_cli(*shlex.split(command)[1:], environment=settings)
        assert result.returncode == 0, result.stderr
        return result.stdout
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MTAQ_")} | settings
    script = f'set -o pipefail; mtaq() {{ "{sys.executable}" -m mtaq "$@"; }}; {command}'
    process = subprocess.run(
        ["bash", "-c", script],
        env=environment | {"PYTHONPATH": str(PROJECT)},
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=MAX_WAIT_S,
    )
    assert process.returncode == 0, process.stderr
    return process.stdout


def normalize(text: str) -> str:
    """Mask dates, times and column widths."""
    without_times = re.sub(r"\d{4}-\d\d-\d\d(?: \d\d:\d\d:\d\d)?", "WHEN", text)
    return re.sub(" {2,}", "  ", without_times).strip()
