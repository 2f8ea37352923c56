"""Workers start quickly, because they don't import features that the configuration leaves off."""

from __future__ import annotations

import re
import signal
import smtplib
from pathlib import Path

import pytest

from tests.support.instance import Relay, Sink, wait_until
from tests.support.rabbitmq import RabbitNode

pytestmark = [pytest.mark.rabbitmq, pytest.mark.real_startup]

UNUSED_BY_DEFAULT = {
    "aiosmtpd", "h11", "httpcore2", "psycopg", "python_socks",
    "mtaq.client", "mtaq.console", "mtaq.receive.checks",
}  # fmt: skip


def test_relay_imports_optional_feature_only_once_it_is_configured(tmp_path: Path, rabbitmq: RabbitNode) -> None:
    sink = Sink(tmp_path)
    relay = Relay(
        tmp_path, rabbitmq.address, rabbitmq_inbox="outbox", smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port
    )
    relay.environment["PYTHONPROFILEIMPORTTIME"] = "1"

    def list_imports() -> set[str]:
        return set(re.findall(r"^import time:.*\| +(\S+)$", relay.log.read_text(), re.M))

    try:
        sink.start()
        relay.start()
        relay.wait_ready()
        with smtplib.SMTP("127.0.0.1", relay.port) as client:
            client.sendmail("sender@example.com", "recipient@example.org", "Subject: Hello\r\n\r\nHello\r\n")
        wait_until(sink.count_messages, "the delivery")
        assert list_imports() >= {"mtaq.receive.main", "mtaq.deliver.main"}
        assert list_imports() & UNUSED_BY_DEFAULT == set()

        relay.options["smtp-check"] = "dkim"
        relay.write_configuration()
        relay.process.send_signal(signal.SIGHUP)
        wait_until(lambda: "mtaq.receive.checks" in list_imports(), "the reload to import the checks")
    finally:
        relay.cleanup()
        sink.cleanup()
