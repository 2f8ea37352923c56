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


def test_inject_queues_nothing_if_any_json_line_is_invalid(tmp_path: Path) -> None:
    good, bad = (json.dumps(MESSAGE | {"data": data}) for data in ({"name": "Ann"}, {}))
    result = run(tmp_path, "inject", "-", given=f"{good}\n\n{bad}\n")
    assert (result.returncode, "-:3" in result.stderr, "name" in result.stderr) == (exits.DATA, True, True)
    assert run(tmp_path, "inject", "-", given=f"{good}\n{good}\n").returncode == exits.OK
    assert len(run(tmp_path, "queue", "peek", "outbox", "--json").stdout.splitlines()) == 2


def test_inject_rejects_bcc_unless_it_also_gets_a_message(tmp_path: Path) -> None:
    message = MESSAGE | {"mime": {"text": "hi", "bcc": "c@example.net"}}
    result = run(tmp_path, "inject", "-", given=json.dumps(message))
    assert (result.returncode, "bcc" in result.stderr) == (exits.DATA, True)
    both = f"{json.dumps(message)}\n{json.dumps(message | {'recipient': 'c@example.net'})}\n"
    assert run(tmp_path, "inject", "-", given=both).returncode == exits.OK


@pytest.mark.parametrize(("archive", "queue"), [("journal", "journal"), ("journal@example.net", "outbox")])
def test_inject_archives_rendered_message(tmp_path: Path, archive: str, queue: str) -> None:
    message = json.dumps(MESSAGE | {"data": {"name": "Ann"}})
    assert run(tmp_path, "inject", "-", f"--smtp-archive={archive}", given=message).returncode == exits.OK
    first_line = run(tmp_path, "queue", "peek", queue, "--json", "--content").stdout.splitlines()[0]
    assert "Hi Ann" in json.loads(first_line)["message"]["mime"]


def test_inject_puts_large_content_in_message_store(tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    (tmp_path / "store" / ".mtaq-store").touch()
    content = "Subject: x\r\n\r\n" + "x" * (9 << 20)
    store = f"--storage-address=dir://{tmp_path}/store"
    assert run(tmp_path, "inject", "-", store, given=json.dumps(MESSAGE | {"mime": content})).returncode == exits.OK
    assert [path.stat().st_size for path in (tmp_path / "store").glob("??/*")] == [len(content)]


def test_config_check_reports_missing_library_for_s3_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "obstore", None)
    result = run(tmp_path, "config", "check", "--storage-address=s3://key:secret@eu-west-1/bucket")
    assert (result.returncode, "[store]" in result.stdout + result.stderr) == (exits.CONFIG, True)
