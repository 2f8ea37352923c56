"""Reports sent to local addresses (DSN, MDN, ARF, DMARC, TLS-RPT) are parsed and published to the reports queue."""

from __future__ import annotations

import asyncio
import gzip
import json
import os
import smtplib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import orjson
import pytest
from jsonschema import Draft202012Validator

from mtaq.broker import BrokerOptions, open_broker
from mtaq.broker.address import parse_addresses
from mtaq.broker.embedded import EmbeddedBroker
from mtaq.model.queue_message import INBOX_TYPE, REPORT_TYPE, QueueMessage, QueueSpec
from mtaq.protocols.reports import parse_report
from mtaq.telemetry.event_types import REPORT_RECOGNIZED
from tests.support.guide import blocks, section
from tests.support.inbound_relay import PASSWORD, USER, InboundRelay, messages
from tests.support.instance import ROOT, wait_until
from tests.support.queues import Inbox, unique_name
from tests.support.rabbitmq import RabbitNode
from tests.support.raw_smtp import RawSmtpClient
from tests.support.received import example
from tests.support.waiting import MAX_WAIT_S
from tests.unit.protocols.reports.mails import AGGREGATE, TLS_REPORT, aggregate_mail, attachment, dsn_mail, mixed, part
from tests.unit.protocols.reports.test_nonstandard import QMAIL

VECTORS = ROOT / "tests" / "conformance" / "reports"
SCHEMAS = {
    name: Draft202012Validator(json.loads((ROOT / "docs" / "schema" / f"{name}.json").read_text(encoding="utf-8")))
    for name in ("inbox", "report", "outbox")
}
MDN = part("message/disposition-notification", "Disposition: manual-action/MDN-sent-manually; displayed\r\n")
GZIP_BOMB = mixed(
    part("text/plain", "x"), attachment("application/gzip", gzip.compress(b"<feedback>" + bytes(60_000_000)))
)
XML_WITH_ENTITIES = attachment(
    "text/xml", AGGREGATE.replace(b"<feedback>", b'<!DOCTYPE f [<!ENTITY a "b">]><feedback>')
)
PLAIN = b"Subject: hello\r\n\r\nhello\r\n"

REPORTS = {
    "dsn": dsn_mail(),
    "mdn": mixed(part("text/plain", "read"), MDN),
    "arf": (VECTORS / "own" / "arf-abuse.eml").read_bytes(),
    "dmarc": aggregate_mail(),
    "tlsrpt": mixed(part("application/tlsrpt+json", TLS_REPORT)),
}


class ReportReceiver:
    """A relay with the local addresses ``*@reports.example`` and the queues from the guide."""

    def __init__(self, directory: Path, address: str = "", **options: str) -> None:
        names = example("inbound-checks.md", "rabbitmq-reports", {})
        names |= {name.replace("_", "-"): value for name, value in options.items()}
        prefix = unique_name("reports")
        self.names = {
            name: f"{prefix}.{names.get(f'rabbitmq-{name}', name)}"
            for name in ("inbox", "outbox", "dead", "local", "reports")
            if names.get(f"rabbitmq-{name}", name)
        }
        queues = {f"rabbitmq-{name}": value for name, value in self.names.items()}
        self.relay = InboundRelay(directory, address, cluster_exchange=prefix, **queues)
        self.relay.start()
        try:
            self.relay.wait_ready()
            self.relay.local("add", "*@reports.example")
            wait_until(lambda: self.rcpt_code("a@reports.example") == "250", "the pattern to be known")
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self.relay.cleanup()

    def rcpt_code(self, recipient: str) -> str:
        """Return the reply code to RCPT."""
        with RawSmtpClient(self.relay.mx) as client:
            client.say("EHLO client.test")
            client.say("MAIL FROM:<eve@example.net>")
            return client.say(f"RCPT TO:<{recipient}>")[:3]

    def send(self, content: bytes, envelope: str, *recipients: str) -> None:
        """Send a message to the MX port and expect 250."""
        with RawSmtpClient(self.relay.mx) as client:
            client.say("EHLO client.test")
            client.say(f"MAIL FROM:<{envelope}>")
            for recipient in recipients:
                assert client.say(f"RCPT TO:<{recipient}>").startswith("250")
            assert client.data(content).startswith("250")

    def next(self, queue: str) -> dict[str, Any]:
        """Consume the next message from *queue*, and validate it against its own schema and the outbox schema."""
        message = next(messages(self.relay.address, self.names[queue]))
        for kind in ("report" if queue == "reports" else "inbox", "outbox"):
            assert [error.message for error in SCHEMAS[kind].iter_errors(message)] == []
        return message


@pytest.fixture(scope="module")
def receiver(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReportReceiver]:
    """A relay on the embedded queue."""
    receiver = ReportReceiver(tmp_path_factory.mktemp("office"))
    yield receiver
    receiver.close()


@pytest.mark.parametrize("kind", REPORTS)
def test_each_report_type_is_parsed_and_published_to_reports_queue(receiver: ReportReceiver, kind: str) -> None:
    receiver.send(REPORTS[kind], "reporter@example.net", "a@reports.example")
    message = receiver.next("reports")
    assert message["report"]["type"] == kind
    assert "truncated" not in message["report"]
    assert message["recipient"] == "a@reports.example"
    assert message["mime"].startswith("Return-Path: <reporter@example.net>\r\nReceived: ")
    assert message["mime"].encode().endswith(REPORTS[kind])
    event = receiver.relay.events(REPORT_RECOGNIZED.name)[-1]
    assert (event["report"], event["message_id"]) == (kind, message["message-id"].rpartition(".")[0])


