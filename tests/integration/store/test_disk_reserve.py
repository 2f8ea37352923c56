"""A directory store leaves room on its disk for the queues."""

from __future__ import annotations

import shutil
import smtplib
from pathlib import Path

import pytest

from tests.integration.store.test_large_messages import MB, large_message, send, start_relay, stored_objects
from tests.integration.store.test_large_messages import sink as sink
from tests.support.disks import small_disk
from tests.support.instance import Sink, wait_until


def test_large_mail_gets_452_at_the_reserve_while_small_mail_flows(tmp_path: Path, sink: Sink):
    with small_disk(tmp_path / "store", 16 << 20) as disk:
        relay = start_relay(tmp_path, sink, rabbitmq_inbox="outbox", storage_total_threshold="1MB")
        try:
            send(relay, large_message(12 * MB))
            with pytest.raises(smtplib.SMTPDataError) as rejection:
                send(relay, large_message(2 * MB))
            assert rejection.value.smtp_code == 452
            send(relay, large_message(900_000), "ann@example.com", "bob@example.com")
            wait_until(lambda: sum(len(note["forward-paths"]) for note in sink.notes()) == 3, "all accepted mail")
            assert len(stored_objects(tmp_path)) == 1
            assert shutil.disk_usage(disk).free >= 4 << 20
        finally:
            relay.cleanup()
