"""Everything that a running relay publishes conforms to the schemas in docs/schema."""

from __future__ import annotations

import asyncio
import json
import smtplib
from collections import defaultdict
from pathlib import Path
from typing import Any

import orjson
import trustme
from jsonschema import Draft202012Validator

from mtaq.broker.embedded import EmbeddedBroker
from mtaq.model.queue_message import INBOX_TYPE, OUTBOX_TYPE, RESULT_TYPE, QueueDelivery, QueueMessage
from tests.support.instance import ROOT, Relay, Sink
from tests.support.waiting import MAX_WAIT_S

EXPECTED = {"inbox": 3, "results": 4, "success": 2, "failure": 2, "retry": 1}
"""The expected number of messages per queue. Three arrive by SMTP, and one is published straight to the outbox."""
CONTENTS = {
    "plain@example.com": b"Subject: hello\r\n\r\nit works\r\n",
    "binary@example.com": b"Subject: hello\r\n\r\n\xff\xfe\r\n",
    "no-tls@example.com": b"Subject: hello\r\n\r\nnever without TLS\r\n",
}


def schema_errors(kind: str, body: bytes) -> list[str]:
    schema = json.loads((ROOT / "docs" / "schema" / f"{kind}.json").read_text(encoding="utf-8"))
    return [
        f"{error.json_path}: {error.message}" for error in Draft202012Validator(schema).iter_errors(json.loads(body))
    ]


def send(port: int) -> None:
    with smtplib.SMTP("127.0.0.1", port, timeout=MAX_WAIT_S) as client:
        for recipient, content in CONTENTS.items():
            client.sendmail("ada@example.org", [recipient], content, ["BODY=8BITMIME"])


async def test_inbox_and_result_messages_match_their_json_schemas_and_amqp_types(tmp_path: Path) -> None:
    certificate = tmp_path / "sink.pem"
    trustme.CA().issue_cert("sink.test").private_key_and_cert_chain_pem.write_to_path(str(certificate))
    sink = Sink(tmp_path, "--certificate", str(certificate))
    address = f"embedded://{tmp_path}/queue"
    names = {f"rabbitmq_{name}": name for name in EXPECTED}
    relay = Relay(tmp_path, address, smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port, **names)
    broker = EmbeddedBroker(tmp_path / "queue", max_size_bytes=1 << 20)
    try:
        for program in (sink, relay):
            await asyncio.to_thread(program.start)
        await asyncio.to_thread(relay.wait_ready)
        await broker.start()
        published = await collect(broker, relay.port)
    finally:
        await broker.close()
        relay.cleanup()
        sink.cleanup()
    for name, messages in published.items():
        kind, amqp_type = ("inbox", INBOX_TYPE) if name == "inbox" else ("result", RESULT_TYPE)
        for message in messages:
            assert schema_errors(kind, message.body) == []
            assert message.type == amqp_type
    assert {name: len(messages) for name, messages in published.items()} == EXPECTED
    states = sorted(results_of(message)[-1]["state"] for message in published["failure"])
    assert states == ["process", "starttls"]


def results_of(message: QueueDelivery) -> list[dict[str, Any]]:
    results: list[dict[str, Any]] = json.loads(message.body)["results"]
    return results


async def collect(broker: EmbeddedBroker, port: int) -> dict[str, list[QueueDelivery]]:
    """Send the messages, forward them to the outbox, and return everything that was published, by queue."""
    published: dict[str, list[QueueDelivery]] = defaultdict(list)
    arrived: asyncio.Queue[QueueDelivery] = asyncio.Queue()
    for name in EXPECTED:
        broker.consume(name, prefetch=10, on_message=arrived.put_nowait)
    await asyncio.to_thread(send, port)
    async with asyncio.timeout(MAX_WAIT_S):
        while sum(map(len, published.values())) < sum(EXPECTED.values()):
            message = await arrived.get()
            message.ack()
            published[message.queue].append(message)
            if message.queue == "inbox":
                assert schema_errors("outbox", message.body) == []
                await publish_to_outbox(broker, with_delivery_options(json.loads(message.body)))
                if len(published["inbox"]) == 1:
                    await publish_to_outbox(broker, {"recipient": "no address", "mime": "x"})
    return published


def with_delivery_options(message: dict[str, Any]) -> dict[str, Any]:
    """Make one message fail after a retry, by requiring a certificate check that the sink cannot pass."""
    if message["recipient"].startswith("no-tls"):
        return message | {"security": "verified", "retries": [1], "maxattempts": 2}
    return message


async def publish_to_outbox(broker: EmbeddedBroker, message: dict[str, Any]) -> None:
    assert schema_errors("outbox", orjson.dumps(message)) == []
    await broker.publish("outbox", QueueMessage(body=orjson.dumps(message), type=OUTBOX_TYPE), timeout_s=MAX_WAIT_S)