def test_plain_text_bounce_to_verp_address_identifies_failed_recipient(receiver: ReportReceiver) -> None:
    receiver.send(QMAIL, "", "bounces+gone=remote.example@reports.example")
    report = receiver.next("reports")["report"]
    assert report["recognised-by"] == "flufl.bounce"
    assert report["recipients"] == [{"final-recipient": "gone@remote.example", "action": "failed"}]
    assert report["verp"] == "gone@remote.example"


@pytest.mark.parametrize("content", [GZIP_BOMB, XML_WITH_ENTITIES, aggregate_mail(AGGREGATE[:-9]), PLAIN],
                         ids=["bomb", "entities", "broken", "plain"])  # fmt: skip
def test_malicious_malformed_and_ordinary_mail_goes_to_local_queue_unparsed(
    receiver: ReportReceiver, content: bytes
) -> None:
    receiver.send(content, "reporter@example.net", "a@reports.example")
    message = receiver.next("local")
    assert "report" not in message
    assert message["mime"].encode().endswith(content)


async def test_report_is_parsed_only_for_local_recipients_of_a_transaction(receiver: ReportReceiver) -> None:
    broker = EmbeddedBroker(Path(receiver.relay.address.removeprefix("embedded://")), max_size_bytes=1 << 24)
    await broker.start()
    inbox = Inbox(ack=True)
    for name in ("reports", "inbox"):
        broker.consume(receiver.names[name], prefetch=10, on_message=inbox)
    await asyncio.to_thread(send_as_user, receiver, dsn_mail(), ["a@reports.example", "b@elsewhere.example"])
    by_queue = {message.queue: message for message in await inbox.wait(2)}
    await broker.close()
    report, other = by_queue[receiver.names["reports"]], by_queue[receiver.names["inbox"]]
    assert (report.type, other.type) == (REPORT_TYPE, INBOX_TYPE)
    assert orjson.loads(report.body)["report"]["type"] == "dsn"
    assert "report" not in orjson.loads(other.body)
    assert orjson.loads(other.body)["recipient"] == "b@elsewhere.example"


def send_as_user(receiver: ReportReceiver, content: bytes, recipients: list[str]) -> None:
    with smtplib.SMTP("127.0.0.1", receiver.relay.submission, timeout=MAX_WAIT_S) as client:
        client.starttls(context=receiver.relay.trust)
        client.login(USER, PASSWORD)
        client.sendmail(USER, recipients, content)


def test_parsed_report_goes_to_inbox_when_no_reports_queue_is_configured(tmp_path: Path) -> None:
    receiver = ReportReceiver(tmp_path, rabbitmq_reports="", rabbitmq_local="")
    try:
        receiver.send(dsn_mail(), "", "a@reports.example")
        assert receiver.next("inbox")["report"]["recipients"][0]["status"] == "5.1.1"
    finally:
        receiver.close()


@pytest.mark.rabbitmq
async def test_report_is_published_to_rabbitmq_with_report_amqp_type(rabbitmq: RabbitNode, tmp_path: Path) -> None:
    receiver = await asyncio.to_thread(ReportReceiver, tmp_path, rabbitmq.address)
    broker = open_broker(BrokerOptions(addresses=parse_addresses(rabbitmq.address)))
    try:
        await asyncio.to_thread(receiver.send, aggregate_mail(), "reporter@example.net", "a@reports.example")
        await broker.start()
        inbox = Inbox(ack=True)
        broker.consume(receiver.names["reports"], prefetch=1, on_message=inbox)
        (message,) = await inbox.wait(1)
        assert message.type == REPORT_TYPE
        assert orjson.loads(message.body)["report"]["feedback"]["policy_published"]["domain"] == "local.example"
    finally:
        await broker.close()
        receiver.close()


async def test_documented_report_consumer_prints_parsed_reports(tmp_path: Path) -> None:
    [script] = blocks(section("inbound-checks.md", "Incoming bounces and reports"), "python")
    broker = EmbeddedBroker(tmp_path / "queues", max_size_bytes=1 << 20)
    await broker.start()
    await broker.declare([QueueSpec(name="reports")])
    for kind in ("dsn", "arf", "dmarc", "mdn", "tlsrpt"):
        await broker.publish("reports", QueueMessage(body=report_json(kind), type=REPORT_TYPE), timeout_s=MAX_WAIT_S)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", script, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        env=os.environ | {"MTAQ_RABBITMQ_ADDRESS": f"embedded://{tmp_path / 'queues'}"},
    )  # fmt: skip
    assert process.stdout is not None
    async with asyncio.timeout(MAX_WAIT_S):
        lines = [await process.stdout.readline() for _ in range(3)]
        process.terminate()
        _, errors = await process.communicate()
    await broker.close()
    assert lines == [b"dsn gone@remote.example failed 5.1.1\n", b"arf abuse []\n", b"dmarc 192.0.2.1 3\n"]
    assert (process.returncode, errors) == (0, b"")


def report_json(kind: str) -> bytes:
    report = parse_report(REPORTS[kind], envelope="")
    assert report is not None
    return orjson.dumps({"recipient": "a@reports.example", "mime": "", "report": report.to_json()})
