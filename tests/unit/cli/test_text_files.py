"""Input files in the encodings that other systems' editors use."""

from __future__ import annotations

import json

import pytest

from mtaq.cli.main import main
from mtaq.runtime import exits

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"]


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_sink_script_is_read_in_any_encoding(tmp_path, capsys, encoding):
    """The error reported for the last line shows that the whole file was parsed."""
    script = tmp_path / "trial.sink"
    script.write_text("# trial\nsize: 10MB\nmail: drop\nmial: drop\n", encoding)
    assert main(["sink", "--listen", "127.0.0.1:0", "--script", str(script)]) == exits.CONFIG
    (error_line,) = capsys.readouterr().err.splitlines()
    assert f"{script}:4: 'mial'" in error_line


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_inject_reads_json_in_any_unicode_encoding(tmp_path, capsys, encoding):
    file = tmp_path / "message.json"
    message = {"envelope": "ada@example.com", "recipient": "jürgen@example.org", "mime": "Subject: Grüße\r\n\r\n"}
    file.write_text(json.dumps(message, ensure_ascii=False), encoding)
    (tmp_path / "data").mkdir()
    settings = {"data-directory": "data", "run-directory": "run", "rabbitmq-address": "queue"}
    options = [f"--{key}={'embedded://' if name == 'queue' else ''}{tmp_path}/{name}" for key, name in settings.items()]
    assert main(["inject", str(file), *options]) == exits.OK, capsys.readouterr().err
    capsys.readouterr()
    assert main(["queue", "peek", "outbox", "--json", *options]) == exits.OK
    assert json.loads(capsys.readouterr().out)["message"]["recipient"] == "jürgen@example.org"
