"""Dead letters bounce once when they expire, and stay in their queue."""

from __future__ import annotations

import asyncio
import os
import smtplib
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import aio_pika
import orjson
import pytest

from mtaq.admin.dead_letters import requeue_dead
from mtaq.broker import Broker
from mtaq.broker.embedded.broker import EmbeddedBroker
from mtaq.client.sync import connect as connect_script
from mtaq.config.storage import StorageOptions
from mtaq.deliver.contents import ContentLoader
from mtaq.deliver.dead_letter_bounces import DeadLetterBouncer
from mtaq.deliver.live_options import LiveOptions
from mtaq.deliver.names import DeliveryNames
from mtaq.deliver.results import ResultPublisher
from mtaq.deliver.senders import is_trusted
from mtaq.model.amqp_headers import CANCELLED_HEADER, CancellationMark
from mtaq.model.copies import compute_checksum, derive_copy_id, format_amqp_id
from mtaq.model.identity import RANDOM_BYTES, recipient_id, transaction_id
from mtaq.model.queue_message import INBOX_TYPE, REPORT_TYPE, RESULT_TYPE, QueueMessage, QueueSpec
from mtaq.model.script_decision import ScriptDecision
from mtaq.model.times import format_time, utc_now
from mtaq.rules.rule_set import LiveRules
from mtaq.storage import catalogue
from mtaq.storage.first_start import read_first_start
from mtaq.telemetry.events import format_json_line
from tests.integration.broker.test_contract import address, broker, connect  # noqa: F401 - fixtures
from tests.support.cli import run_cli
from tests.support.delivery import options, outbox_json
from tests.support.instance import Relay, Sink, wait_until
from tests.support.queues import MAX_WAIT_S, unique_queue
from tests.unit.receive.fakes import event_log

# ruff: noqa: F811 - fixtures

SECRET = "password=hunter2"


class Host:
    """A delivery host, upgraded a minute ago, whose clock the test moves. Mail expires after five days."""

    def __init__(self, broker: Broker, directory: Path, dead: str, outbox: str) -> None:
        self.broker, self.directory, self.dead, self.outbox = broker, directory, dead, outbox
        directory.mkdir()
        (directory / catalogue.FIRST_START).write_text(str(utc_now().timestamp() - 60))
        self.now, events = utc_now(), event_log()[0]
        names = DeliveryNames(
            ehlo_name=lambda _: "relay.test", outbox=outbox, dead=dead, dsn=outbox, may_bounce=is_trusted
        )
        loader = ContentLoader(None, StorageOptions(), events=events, clock=utc_now)
        publisher = ResultPublisher(
            names, broker=broker, content_loader=loader, declare=None, events=events, clock=utc_now
        )
        self.bouncer = DeadLetterBouncer(
            LiveOptions(options(max_delivertime=5 * 86_400)), names, broker=broker, publisher=publisher,
            rules=LiveRules(utc_now, lambda: None), events=events, clock=lambda: self.now,
        )  # fmt: skip

    async def add(self, name: str, *, age=timedelta(), amqp=None, without=(), **properties) -> QueueMessage:
        """Add the dead letter of a script. *name* is the local part of its sender."""
        id = recipient_id(transaction_id("test", now=utc_now() - age, random_bytes=os.urandom(RANDOM_BYTES)), 1)
        body = outbox_json(message_id=id, envelope=f"{name}@example.org") | properties
        body = {key: value for key, value in body.items() if key not in without}
        message = QueueMessage(
            body=orjson.dumps(body), type=INBOX_TYPE, publish_id=format_amqp_id(id, compute_checksum(body)),
            headers={"reason": f"OSError: {SECRET}", "queue": self.outbox},
        )  # fmt: skip
        message = replace(message, **amqp or {})
        await self.broker.publish(self.dead, message, timeout_s=MAX_WAIT_S)
        return message

    async def read(self, queue: str) -> list:
        messages = []
        await self.broker.scan(queue, messages.append)
        return messages

    async def check(self, days: float) -> list[str]:
        """Make a pass so many days from now, and return the local parts of all senders who have a bounce."""
        self.now = utc_now() + timedelta(days=days)
        await self.bouncer.check(self.directory)
        queued = [orjson.loads(message.body) for message in await self.read(self.outbox)]
        return sorted(message["recipient"].partition("@")[0] for message in queued if not message["envelope"])


@pytest.fixture
async def host(broker: Broker, tmp_path: Path) -> Host:
    return Host(broker, tmp_path / "data", await unique_queue(broker), await unique_queue(broker))


