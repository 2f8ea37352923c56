"""Cancellations in the rule database, and ``mtaq cancel`` against a real relay."""

from __future__ import annotations

import asyncio
import contextlib
import json
import smtplib
import subprocess
import sys

import aiormq
import pytest
from sqlalchemy import text

from mtaq.client.sync import connect
from mtaq.deliver.cancellation import check_cancelled, confirm_cancellation
from mtaq.model.times import to_unix_ms, utc_now
from mtaq.rules.cancellations import CANCELLATIONS, Cancellation, CancellationSync, read_receipts, save_cancellation
from mtaq.rules.database import Database
from mtaq.rules.rule_set import build_live_rules
from mtaq.storage.journal.claimed import read_delivery
from mtaq.telemetry.query import parse_query
from tests.support.cli import run_cli
from tests.support.delivery import FakeConsumed, outbox_json
from tests.support.instance import ROOT, Relay, Sink, wait_until
from tests.support.queues import unique_name

MIME = "From: ada@example.org\r\nSubject: Spring\r\n\r\nWrong prices.\r\n"


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.peers)])
def database(request, tmp_path):
    address = f"sqlite:///{tmp_path}/state.db"
    if request.param == "postgresql":
        address = request.getfixturevalue("postgresql").create_database()
    with contextlib.closing(Database(address)) as database:
        database.open()
        yield database


class Worker:
    def __init__(self, database):
        self.database, self.rules = database, build_live_rules({}, utc_now)
        self._sync = CancellationSync(self.rules)

    def sync(self):
        self._sync.install(self._sync.exchange(self.database, utc_now()))

    def cancels(self, properties, **headers):
        body = json.dumps(properties).encode()
        delivery = FakeConsumed(None, body, publish_id="", redelivered=False, headers=headers)
        delivery.correlation_id = ""
        claimed = read_delivery(delivery, "outbox")
        if is_cancelled := check_cancelled(self.rules, claimed) is not None:
            confirm_cancellation(self.rules, claimed)
        return is_cancelled


async def test_delivery_worker_applies_updated_cancel_request_and_records_cancelled_recipients(database):
    worker, now = Worker(database), utc_now()
    cutoff_ms = to_unix_ms(now) - 1000
    cancellation = Cancellation("a", cutoff_ms, query=parse_query("tag:spring since:1h", now=now))
    save_cancellation(database, cancellation, now=now)
    worker.sync()
    spring, order = outbox_json(tags=["spring"]), outbox_json("eve@example.com") | {"message-id": "order\0"}
    assert worker.cancels(spring, arrived=cutoff_ms)
    assert not worker.cancels(spring, arrived=cutoff_ms + 1)
    assert not worker.cancels(spring, arrived=cutoff_ms - 7_200_000)
    assert not worker.cancels(spring), "it was consumed after the cutoff"
    assert not worker.cancels(order, arrived=cutoff_ms)
    save_cancellation(database, cancellation._replace(targets=frozenset({("order\0", "eve@example.com")})), now=now)
    worker.sync()
    assert worker.cancels(order, arrived=cutoff_ms)
    worker.sync()
    assert sorted(receipt.recipient for receipt in read_receipts(database, "a")) == [
        "bob@example.com",
        "eve@example.com",
    ]


async def test_cancellations_stored_by_previous_release_still_apply(database):
    with database.versioned_transaction(CANCELLATIONS) as connection:
        for statement in (
            "CREATE TABLE mtaq_cancellations (message TEXT NOT NULL, recipient TEXT NOT NULL, bounce BOOLEAN NOT NULL,"
            " copies INTEGER NOT NULL, request BIGINT NOT NULL, expires_at VARCHAR(19) NOT NULL,"
            " seen_before VARCHAR(19), PRIMARY KEY (message, recipient))",
            "INSERT INTO mtaq_cancellations VALUES ('order', 'bob@example.com', false, 1, 1, '9000', NULL),"
            " ('<ada@example.org> news', 'bob@example.com', false, 1, 1, '9000', NULL),"
            " ('inbox.1', '', false, 1, 1, '9000', NULL),"
            " ('drained', 'bob@example.com', false, 1, 1, '9000', '2020-01-02 00:00:00')",
        ):
            connection.execute(text(statement))
    worker = Worker(database)
    worker.sync()
    anonymous = {"envelope": "ada@example.org", "recipient": "bob@example.com", "mime": MIME, "tags": ["news"]}
    messages = [anonymous, *(anonymous | {"message-id": id} for id in ("order", "inbox.1", "drained", "other"))]
    assert [worker.cancels(message) for message in messages] == [True, True, True, False, False]
    assert worker.cancels(messages[3] | {"seen": "2020-01-01 00:00:00"})
    worker.sync()
    assert [worker.cancels(message) for message in messages] == [False, False, True, False, False]


async def publish_without_ids(address, recipients):
    async with aiormq.Connection(address) as connection:
        channel = await connection.channel(publisher_confirms=True)
        for recipient in recipients:
            body = {"envelope": "ada@example.org", "recipient": recipient, "mime": MIME, "tags": ["spring"]}
            await channel.basic_publish(json.dumps(body).encode(), routing_key="outbox")


