"""The online backup of docs/guide/backup.md, run verbatim against a relay and then restored."""

from __future__ import annotations

import os
import re
import smtplib
import subprocess
from pathlib import Path

import pytest

from mtaq.storage import catalogue
from mtaq.storage.items import Location
from tests.integration.deliver.test_feedback import dsn, receive, run
from tests.support.catalogue import DATABASES
from tests.support.guide import blocks, section
from tests.support.instance import Relay, Sink
from tests.support.waiting import MAX_WAIT_S

BACKUP, RESTORE = blocks(section("backup.md", "Online backup"), "sh")


def test_online_backup_copies_every_database_that_needs_it_and_the_queue_last():
    copied = re.search(r"for db in (.*);", BACKUP)[1].split()
    prefixes = {Location.DATA: "", Location.EMBEDDED_QUEUE: "queue/"}
    assert set(copied) == {prefixes[file.location] + file.relative_path for file in DATABASES if file.loss}
    assert copied[-1] == f"queue/{catalogue.QUEUE_DB.name}"


def run_script(script: str, root: Path) -> None:
    """Run a script from the guide below *root*, as the current user and without systemd."""
    script = re.sub(r"mtaq-(\$\(date .*?\)|[0-9-]{10})", "mtaq-today", script).replace("/var/", f"{root}/")
    script = re.sub("(?m)^systemctl .*", "", script).replace("mtaq:", f"{os.getuid()}")
    subprocess.run(["sh", "-ec", script], check=True, timeout=MAX_WAIT_S)


@pytest.mark.peers("sqlite3")
def test_late_bounce_reaches_sender_and_queued_mail_is_sent_after_restoring_online_backup(tmp_path):
    (tmp_path / "backups").mkdir()
    data, sink = tmp_path / "lib" / "mtaq", Sink(tmp_path)
    relay = Relay(
        tmp_path, f"embedded://{data}/queue", data_directory=data, storage_address=f"dir://{data}/store",
        storage_threshold="10KB", rabbitmq_inbox="outbox", feedback_address="bounces@feedback.example.org",
        feedback_suppress="true", smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port,
    )  # fmt: skip

    def submit(sender: str, recipient: str, content: str) -> None:
        with smtplib.SMTP("127.0.0.1", relay.port, timeout=MAX_WAIT_S) as client:
            client.sendmail(sender, [recipient], content)

    try:
        sink.start()
        relay.write_configuration()
        data.mkdir(parents=True)
        run(relay, "pause", "add", "--domain", "paused.example")
        relay.start()
        relay.wait_ready()
        submit("ada@example.org", "late@example.com", "From: ada@example.org\nSubject: hi\n\nhello\n")
        submit("ada@example.org", "large@paused.example", "Subject: large\n\n" + "x\n" * 20_000)
        return_path, content = receive(sink, "late@example.com")

        run_script(BACKUP, tmp_path)
        relay.stop()
        run_script(RESTORE, tmp_path)
        relay.start()
        relay.wait_ready()

        submit("", return_path, dsn("late@example.com", content))
        assert b"late@example.com" in receive(sink, "ada@example.org")[1]
        assert "late@example.com" in run(relay, "suppress", "list")
        assert not [note for note in sink.notes() if "large@paused.example" in note["forward-paths"]]
        run(relay, "resume", "--domain", "paused.example")
        assert receive(sink, "large@paused.example")[1].count(b"x\r\n") >= 20_000
    finally:
        relay.cleanup()
        sink.cleanup()
