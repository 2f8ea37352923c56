"""The spool directory of a running relay, as docs/guide/submitting-mail.md describes it."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from jsonschema import Draft202012Validator

from tests.support.guide import blocks, section
from tests.support.instance import ROOT, Relay, wait_until
from tests.support.received import example, received, write

MESSAGE = "From: ada@example.org\nTo: grace@example.com\nSubject: hello\n\nhello\n"


class SpoolRelay:
    """An SMTP server with the spool and fail directories from the guide."""

    def __init__(self, directory: Path, **options: object) -> None:
        self.address = f"embedded://{directory / 'queue'}"
        self.spool, self.failed = directory / "spool", directory / "failed"
        self.spool.mkdir()
        self.failed.mkdir()
        self.relay = Relay(directory, self.address, command="receive", smtp_threads=2)
        replacements = {"/var/spool/mtaq-failed": self.failed, "/var/spool/mtaq": self.spool}
        self.relay.options |= example("submitting-mail.md", "spool-directory", replacements) | options

    def names(self) -> set[str]:
        """Return the files in the spool directory, except for temporary and claimed ones."""
        return {path.name for path in self.spool.iterdir() if not path.name.startswith(".")}


@pytest.fixture
def spooler(tmp_path: Path) -> Iterator[SpoolRelay]:
    """A relay with a spool directory; each test starts it."""
    spooler = SpoolRelay(tmp_path)
    yield spooler
    spooler.relay.cleanup()


def test_documented_spool_file_is_published_per_recipient_without_bcc_and_deleted(spooler: SpoolRelay) -> None:
    [message] = blocks(section("submitting-mail.md", "Spool directory"), "mail")
    spooler.relay.start()
    spooler.relay.wait_ready()
    write(spooler.spool / "order-1.eml", message)
    found = received(spooler.address, 3)
    assert {published["recipient"] for published in found} == {
        "ann@example.com",
        "bob@example.net",
        "archive@shop.example",
    }
    schema = json.loads((ROOT / "docs" / "schema" / "inbox.json").read_text(encoding="utf-8"))
    for published in found:
        assert not list(Draft202012Validator(schema).iter_errors(published))
        assert published["envelope"] == "news@shop.example"
        assert published["tags"] == ["orders"]
        assert published["hostname"] == "relay.example.org"
        assert "connection" not in published
        assert published["spool"]["file"] == "order-1.eml"
        assert published["spool"]["directory"] == str(spooler.spool)
        assert published["spool"]["size"] == len(message)
        assert published["mime"].startswith("Received: ")
        assert "Bcc" not in published["mime"]
        assert "x-mq" not in published["mime"]
        assert published["mime"].endswith("\r\n\r\nIt is on its way.\r\n")
    wait_until(lambda: not spooler.names(), "the file to be removed")


def test_invalid_spool_files_move_to_fail_directory_with_reason(spooler: SpoolRelay) -> None:
    spooler.relay.start()
    spooler.relay.wait_ready()
    write(spooler.spool / "noise.bin", b"\x7fELF\x00")
    write(spooler.spool / "field.eml", "x-mq-maxattempts: many\n" + MESSAGE)
    os.mkfifo(spooler.spool / "fifo.eml")
    (spooler.spool / "link.eml").symlink_to("/etc/passwd")
    wait_until(lambda: len(list(spooler.failed.glob("*.reason"))) == 2, "the reasons")
    write(spooler.spool / "good.eml", MESSAGE)
    [published] = received(spooler.address, 1)
    assert published["spool"]["file"] == "good.eml"
    assert "header field" in (spooler.failed / "noise.bin.reason").read_text()
    assert "x-mq-maxattempts" in (spooler.failed / "field.eml.reason").read_text()
    assert (spooler.failed / "noise.bin").read_bytes() == b"\x7fELF\x00"
    wait_until(lambda: spooler.names() == {"fifo.eml", "link.eml"}, "the good file to be removed")
    refused = [event["file"] for event in spooler.relay.events("spool.refused")]
    assert sorted(Path(file).name for file in refused) == ["field.eml", "fifo.eml", "link.eml", "noise.bin"]


def test_no_spool_file_is_lost_when_workers_are_killed(spooler: SpoolRelay) -> None:
    spooler.relay.options["rabbitmq-inbox"] = "inbox"
    spooler.relay.start()
    spooler.relay.wait_ready()
    for number in range(60):
        write(spooler.spool / f"{number}.eml", MESSAGE.replace("hello", f"number {number}"))
        if number in (20, 40):
            for pid in spooler.relay.worker_pids("receive"):
                os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not spooler.names() and not claimed_files(spooler), "the last file to be taken")
    found: set[str] = set()
    while len(found) < 60:
        [published] = received(spooler.address, 1)
        found.add(published["spool"]["file"])
    assert found == {f"{number}.eml" for number in range(60)}


def claimed_files(spooler: SpoolRelay) -> list[str]:
    """Return the files that workers are processing."""
    return [path.name for path in (spooler.spool / ".taken").iterdir() if path.name != ".lock"]


def test_missing_or_identical_spool_directories_fail_startup_with_exit_78(tmp_path: Path) -> None:
    spooler = SpoolRelay(tmp_path)
    spooler.relay.options |= {"spool-directory": tmp_path / "nothing", "spool-fail-directory": tmp_path / "nothing"}
    spooler.relay.start()
    try:
        assert spooler.relay.wait() == 78
        log = spooler.relay.log.read_text()
        assert "spool-directory: " in log
        assert "is not a directory" in log
        assert "same as spool-directory" in log
    finally:
        spooler.relay.cleanup()