async def test_only_undelivered_mail_bounces_and_every_dead_letter_stays(host: Host) -> None:
    accepted, deferred = {"result": "accepted", "code": 250}, {"result": "error", "code": 451}
    archived = outbox_json(envelope="archive@example.org")
    archive_id = format_amqp_id(derive_copy_id("test.1", b"archive"), compute_checksum(archived), "test.1")
    added = [
        await host.add("plain"),
        await host.add("malformed", tags=5, seen="soon", smtputf8=[], maxdelivertime={}),
        await host.add("empty", without=["mime"]),
        await host.add("template", mime={"subject": "{$missing}"}, data={}),
        await host.add("stored", without=["mime"], key="missing/object"),
        await host.add("retry", results=[deferred]),
        await host.add("null", envelope=""),
        await host.add("never", dsn={"notify": "NEVER"}),
        await host.add("unreadable-notify", dsn="NEVER!"),
        await host.add("disabled", queues={"dsn": None}),
        await host.add("untrusted", connection={"trusted": False}),
        await host.add("nobody", without=["recipient"]),
        await host.add("result", amqp={"type": RESULT_TYPE}),
        await host.add("untyped-result", results=[deferred], without=["mime"]),
        await host.add("report", amqp={"type": REPORT_TYPE}),
        await host.add("refused", refused={"code": 550}),
        await host.add("archive", amqp={"body": orjson.dumps(archived), "publish_id": archive_id}),
        await host.add("delivered", results=[accepted]),
        await host.add("unreported", amqp={"headers": {"reason": "delivered, but queue x rejected the result: full"}}),
        await host.add("held", **ScriptDecision("hold").to_properties()),
        await host.add("invalid", amqp={"body": b"[not JSON"}),
    ]
    assert await host.check(4.9) == []
    expected = sorted(["plain", "malformed", "empty", "template", "stored", "retry"])
    assert await host.check(5.1) == await host.check(6) == expected
    dead_letters = await host.read(host.dead)
    assert [(each.body, each.publish_id, each.headers["reason"]) for each in dead_letters] == [
        (each.body, each.publish_id, each.headers["reason"]) for each in added
    ]
    for bounce in await host.read(host.outbox):
        assert b"Status: 5.4.7" in bounce.body
        assert SECRET.encode() not in bounce.body


async def test_bounce_returns_the_content_only_on_request(host: Host) -> None:
    for ret in ("FULL", "HDRS"):
        await host.add(ret, dsn={"ret": ret, "envid": "order-1"}, mime="Subject: hi\r\n\r\nthe text\r\n")
    await host.check(6)
    bounces = {orjson.loads(each.body)["recipient"][:4]: each.body for each in await host.read(host.outbox)}
    assert {ret: b"the text" in body for ret, body in bounces.items()} == {"FULL": True, "HDRS": False}
    assert all(b"order-1" in body for body in bounces.values())


async def test_expiry_follows_the_schedule_of_the_mail(host: Host) -> None:
    in_days = {days: format_time(utc_now() + timedelta(days=days)) for days in (1, 10)}
    await host.add("urgent", maxdelivertime=in_days[1])
    await host.add("scheduled", delayed=in_days[10])
    await host.add("foreign", without=["message-id"], amqp={"publish_id": "1"})
    assert await host.check(1.1) == ["urgent"]
    assert await host.check(14.9) == ["foreign", "urgent"]
    assert await host.check(15.1) == ["foreign", "scheduled", "urgent"]


async def test_upgrade_bounces_no_old_dead_letter_however_often_it_is_republished(host: Host) -> None:
    await host.add("old", age=timedelta(days=1))
    await host.add("old-foreign", without=["message-id"], amqp={"publish_id": "1"})
    (host.directory / catalogue.FIRST_START).unlink()
    await asyncio.sleep(0.01)
    read_first_start(host.directory)
    await asyncio.sleep(1)  # AMQP timestamps have whole seconds
    await host.add("queued-before-upgrade", age=timedelta(days=1))
    await host.add("new")
    for days in range(4):
        assert await host.check(days) == []
        await host.read(host.dead)
    for days in (6, 7):
        assert await host.check(days) == ["new", "queued-before-upgrade"]


async def test_hosts_that_share_only_the_broker_bounce_each_dead_letter_once(host: Host, connect, tmp_path) -> None:
    names = sorted(f"sender{number}" for number in range(250))
    for name in names:
        await host.add(name)
    other = Host(await connect(), tmp_path / "other", host.dead, host.outbox)
    if isinstance(other.broker, EmbeddedBroker):
        other.directory = host.directory  # the embedded queue has only one host, with several containers
    host.now = other.now = utc_now() + timedelta(days=6)
    await asyncio.gather(*(each.bouncer.check(each.directory) for each in (host, other)))
    assert await other.check(6) == await host.check(6) == names
    assert len(await host.read(host.dead)) == len(names)


async def test_bounce_that_is_repeated_after_a_crash_is_identical(host: Host) -> None:
    unmarked = await host.add("ada")
    await host.check(6)
    await host.broker.publish(host.dead, unmarked, timeout_s=MAX_WAIT_S)
    await host.check(7)
    first, second = await host.read(host.outbox)
    assert (first.body, first.publish_id) == (second.body, second.publish_id)


