"""``mtaq script`` beside a running relay, with which it shares only the broker and the message store."""

import json
import smtplib

import pytest

from mtaq.client.sync import connect
from tests.support.cli import run_cli
from tests.support.handler_script import HandlerScript
from tests.support.instance import Relay, Sink, wait_until
from tests.support.ports import free_port

SOURCE = """
    import os
    def handle(message):
        if message.recipient == "doomed@example.net" or not os.path.exists({fixed!r}):
            raise ConnectionError("the ticket database is down")
        message["headers"] = {{"prepend": {{"X-Length": str(len(message.text))}}}}
"""


@pytest.mark.parametrize("broker", ["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def test_failing_mail_is_reported_traced_flushed_and_finally_bounced(request, tmp_path, broker):
    address = f"embedded://{tmp_path}/queue" if broker == "embedded" else request.getfixturevalue("rabbitmq").address
    sink = Sink(tmp_path)
    relay = Relay(
        tmp_path, address, smarthost="127.0.0.1", smarthost_port=sink.port, rabbitmq_dsn="outbox",
        storage_address=tmp_path / "store", storage_threshold="10KB",
    )  # fmt: skip
    script = HandlerScript(tmp_path, address, SOURCE.format(fixed=str(tmp_path / "fixed")))
    script.environment["MTAQ_STORAGE_ADDRESS"] = str(tmp_path / "store")
    for program in (sink, relay, script):
        request.addfinalizer(program.cleanup)
        program.start()
    relay.wait_ready()

    def run(*arguments):
        return run_cli(*arguments, "--config", str(relay.configuration)).stdout

    def send(recipient):
        with smtplib.SMTP("127.0.0.1", relay.port) as client:
            client.sendmail("ann@example.org", recipient, "Subject: hi\r\n\r\n" + "stored line\r\n" * 2000)

    send("bob@example.net")
    wait_until(lambda: "ConnectionError: the ticket database is down" in run("status"), "the health assessment")
    wait_until(lambda: "inbox.retry" in run("trace", "bob@example.net", "--queues"), "the trace")
    wait_until(lambda: json.loads(run("flush", "--all", "--json"))["flushed"], "a flush")
    (tmp_path / "fixed").touch()
    wait_until(lambda: run("flush", "--all") and sink.contents(), "the delivery")
    assert b"X-Length: 2" in sink.contents()[0]
    assert "ConnectionError" not in run("status")

    assert script.stop() == 0
    script.environment["MTAQ_MAX_DELIVERTIME"] = "1"
    script.start()
    send("doomed@example.net")
    [bounce] = wait_until(lambda: [each for each in sink.contents() if b"delivery-status" in each], "the bounce")
    assert b"Status: 5.4.7" in bounce
    assert b"ticket database" not in bounce


@pytest.mark.parametrize("broker", ["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def test_expired_mail_without_a_bounce_can_be_requeued_to_the_script(request, tmp_path, broker):
    address = f"embedded://{tmp_path}/queue" if broker == "embedded" else request.getfixturevalue("rabbitmq").address
    sink = Sink(tmp_path)
    relay = Relay(
        tmp_path, address, smarthost="127.0.0.1", smarthost_port=sink.port, rabbitmq_dsn="outbox",
        rabbitmq_failure="failures", storage_address=tmp_path / "store", storage_threshold="10KB",
    )  # fmt: skip
    script = HandlerScript(tmp_path, address, SOURCE.format(fixed=str(tmp_path / "fixed")), "--max-delivertime=1")
    script.environment["MTAQ_STORAGE_ADDRESS"] = str(tmp_path / "store")
    for program in (sink, relay, script):
        request.addfinalizer(program.cleanup)
        program.start()
    relay.wait_ready()

    def run(*arguments):
        return run_cli(*arguments, "--config", str(relay.configuration)).stdout

    def count(queue):
        return next(each["ready"] for each in json.loads(run("queue", "list", "--json")) if queue in each.values())

    with smtplib.SMTP("127.0.0.1", relay.port) as client:
        for sender in ("", "ann@example.org"):
            client.sendmail(
                sender, "bob@example.net", "x-mq-maxdelivertime: 2001-01-01 00:00:00\r\n\r\n" + "stored line\r\n" * 2000
            )
    wait_until(lambda: count("failures") == 2 and count("dead") == 1, "both results and one dead letter")
    wait_until(lambda: "the ticket database is down" in run("queue", "peek", "dead"), "the reason")
    (tmp_path / "fixed").touch()
    [content] = wait_until(
        lambda: run("requeue") and [each for each in sink.contents() if b"X-Length" in each], "the delivery"
    )
    assert content.count(b"stored line") == 2000


def test_failure_notices_end_although_their_bounces_fail_too(request, tmp_path):
    source = """
        def handle(message):
            print("failure of notice", message.get("mtaq:notice", 0))
            message.send("From: gone@example.org\\nTo: gone@example.org\\n\\nNot delivered")
    """
    address = f"embedded://{tmp_path}/queue"
    relay = Relay(
        tmp_path, address, smarthost="127.0.0.1", smarthost_port=free_port(), rabbitmq_inbox="outbox",
        rabbitmq_dsn="outbox", rabbitmq_failure="failures",
    )  # fmt: skip
    relay.write_configuration()
    config = f"--config={relay.configuration}"
    assert run_cli("suppress", "add", "gone@example.org", config).returncode == 0
    script = HandlerScript(tmp_path, address, source, "--queue", "failures")
    for program in (relay, script):
        request.addfinalizer(program.cleanup)
        program.start()
    relay.wait_ready()
    with connect(address) as queues:
        queues.send("Subject: hi\n\nhello", "gone@example.org", envelope="")
    wait_until(lambda: len(relay.events("delivery.failed")) >= 1 + 2 + 4 + 8 + 8, "all notices and bounces")
    assert [script.output.count(f"failure of notice {number}") for number in range(5)] == [1, 2, 4, 8, 0]
