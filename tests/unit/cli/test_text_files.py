"""Files for verbs, as editors on other systems save them."""

from __future__ import annotations

import json

import pytest

from mtaq.cli.main import main
from mtaq.runtime import exits

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"]


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_sink_scripts(tmp_path, capsys, encoding):
    """The lines of a script are read; the mistake in the last one shows that they were."""
    script = tmp_path / "trial.sink"
    script.write_text("# trial\nsize: 10MB\nmail: drop\nmial: drop\n", encoding)
    assert main(["sink", "--listen", "127.0.0.1:0", "--script", str(script)]) == exits.CONFIG
    (told,) = capsys.readouterr().err.splitlines()
    assert f"{script}:4: 'mial'" in told


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_messages_to_inject(tmp_path, capsys, encoding):
    """The JSON of a message is read in all encodings of Unicode."""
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