async def test_requeued_dead_letter_does_not_bounce_again_even_if_a_script_drops_its_headers(host: Host) -> None:
    original = await host.add("ada", queues={"results": "mine"}, custom=1)
    await host.check(6)
    await requeue_dead(host.broker, host.dead, host.outbox, lambda _: True)
    [requeued] = [message for message in await host.read(host.outbox) if orjson.loads(message.body)["envelope"]]
    assert orjson.loads(requeued.body) == orjson.loads(original.body) | {"queues": {"results": "mine", "dsn": None}}
    await host.broker.publish(host.dead, replace(original, body=requeued.body), timeout_s=MAX_WAIT_S)
    assert await host.check(7) == ["ada"]


async def test_mail_does_not_bounce_if_the_history_shows_that_a_copy_was_delivered(host: Host) -> None:
    message_id = orjson.loads((await host.add("forwarded")).body)["message-id"]
    await host.add("other-recipient", recipient="eve@example.com", **{"message-id": message_id})
    event = {"at": utc_now(), "event": "delivery.delivered", "message_id": message_id, "copy_id": "copy.1"}
    path = host.directory / catalogue.HISTORY / f"mail.{utc_now():%Y%m%dT%H%M%S}.deliver-1.jsonl"
    path.parent.mkdir()
    path.write_bytes(format_json_line(event | {"forward_path": "bob@example.com"}))
    assert await host.check(6) == ["other-recipient"]
    path.unlink()
    assert await host.check(7) == ["other-recipient"]


@pytest.mark.rabbitmq
@pytest.mark.both_brokers
@pytest.mark.parametrize("address", ["rabbitmq"], indirect=True)
async def test_mail_that_the_broker_dead_lettered_bounces_unless_it_is_old(host: Host, rabbitmq) -> None:
    inbox = f"{host.dead}.inbox"
    await host.broker.declare([QueueSpec(name=inbox, dead_letter_to=host.dead)])
    async with await aio_pika.connect(rabbitmq.address) as connection:
        channel = await connection.channel()
        for name, days in (("old", 1), ("new", 0)):
            at = utc_now() - timedelta(days=days)
            body = orjson.dumps(outbox_json(envelope=f"{name}@example.org", received=format_time(at)))
            await channel.default_exchange.publish(aio_pika.Message(body, timestamp=at), inbox)
            await (await (await channel.get_queue(inbox)).get(timeout=MAX_WAIT_S)).reject()
        async with asyncio.timeout(MAX_WAIT_S):
            while (await host.broker.depths([host.dead]))[host.dead].ready < 2:
                await asyncio.sleep(0.05)
    assert await host.check(6) == await host.check(7) == ["new"]


def test_sender_hears_about_stored_mail_that_a_script_failed_on(tmp_path: Path) -> None:
    sink, queue_address = Sink(tmp_path), f"embedded://{tmp_path}/queue"
    relay = Relay(
        tmp_path, queue_address, max_delivertime=5, smtp_sink_address="127.0.0.1", smtp_sink_port=sink.port,
        storage_address=f"dir://{tmp_path}/store", storage_threshold="64KB", dsn_ret="FULL",
    )  # fmt: skip
    try:
        sink.start()
        relay.start()
        relay.wait_ready()
        with smtplib.SMTP("127.0.0.1", relay.port, timeout=MAX_WAIT_S) as client:
            client.sendmail("ada@example.org", "bob@example.com", "Subject: hi\r\n\r\n" + "stored text\r\n" * 6000)
        with connect_script(queue_address) as queues, next(iter(queues.consume("inbox", tries=1))) as message:
            assert "key" in message
            raise OSError(SECRET)
        [bounce] = wait_until(sink.contents, "the bounce")
        assert b"stored text" in bounce
        assert SECRET.encode() not in bounce

        def read_trace() -> str:
            return run_cli("trace", message["message-id"], "--config", str(relay.configuration)).stdout

        wait_until(lambda: "expired in the dead-letter queue" in read_trace(), "the bounce in the trace")
        run_cli("requeue", "--config", str(relay.configuration))
        with connect_script(queue_address) as queues, next(iter(queues.consume("inbox"))) as message:
            message.forward("outbox")
        wait_until(lambda: sink.count_messages() == 2, "the requeued mail")
        wait_until(lambda: "Attempt 1: delivered" in read_trace(), "the delivery in the trace")
    finally:
        relay.cleanup()
        sink.cleanup()


async def test_cancelled_dead_letter_bounces_only_if_the_operator_asked(host: Host) -> None:
    for name, bounce in (("asked", True), ("silent", False)):
        await host.add(name, amqp={"headers": CANCELLED_HEADER.write(CancellationMark("0" * 32, bounce))})
    assert await host.check(5.1) == ["asked"]
