"""The CLI validates and escapes exactly as the console does."""

from __future__ import annotations

import json
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from mtaq.client.sync import connect
from mtaq.runtime import exits
from tests.support.cli import run_cli

MESSAGE = {"envelope": "ann@example.com", "recipient": "bob@example.org", "mime": "Subject: x\r\n\r\n"}


def mtaq(directory: Path, *arguments: str, stdin: str = "") -> CompletedProcess[str]:
    """Run a command against an embedded queue."""
    options = (
        f"--data-directory={directory}",
        f"--run-directory={directory}",
        f"--rabbitmq-address=embedded://{directory}/queue",
    )
    return run_cli(*arguments, *options, "--user=", given=stdin.encode())


@pytest.mark.parametrize("field", ["envelope", "recipient"])
def test_inject_rejects_invalid_addresses(tmp_path: Path, field: str) -> None:
    """The error names the property."""
    result = mtaq(tmp_path, "inject", "-", stdin=json.dumps(MESSAGE | {field: "noreply"}))
    assert result.returncode == exits.DATA
    assert field in result.stderr


def test_inject_assigns_an_id(tmp_path: Path) -> None:
    """The printed ID is the queued message's."""
    [row] = json.loads(mtaq(tmp_path, "inject", "-", "--json", stdin=json.dumps(MESSAGE)).stdout)
    queued = json.loads(mtaq(tmp_path, "queue", "peek", "outbox", "--json").stdout)
    assert queued["message"]["message-id"] == row["message-id"] != ""


def test_suppression_export_escapes_formulas(tmp_path: Path) -> None:
    """Importing the export restores the original values."""
    mtaq(tmp_path, "suppress", "add", "+ann@example.com", "--reason", "=1+1")
    exported = mtaq(tmp_path, "suppress", "export").stdout
    assert "'+ann@example.com,'=1+1" in exported
    assert mtaq(tmp_path, "suppress", "import", "-", stdin=exported).returncode == exits.OK
    [row] = json.loads(mtaq(tmp_path, "suppress", "list", "--json").stdout)
    assert (row["pattern"], row["reason"]) == ("+ann@example.com", "=1+1")


def test_show_queues_counts_unacknowledged_inbox_mail(tmp_path: Path) -> None:
    mtaq(tmp_path, "inject", "-", stdin=json.dumps(MESSAGE))
    mtaq(tmp_path, "queue", "move", "outbox", "inbox")
    with connect(f"embedded://{tmp_path}/queue") as queues:
        next(iter(queues.consume("inbox")))
        rows = {row["queue"]: row for row in json.loads(mtaq(tmp_path, "show", "queues", "--json").stdout)}
        table = mtaq(tmp_path, "show", "queues").stdout
    assert (rows["inbox"]["ready"], rows["inbox"]["unacked"]) == (0, 1)
    assert rows["outbox"]["unacked"] is None
    assert "UNACKED" in table
    assert "missing" not in table
