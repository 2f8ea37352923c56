"""Record every kind of journal entry that a release writes, with the queue messages that it publishes from it.

The files in this directory were made by running this script on the releases' own code and test harness::

    git archive a1fa9b2f | tar x -C /tmp/release        # 0.2.0; 0.3.0 is b27726ce
    PYTHONPATH=/tmp/release python record.py > 0.2.0.jsonl
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
from dataclasses import asdict, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import orjson

from mtaq.client import encoding
from mtaq.config.storage import StorageOptions, parse_storage_address
from mtaq.rules import cancellations
from mtaq.rules.replies import ReplyPattern
from mtaq.rules.rule_set import build_index
from mtaq.rules.scopes import Scope
from mtaq.rules.types.pause import Pause
from mtaq.rules.types.response import ResponsePattern
from mtaq.storage.content.directory import prepare_directory
from mtaq.storage.content.store import open_message_store
from tests.support import delivery
from tests.support.fake_mx import FakeMx, Script

IS_0_2 = hasattr(delivery, "World")
NAMES = replace(delivery.NAMES, dsn="dsn")
#: Without this header, follow-up messages would have the time of the run.
HEADERS = {"arrived": 1767323045000}

DEFER, REJECT = b"451 4.3.0 sp\xc3\xa4ter\r\n", b"550 5.1.1 no such user\r\n"
#: The reply to RCPT, and the message's properties.
CASES: dict[str, tuple[bytes | None, dict[str, Any]]] = {
    "delivered": (None, {}),
    "delivered with DSN": (None, {"dsn": {"notify": "SUCCESS"}}),
    "failed": (REJECT, {"dsn": {"notify": "NEVER"}}),
    "failed with bounce": (REJECT, {}),
    "failed bounce": (REJECT, {"envelope": "", "mime": "Content-Type: multipart/report\r\n\r\nhello\r\n"}),
    "given up": (DEFER, {"maxattempts": 1}),
    "expired": (None, {"maxdelivertime": "2026-01-01 00:00:00"}),
    "cancelled": (None, {}),
    "deferred": (DEFER, {}),
    "deferred with DSN": (DEFER, {"dsn": {"notify": "DELAY"}, "seen": "2026-01-01 12:00:00"}),
    "deferred with changes": (REJECT, {"order": "A-1"}),
    "deferred to store": (DEFER, {"mime": "Subject: hi\r\n\r\n" + "hello\r\n" * 20}),
    "scheduled": (None, {"delayed": "2026-01-03 00:00:00"}),
    "paused": (None, {}),
    "rerouted": (None, {"ips": ["127.0.0.12"]}),
}
#: Who chose the AMQP ``message_id``. Parking is journaled only without one.
RUNS = [(name, "nobody") for name in CASES]
RUNS += [
    (name, publisher) for name in ("delivered", "failed with bounce", "deferred") for publisher in ("mtaq", "other")
]


async def run_case(name: str, publisher: str, directory: Path) -> dict[str, Any]:
    """Deliver the message of a case, and return it with its journal entry and the messages that were published."""
    reply, properties = CASES[name]
    message, headers = delivery.outbox_json(**properties), dict(HEADERS)
    body, publish_id = orjson.dumps(message), {"nobody": "", "other": "order-1", "mtaq": "mtaq-copy-1"}[publisher]
    if publisher == "mtaq" and not IS_0_2:
        publish_id = encoding.encode_new_message(message, "copy.1").publish_id
    if name == "cancelled" and not IS_0_2:
        headers["cancelled-by"] = "c1 bounce"
    async with FakeMx(Script(replies={} if reply is None else {"RCPT": reply})) as mx:
        options = delivery.options(delivery_port=mx.port)
        harness_type = delivery.World if IS_0_2 else delivery.DeliveryHarness
        async with harness_type(options=options, names=NAMES, **_build_resources(name, directory)) as harness:
            harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
            _add_rules(name, harness.control)
            assert await harness.deliver(body, publish_id=publish_id, headers=headers) == "ack"
            if harness.store is not None:
                await harness.store.close()
    [(key, entry)] = harness.journal.entries.items()
    return {
        "case": name,
        "publisher": publisher,
        "consumed": {"body": body.decode(), "publish_id": publish_id, "headers": headers},
        "key": key.hex(),
        "entry": entry.data,
        "published": list_published(harness),
    }


def list_published(harness: Any) -> list[dict[str, Any]]:
    published = []
    for queue, stored_messages in harness.queues.stored.items():
        for stored in stored_messages:
            message, delay_s = asdict(stored).values()
            assert not message.pop("extra_properties")
            published.append({"queue": queue, "delay_s": delay_s, **message, "body": message["body"].decode()})
    return published


def _build_resources(name: str, directory: Path) -> dict[str, Any]:
    if name == "deferred to store":
        prepare_directory(directory, directory / "note")
        storage = StorageOptions(storage_address=parse_storage_address(f"dir://{directory}"), storage_threshold=100)
        return {"storage": storage, "store": open_message_store(storage)}
    if name == "rerouted":
        hosts = SimpleNamespace(
            is_local=lambda ip: False,
            find_owners=lambda ip: asyncio.sleep(0, {2}),
            start=lambda on_message: None,
            stop=lambda: asyncio.sleep(0),
        )
        return {"hosts": hosts}
    return {}


def _add_rules(name: str, rules: Any) -> None:
    if name == "paused":
        rules.replace("pauses", build_index("pauses", [Pause(scope=Scope(), created_at=delivery.START)]))
    if name == "deferred with changes":
        pattern = ResponsePattern(
            created_at=delivery.START, position=1, reply=ReplyPattern(code="5"), action="retry", delay_s=77,
            add_tags=("grey",), properties={"maxattempts": 9, "order": None},
        )  # fmt: skip
        rules.replace("response_patterns", build_index("response_patterns", [pattern]))
    if name == "cancelled" and IS_0_2:
        bounces = {("test.1", "bob@example.com"): True}
        rules.tables["cancellations"] = cancellations.CancellationTable(bounces, {}, 1, cancellations.Progress())


if __name__ == "__main__":
    for run in RUNS:
        with tempfile.TemporaryDirectory() as temporary:
            sys.stdout.write(json.dumps(asyncio.run(run_case(*run, Path(temporary)))) + "\n")
