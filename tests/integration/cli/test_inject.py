"""``mtaq inject`` reports success only for mail that can be delivered."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from mtaq.runtime import exits
from tests.support.cli import run_cli

MESSAGE = {"envelope": "a@example.org", "recipient": "b@example.net", "mime": {"text": "Hi {$name}"}}


def run(tmp_path: Path, *arguments: str, given: str = "") -> CompletedProcess[str]:
    options = (f"--rabbitmq-address=embedded://{tmp_path}/queue", f"--data-directory={tmp_path}/data")
    return run_cli(*arguments, *options, given=given.encode())


def test_json_lines_are_all_checked_before_any_is_queued(tmp_path: Path) -> None:
    good, bad = (json.dumps(MESSAGE | {"data": data}) for data in ({"name": "Ann"}, {}))
    done = run(tmp_path, "inject", "-", given=f"{good}\n\n{bad}\n")
    assert (done.returncode, "-:3" in done.stderr, "name" in done.stderr) == (exits.DATA, True, True)
    assert run(tmp_path, "inject", "-", given=f"{good}\n{good}\n").returncode == exits.OK
    assert len(run(tmp_path, "queue", "peek", "outbox", "--json").stdout.splitlines()) == 2


def test_large_content_goes_to_the_store(tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    (tmp_path / "store" / ".mtaq-store").touch()
    content = "Subject: x\r\n\r\n" + "x" * (9 << 20)
    store = f"--storage-address=dir://{tmp_path}/store"
    assert run(tmp_path, "inject", "-", store, given=json.dumps(MESSAGE | {"mime": content})).returncode == exits.OK
    assert [path.stat().st_size for path in (tmp_path / "store").glob("??/*")] == [len(content)]


def test_config_check_names_a_missing_store_library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "obstore", None)
    done = run(tmp_path, "config", "check", "--storage-address=s3://key:secret@eu-west-1/bucket")
    assert (done.returncode, "[store]" in done.stdout + done.stderr) == (exits.CONFIG, True)