@pytest.mark.parametrize(
    "setup", ["embedded", pytest.param("cluster", marks=[pytest.mark.rabbitmq, pytest.mark.peers])]
)
def test_cancel_command_stops_every_message_it_reports_during_running_campaign(setup, tmp_path, request):
    """The messages are in transmission, prefetched, in the outbox, delayed and in the inbox; history is off."""
    address, options = f"embedded://{tmp_path}/queue", {}
    if setup == "cluster":
        address = request.getfixturevalue("rabbitmq").address
        options = {"database_address": request.getfixturevalue("postgresql").create_database()}
    sink = Sink(tmp_path, "--rule", "message: wait 3, ok")
    relay = Relay(
        tmp_path, address, smarthost=f"[127.0.0.1]:{sink.port}", rabbitmq_inbox="inbox",
        rabbitmq_qos=6, delivery_connections_per_site=1, history_size=0, smtp_tags="spring", **options,
    )  # fmt: skip
    with contextlib.ExitStack() as stack:
        for program in (sink, relay):
            stack.callback(program.cleanup)
            program.start()
        relay.wait_ready()
        queues = stack.enter_context(connect(address))
        recipients = [f"p{number}@example.com" for number in range(30)]
        plain_count = 15 if setup == "cluster" else 0
        for recipient in recipients[plain_count:][:3]:
            queues.send(MIME.replace("Spring", recipient), [recipient], tags=["spring"])
        if plain_count:
            asyncio.run(publish_without_ids(address, recipients[:plain_count]))
        for recipient in recipients[plain_count:][3:]:
            queues.send(MIME.replace("Spring", recipient), [recipient], tags=["spring"])
        queues.send(MIME, ["delayed@example.com"], tags=["spring"], delay=3600)
        with smtplib.SMTP("127.0.0.1", relay.port) as smtp:
            smtp.sendmail("ada@example.org", ["inbox@example.com"], MIME)

        command = [sys.executable, "-m", "mtaq", "cancel", "tag:spring", "--yes", "--json"]
        output = subprocess.check_output([*command, "--config", relay.configuration], cwd=ROOT)
        reported = {message["recipient"]: message for message in json.loads(output)["messages"]}
        for message in queues.consume("inbox"):
            with message:
                message["tags"] = []
                message.forward("outbox")
            break
        queues.send(MIME, ["late@example.com"], tags=["spring"])

        def list_events(name):
            return {event["forward_path"]: event["copy_id"] for event in relay.events(name)}

        wait_until(lambda: len(list_events("delivery.failed") | list_events("delivery.delivered")) == 33, "results")
        failed, delivered = list_events("delivery.failed"), {note["forward-paths"][0] for note in sink.notes()}
        assert {"delayed@example.com", "inbox@example.com", recipients[-1]} <= reported.keys() <= failed.keys()
        assert "late@example.com" in delivered
        assert delivered.isdisjoint(failed)
        del reported["inbox@example.com"]  # the script's copy has its own ID
        assert {name: message["copy-id"] for name, message in reported.items()}.items() <= failed.items()


@pytest.mark.parametrize("backend", ["embedded", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def test_cancel_warns_about_uncounted_mail_only_while_script_holds_a_message(backend, tmp_path, request):
    """The script has published one copy, which was delivered, and publishes another after the cancellation."""
    address = f"embedded://{tmp_path}/queue" if backend == "embedded" else request.getfixturevalue("rabbitmq").address
    inbox, outbox = unique_name("inbox"), unique_name("outbox")
    sink = Sink(tmp_path)
    relay = Relay(
        tmp_path, address, smarthost=f"[127.0.0.1]:{sink.port}", rabbitmq_inbox=inbox, rabbitmq_outbox=outbox,
        smtp_tags="spring",
    )  # fmt: skip

    def cancel():
        done = run_cli("cancel", "tag:spring", "--yes", "--json", "--config", str(relay.configuration))
        return json.loads(done.stdout)["may-match-more"], "a script has not finished" in done.stderr

    with contextlib.ExitStack() as stack:
        for program in (sink, relay):
            stack.callback(program.cleanup)
            program.start()
        relay.wait_ready()
        queues = stack.enter_context(connect(address))
        with smtplib.SMTP("127.0.0.1", relay.port) as smtp:
            smtp.sendmail("ada@example.org", ["bob@example.com"], MIME)
        with next(iter(queues.consume(inbox))) as message:
            queues.publish(outbox, message)
            wait_until(lambda: relay.events("delivery.delivered"), "the first copy")
            assert cancel() == (True, True)
            message["recipient"] = "archive@example.com"
            queues.publish(outbox, message)
        [failure] = wait_until(lambda: relay.events("delivery.failed"), "the second copy")
        assert (failure["forward_path"], failure["reason"]) == ("archive@example.com", "cancelled")
        assert cancel() == (False, False)
