"""``mtaq script --try``."""

from __future__ import annotations

import base64
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from mtaq.cli.main import main

MAIL = (
    b"From: ann@example.org\nTo: bob@example.net, eve@example.net\nSubject: =?utf-8?q?Gr=C3=BC=C3=9Fe?=\n"
    b"Content-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: base64\n\n"
)

Trial = Callable[..., tuple[int, str]]


@pytest.fixture
def try_script(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Trial:
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.setattr(sys, "argv", sys.argv)
    monkeypatch.setenv("MTAQ_CONFIG", str(tmp_path / "missing.conf"))

    def run(
        source: str, *arguments: str, mail: bytes = MAIL + base64.b64encode(b"5 \xe2\x82\xac \x1b[2J")
    ) -> tuple[int, str]:
        (tmp_path / "script.py").write_text(source)
        (tmp_path / "mail.eml").write_bytes(mail)
        status = main(["script", str(tmp_path / "script.py"), "--try", str(tmp_path / "mail.eml"), *arguments])
        return status, "".join(capsys.readouterr())

    return run


def test_prints_each_outcome_and_a_decoded_diff_without_control_characters(try_script: Trial) -> None:
    status, output = try_script(
        "async def handle(message):\n"
        "    if not message.is_first:\n"
        "        return message.reject('Go away')\n"
        "    message.content = message.content.partition(b'\\r\\n\\r\\n')[0] + b'\\r\\n\\r\\nbmV3'\n"
        "    message['headers'] = {'remove': 'Subject'}\n"
        "    message['smarthost'] = {'hostname': 'relay.test', 'username': 'me', 'password': 'hunter2'}\n"
    )
    lines = [line.strip() for line in output.splitlines()]
    assert status == 0
    assert {"bob@example.net: deliver", "- Subject: Grüße", "- 5 € \\x1b[2J", "+ new"} <= set(lines)
    assert lines[-1] == "eve@example.net: reject: Go away"
    assert "hunter2" not in output


@pytest.mark.parametrize(
    ("source", "mail", "status", "text"),
    [
        ("def handle(message): 1 / 0", MAIL, 1, "ZeroDivisionError"),
        ("def handle(message): message['headers'] = {'Subject': 'x'}", MAIL, 1, "invalid"),
        ("def handle(message): pass", b"Subject: no recipient\n\nhi", 65, "--to"),
        ("def handle(message): pass", b"\xd0\xcf\x11\xe0 an Outlook file", 65, ".eml"),
        ("def other(message): pass", MAIL, 65, "handle"),
    ],
)
def test_problems_set_the_exit_status(try_script: Trial, source: str, mail: bytes, status: int, text: str) -> None:
    actual_status, output = try_script(source, mail=mail)
    assert (actual_status, text in output) == (status, True)


def test_envelope_can_be_given(try_script: Trial) -> None:
    source = "def handle(message): message.hold(f'<{message.envelope}>')"
    assert try_script(source, "--from", "<>", "--to", "joe@example.com")[1].startswith("joe@example.com: hold: <>\n")


def test_shows_warnings_for_each_recipient(try_script: Trial) -> None:
    status, output = try_script("def handle(message): message.forward('joe@example.net')")
    assert (status, output.count("warning: forward()")) == (0, 2)


def test_says_that_returning_deletes_mail_from_another_queue(try_script: Trial) -> None:
    assert "--deliver" in try_script("def handle(message): pass", "--queue", "local")[1]
    assert "bob@example.net: deliver" in try_script("def handle(message): pass", "--queue", "local", "--deliver")[1]
