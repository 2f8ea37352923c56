"""Startup errors of the example scripts."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize(
    ("address", "expected_text"),
    [("amqp://me:secret@127.0.0.1:1", "cannot connect to amqp://127.0.0.1:1"), ("http://queues", "expected amqp://")],
)
def test_bad_broker_address_exits_with_one_line_and_no_password(address: str, expected_text: str) -> None:
    command = [sys.executable, "-m", "mtaq.examples.inbox_to_outbox", "--address", address]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 1
    assert expected_text in done.stderr
    assert "secret" not in done.stderr
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize(
    "arguments", [("newsletter", "missing", "list.csv"), ("inbox_to_webhook", "http://127.0.0.1:1", "--key", "missing")]
)
def test_example_script_reports_missing_file_in_one_line(arguments: tuple[str, ...]) -> None:
    command = [sys.executable, "-m", f"mtaq.examples.{arguments[0]}", *arguments[1:]]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert (done.returncode, done.stderr.count("\n"), "missing" in done.stderr) == (1, 1, True)
