"""What can happen to a queue message. ``record.py`` runs these steps on a release, and the tests replay them.

A step takes one message and returns the messages that mtaq published because of it.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from unittest.mock import patch

import orjson

from mtaq.admin.dead_letters import requeue_dead
from mtaq.admin.queue_export import format_export_line, parse_export_line, publish_exported
from mtaq.broker.requeue import QueuedMail, mark_for_requeue
from mtaq.cli.queue.move import _copy_as_redelivered
from mtaq.client import BadMessage, DeliveryResult, Message, Queues, consumption
from mtaq.model.parking import parse_parking_headers
from mtaq.model.queue_message import ScanCounts
from mtaq.rules.scopes import Scope
from mtaq.rules.types.pause import Pause
from mtaq.rules.types.throttle import Limits, Throttle
from tests.support.delivery import NAMES, START, DeliveryHarness, options, outbox_json, set_rules
from tests.support.fake_mx import FakeMx, Script

OTHER_HOSTS_IP = "127.0.0.12"


@dataclass
class Queued:
    """A message in a queue; it can be scanned and consumed."""

    queue: str
    body: bytes
    type: str = ""
    publish_id: str = ""
    correlation_id: str = ""
    priority: int = 0
    headers: dict[str, Any] = field(default_factory=dict)
    delay_s: float = 0

    extra_properties, queued_at = b"", None
    redelivered = is_stale = False
    interruptions = 0

    @classmethod
    def from_published(cls, queue, message, delay_s=0.0):
        ids = message.publish_id or "", message.correlation_id
        return cls(queue, message.body, message.type, *ids, message.priority, dict(message.headers), round(delay_s))

    @classmethod
    def from_record(cls, record):
        return cls(**record["message"] | {"body": record["message"]["body"].encode()})

    def ack(self):
        pass

    def requeue(self):
        pass


class OneMessageBroker:
    """Offers one message to consumers and scans, and collects what is published."""

    def __init__(self, message):
        self.message = message
        self.published = []
        self.has_published = asyncio.Event()

    async def publish(self, queue, message, *, timeout_s=0, delay_s=0.0):
        self.published.append(Queued.from_published(queue, message, delay_s))
        self.has_published.set()

    def consume(self, queue, *, on_message, **_):
        on_message(self.message)
        return self

    async def scan(self, queue, select, *, destination):
        if (copy := select(self.message)) is not None:
            await self.publish(destination, copy)
        return ScanCounts()

    async def declare(self, queues):
        return False

    async def depths(self, queues):
        return dict.fromkeys(queues)

    async def stop(self):
        pass


class Cluster:
    """A cluster in which host 2 has ``OTHER_HOSTS_IP``, as host 1 sees it."""

    number, is_current = 1, True

    def is_local(self, ip):
        return False

    def has_had_owner(self, ip):
        return True

    def mark_waiting(self, ip):
        pass

    async def find_owners(self, ip):
        return {2}

    def start(self, on_message):
        pass

    async def stop(self):
        pass


class UnusedKeys:
    async def claim(self, digest, owner_id, *, ttl_s):
        return owner_id

    async def release(self, digest, owner_id):
        pass


async def deliver(message, *, reply=b"250 OK", days=0, rule=None, missing="", hosts=None, is_contested=False):
    """Hand *message* to a delivery worker, *days* after ``START``; the MX host answers RCPT with *reply*."""
    async with FakeMx(Script(replies={"RCPT": reply + b"\r\n"})) as mx:
        settings = options(smtp_sink_address=mx.ip, smtp_sink_port=mx.port)
        names = replace(NAMES, dsn="outbox", results="")
        async with DeliveryHarness(options=settings, names=names, hosts=hosts, keys=UnusedKeys()) as harness:
            harness.clock.forward(days * 86_400)
            if rule is not None:
                set_rules(harness.control, "pauses" if isinstance(rule, Pause) else "throttles", rule)
            if isinstance(rule, Throttle):  # use up the limit
                await harness.deliver(outbox_json())
                harness.queues.stored.clear()
            if is_contested:
                harness.claims.try_claim = lambda key: False
            harness.queues.missing.add(missing)
            consumed = harness.queues.dispatch(message.body, publish_id=message.publish_id, headers=message.headers)
            consumed.type, consumed.priority = message.type, message.priority
            consumed.correlation_id = message.correlation_id
            assert await consumed.outcome() == "ack"
    return [
        Queued.from_published(queue, item.queue_message, item.delay_s)
        for queue, items in harness.queues.stored.items()
        for item in items
    ]


async def run_script(message, handle, *, interruptions=0, **consume_options):
    """Let a script call *handle* on *message*, until it has published something."""
    message = replace(message)
    message.interruptions, message.redelivered = interruptions, interruptions > 0
    broker = OneMessageBroker(message)
    messages = Queues(broker, timeout_s=60).consume(message.queue, **consume_options)

    async def script():
        async for consumed in messages:
            async with consumed:
                handle(consumed)

    with patch.object(consumption, "_MAX_HOLD_S", 0):
        task = asyncio.create_task(script())
        await broker.has_published.wait()
        messages.stop()
        await task
    return broker.published


def forward(message, delay=0, **changes):
    message.update(changes)
    message.forward("outbox", delay=delay)


def fail(message):
    raise RuntimeError("the script failed")


async def requeue(message, **options):
    broker = OneMessageBroker(message)
    await requeue_dead(broker, "dead", "outbox", lambda message: True, **options)
    return broker.published


async def export_and_import(message):
    broker, line = OneMessageBroker(None), format_export_line(replace(message, delay_s=0), message.queue, START, {})
    await publish_exported(broker, message.queue, [parse_export_line(line)])
    return broker.published


async def scan(message, select):
    return [Queued.from_published("outbox", select(message))]


def script_step(handle=forward, **arguments):
    return partial(run_script, handle=handle, **arguments)


DEFERRAL = b"450 4.2.0 try later"
STEPS = {
    "deliver": deliver,
    "deliver next day": partial(deliver, days=0.9),
    "deliver next month": partial(deliver, days=30),
    "defer": partial(deliver, reply=DEFERRAL),
    "reject": partial(deliver, reply=b"550 5.1.1 no such user"),
    "hold": partial(deliver, rule=Pause(scope=Scope(), created_at=START)),
    "pause automatically": partial(deliver, rule=Pause(scope=Scope(), automatic=True, created_at=START)),
    "throttle": partial(deliver, rule=Throttle(scope=Scope(), limits=Limits(messages_per_minute=1), created_at=START)),
    "contest": partial(deliver, is_contested=True),
    "reroute": partial(deliver, hosts=Cluster()),
    "deliver without result queue": partial(deliver, missing="success"),
    "defer without delay queue": partial(deliver, reply=DEFERRAL, missing="outbox"),
    "forward": script_step(),
    "forward with delay": script_step(partial(forward, delay=3600)),
    "forward scheduled": script_step(partial(forward, nextattempt={"time": "2026-01-02 15:00:00"})),
    "forward from other host": script_step(partial(forward, ips=[OTHER_HOSTS_IP])),
    "forward invalid": script_step(partial(forward, maxattempts="lots")),
    "forward with dsn": script_step(partial(forward, dsn={"notify": "FAILURE"})),
    "script retry": script_step(fail, retry_delays_s=()),
    "script retry next century": script_step(fail, retry_delays_s=(100 * 365 * 86_400,)),
    "script wait": script_step(),
    "script gives up": script_step(fail, tries=1),
    "script dies": script_step(interruptions=2),
    "requeue": requeue,
    "resend": partial(requeue, renew=True),
    "flush": partial(scan, select=mark_for_requeue),
    "move": partial(scan, select=_copy_as_redelivered),
    "import": export_and_import,
}


def read(message):
    """Return what the commands, the scheduler and a script make of a message."""
    mail, parked = QueuedMail(message), parse_parking_headers(message.headers)
    consumed = Message(message, dict(mail.properties), None)
    meaning = {name: getattr(mail, name) for name in ("id", "recipient", "cause", "site", "source")}
    meaning |= {name: getattr(consumed, name) for name in ("tries", "redelivered", "origin")}
    with contextlib.suppress(BadMessage):
        meaning["result"] = DeliveryResult.from_message(consumed).state
    if parked is not None:
        meaning["parked"] = [
            parked.until, parked.seen_at, parked.reservation_key.hex(), parked.park_count, sorted(parked.visited_hosts),
            parked.was_blocked,
        ]  # fmt: skip
    return orjson.loads(orjson.dumps(meaning))
