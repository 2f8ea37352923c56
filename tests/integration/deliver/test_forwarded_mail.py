"""Inbound mail that a script forwards gets an aligned return path only if its From header is the script's."""

from __future__ import annotations

import contextlib
import smtplib

from mtaq.client.sync import connect
from tests.support.cli import run_cli
from tests.support.dns_thread import running_dns
from tests.support.instance import Relay, Sink, wait_until
from tests.support.waiting import MAX_WAIT_S


def test_forged_from_never_gets_the_signed_return_path(tmp_path):
    sink, address, store = Sink(tmp_path), f"embedded://{tmp_path}/queue", f"dir://{tmp_path}/store"
    cases = ("plain", "stored", "delayed", "held", "renamed", "rewritten")
    with contextlib.ExitStack() as stack:
        dns = stack.enter_context(running_dns({"_dmarc.example.org": {"TXT": ["v=DMARC1; p=reject"]}}))
        relay = Relay(
            tmp_path, address, feedback_address="bounces@feedback.example.org", smarthost="127.0.0.1",
            smarthost_port=sink.port, dns_nameserver=f"127.0.0.1:{dns.port}", smtp_range="0.0.0.0/0", smtp_relay="none",
            storage_address=store, storage_threshold="10KB", rabbitmq_results="results",
        )  # fmt: skip
        relay.write_configuration()
        config = f"--config={relay.configuration}"
        added = run_cli("local", "add", "*@example.org", config)
        assert added.returncode == 0, added.stderr
        for program in (sink, relay):
            stack.callback(program.cleanup)
            program.start()
        relay.wait_ready()
        with smtplib.SMTP("127.0.0.1", relay.port, "client.test", MAX_WAIT_S) as client:
            for case in cases:
                body = "Pay now\r\n" * (5000 if case == "stored" else 1)
                client.sendmail("web@example.net", f"{case}@example.org", f"From: accounts@example.org\r\n\r\n{body}")
        ids = {}
        with connect(address, storage=store) as queues:
            for case, message in zip(cases, queues.consume("inbox"), strict=False):
                with message:
                    ids[case], message["keepmime"] = message["message-id"], True
                    message.recipient = f"{case}@example.com"
                    if case == "renamed":
                        message.headers["From"] = "External <accounts@example.org>"
                    elif case == "rewritten":
                        message.headers["From"] = "info@example.org"
                    if case == "held":
                        message.bcc("copied@example.com")
                        message.hold("review")
                    else:
                        message.forward("outbox", delay=1 if case == "delayed" else 0)
        wait_until(lambda: run_cli("release", ids["held"], config).returncode == 0, "the release")
        wait_until(lambda: run_cli("resend", ids["plain"], config).returncode == 0, "the resend")
        wait_until(lambda: sum(len(note["forward-paths"]) for note in sink.notes()) == len(cases) + 2, "all mail")
        changed = [note for note in sink.notes() if note["reverse-path"] != "web@example.net"]
        assert [note["forward-paths"] for note in changed] == [["rewritten@example.com"]]
        assert changed[0]["reverse-path"].endswith("@feedback.example.org")
