"""Which messages a cancellation selects, in the console and on the command line, over an embedded queue."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from mtaq.admin.cancel import CancelReport, CancelRequest, cancel_messages
from mtaq.admin.dead_letters import requeue_dead
from mtaq.admin.history import record_events, record_injections
from mtaq.admin.inject import encode_copy, new_message_id
from mtaq.admin.resend import resend_messages
from mtaq.admin.resend_search import Copy
from mtaq.broker.connect import connection
from mtaq.broker.embedded.operations import MoveMessages
from mtaq.broker.port import Broker
from mtaq.broker.setup import required_queues
from mtaq.cli.queue.cancel import _find_pending
from mtaq.config import Settings, load
from mtaq.console.auth.viewer import Viewer, viewer
from mtaq.console.health.expiry import ResourceMonitor
from mtaq.console.mail import departures
from mtaq.console.mail.cancel import cancel_selected
from mtaq.console.mail.history_reader import HistoryReader
from mtaq.console.mail.queries import MessageQueries
from mtaq.console.mail.selection import MessageSelection
from mtaq.console.queues.monitor import QueueMonitor
from mtaq.console.schemas.mail import CancelEffect
from mtaq.console.snapshot import ConsoleState
from mtaq.console.stats.traffic import TrafficStats
from mtaq.deliver.cancellation import Candidate, find_cancellation
from mtaq.model.copies import compute_checksum, format_amqp_id
from mtaq.model.queue_message import DSN_TYPE, OUTBOX_TYPE, QueueMessage
from mtaq.model.times import utc_now
from mtaq.rules.audit_log import Author
from mtaq.rules.cancellations import CancellationSync
from mtaq.rules.database import Database
from mtaq.rules.rule_set import build_live_rules
from mtaq.runtime.logs import history_directory
from mtaq.storage.history.local import HistoryExchange
from mtaq.storage.history.pending import PendingMessage
from mtaq.storage.stores import open_stores
from mtaq.telemetry.event_types import DELIVERY_DEFERRED, DELIVERY_DELIVERED, MESSAGE_ACCEPTED, MESSAGE_INJECTED, Event
from mtaq.telemetry.query import parse_query


class Relay:
    """A history, its index and the queues, without any workers."""

    def __init__(self, settings: Settings, broker: Broker, index: Path) -> None:
        self.settings, self.broker = settings, broker
        self.history = HistoryReader(
            history_directory(settings),
            index,
            size_bytes=1 << 20,
            age=timedelta(days=1),
            on_events=lambda _: None,
            exchange=HistoryExchange(),
        )
        monitor = QueueMonitor(settings)
        monitor.broker, monitor.depths = broker, {"outbox": None}
        self.state = ConsoleState(
            settings, TrafficStats(), monitor, self.history, ResourceMonitor(settings), open_stores(settings)
        )
        self.queries = MessageQueries(settings, index, self.history)

    async def record(self, event: Event, id: str | None, recipients: str, **fields: Any) -> None:
        record = {"message_id": id, "reverse_path": "ada@shop.example", "forward_path": recipients, **fields}
        record_events(self.settings, event, [record], at=utc_now() - timedelta(minutes=1))
        assert await self.history.catch_up(60)

    async def receive(self, id: str, recipients: str = "ann@example.com", queue: str = "inbox") -> None:
        await self.record(MESSAGE_ACCEPTED, id, recipients, queue=queue, peer_ip="192.0.2.1")
        for number, recipient in enumerate(recipients.split(), 1):
            await self.publish(queue, f"{id}.{number}", recipient, arrived=1)

    async def publish(
        self, queue: str, id: str, recipient: str, *, delay_s: float = 0, arrived: int | None = None, **properties: Any
    ) -> None:
        body = json.dumps({"message-id": id, "envelope": "ada@shop.example", "recipient": recipient, **properties})
        headers = {} if arrived is None else {"arrived": arrived}
        message = QueueMessage(body=body.encode(), type=OUTBOX_TYPE, headers=headers)
        await self.broker.publish(queue, message, timeout_s=60, delay_s=delay_s)

    async def cancel(self, *ids: str, query: str = "", dry_run: bool = True, cutoff: Any = None) -> CancelEffect:
        selection = MessageSelection(ids, query, cutoff=cutoff)
        return await cancel_selected(self.state, self.queries, selection, bounce=False, dry_run=dry_run)

    async def preview_in_cli(self, *ids: str) -> CancelReport:
        request = CancelRequest(ids=ids)

        async def find() -> list[PendingMessage]:
            return _find_pending(self.settings, request)

        return await cancel_messages(self.broker, self.settings, request, find, author=Author("", "CLI"), mode="count")

    async def preview(self, *ids: str) -> dict[str, str]:
        """Return the result for each ID, on which the console and the command line must agree."""
        results = {each.id: each.result for each in (await self.cancel(*ids)).results}
        assert {each.id: each.result for each in (await self.preview_in_cli(*ids)).messages} == results
        return dict(results)


@pytest.fixture
async def relay(tmp_path: Path) -> AsyncIterator[Relay]:
    overrides = [
        f"--rabbitmq-address=embedded://{tmp_path}/queue", f"--data-directory={tmp_path}",
        f"--run-directory={tmp_path}", "--rabbitmq-inbox=inbox", "--rabbitmq-local=local",
    ]  # fmt: skip
    settings = load(path=None, environ={}, overrides=overrides)
    async with connection(settings) as broker:
        await broker.declare(required_queues(settings))
        result = Relay(settings, broker, tmp_path / "console.db")
        result.history.start()
        with contextlib.closing(result.history):
            assert await result.history.catch_up(60)
            yield result


async def test_mail_that_arrives_after_the_preview_is_not_cancelled(relay: Relay) -> None:
    await relay.publish("outbox", "before", "ann@example.com")
    await relay.publish("outbox", "delayed", "ann@example.com", delay_s=3600)
    preview = await relay.cancel(query="to:ann")
    assert sum((await relay.broker.depths(["outbox"]))["outbox"].delayed.values()) == 1
    await asyncio.sleep(0.002)  # arrival times are in milliseconds
    await relay.publish("outbox", "after", "ann@example.com")
    await relay.publish("outbox", "delayed after", "ann@example.com", delay_s=3600)
    await relay.publish("dead", "dead after", "ann@example.com")
    await relay.publish("inbox", "inbox", "ann@example.com", arrived=time.time_ns() // 1_000_000)
    effect = await relay.cancel(query="to:ann", dry_run=False, cutoff=preview.cutoff)
    assert sorted(effect.ids) == sorted(preview.ids) == ["before", "delayed"]


async def test_message_missing_from_all_queues_is_not_reported_as_cancelled(relay: Relay) -> None:
    """A worker may be transmitting it."""
    await relay.record(MESSAGE_INJECTED, "order", "ann@example.com")
    await relay.record(MESSAGE_ACCEPTED, "a", "ann@example.com", queue="inbox", peer_ip="192.0.2.1")
    effect = await relay.cancel(query="to:ann", dry_run=False)
    assert (effect.count, {each.id: each.result for each in effect.results}) == (
        0,
        {"order": "unconfirmed", "a.1": "consumed"},
    )


async def test_message_consumed_during_scan_is_not_reported_as_cancelled(
    relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The embedded queue cannot replace a message that was consumed after the scan had listed it."""
    for id in ("taken", "marked"):
        await relay.publish("outbox", id, "ann@example.com", arrived=1)
    committer, consumed = relay.broker._committer, asyncio.Event()
    execute = committer.execute

    async def consume_before_move(operation: Any, **options: Any) -> Any:
        if isinstance(operation, MoveMessages) and not consumed.is_set():
            relay.broker.consume("outbox", prefetch=1, on_message=lambda _: consumed.set())
            await consumed.wait()
        return await execute(operation, **options)

    monkeypatch.setattr(committer, "execute", consume_before_move)
    assert (await relay.cancel(query="to:ann", dry_run=False)).ids == ["marked"]


async def test_cancel_by_search_tells_apart_messages_that_have_no_message_id(relay: Relay) -> None:
    for name, code in (("full", 452), ("busy", 451)):
        properties = {"envelope": "ada@shop.example", "recipient": "ann@example.com", "mime": name}
        amqp_id = format_amqp_id(name, compute_checksum(properties))
        message = QueueMessage(body=json.dumps(properties).encode(), type=OUTBOX_TYPE, publish_id=amqp_id)
        await relay.broker.publish("outbox", message, timeout_s=60, delay_s=3600)
        fields = {"copy_id": name, "reply_code": code, "outcome": "deferred", "attempt": 1, "shape": {"properties": {}}}
        await relay.record(DELIVERY_DEFERRED, None, "ann@example.com", **fields)
    assert [
        each.copy_id
        for each in _find_pending(relay.settings, CancelRequest(query=parse_query("code:452", now=utc_now())))
    ] == ["full"]
    effect = await relay.cancel(query="code:452", dry_run=False)
    assert [(each.copy_id, each.result) for each in effect.results] == [("full", "cancelled")]


async def test_user_filter_cancels_only_that_users_mail(relay: Relay) -> None:
    for user in ("ann", "joann"):
        await relay.publish("outbox", user, "bob@example.com", connection={"user": user})
    assert (await relay.cancel(query="user:Ann", dry_run=False)).ids == ["ann"]


async def test_mail_in_local_queue_cannot_be_cancelled(relay: Relay) -> None:
    """The consumer script of that queue would get it anyway."""
    await relay.receive("a")
    await relay.receive("b", queue="local")
    assert await relay.preview("a.1", "b.1") == {"a.1": "cancelled", "b.1": "not_queued"}
    rows = (await relay.queries.search("")).rows
    assert {row.id: "cancel" in row.actions for row in rows} == {"a.1": True, "b.1": False}


async def test_transaction_id_selects_all_its_recipients(relay: Relay) -> None:
    """An application's ID that only looks like one of a transaction is not selected."""
    await relay.receive("a", "ann@example.com bob@example.com")
    await relay.record(MESSAGE_INJECTED, "order.1", "ann@example.com")
    assert await relay.preview("a", "order") == {"a.1": "cancelled", "a.2": "cancelled", "order": "not_queued"}
    assert await relay.preview("a.2") == {"a.2": "cancelled"}


async def test_already_cancelled_messages_are_not_counted_again(relay: Relay) -> None:
    await relay.receive("a")
    await relay.record(MESSAGE_INJECTED, "order", "bob@example.com")
    await relay.publish("outbox", "order", "bob@example.com")
    assert (await relay.cancel("a.1", "order", dry_run=False)).count == 2
    assert await relay.preview("a.1", "order") == {"a.1": "not_queued", "order": "not_queued"}
    assert (await relay.cancel(query="from:ada@shop.example")).count == 0


@pytest.mark.parametrize(("dead_letters", "status"), [(1, "consumed"), (2, "unknown")])
async def test_status_is_unknown_if_dead_letter_queue_was_not_fully_scanned(
    relay: Relay, monkeypatch: pytest.MonkeyPatch, dead_letters: int, status: str
) -> None:
    """The script may have failed on the message."""
    monkeypatch.setattr(departures, "MAX_DEAD_LETTERS", 1)
    await relay.record(MESSAGE_ACCEPTED, "a", "ann@example.com", queue="local", peer_ip="192.0.2.1")
    for number in range(dead_letters):
        await relay.publish("dead", f"dead-{number}", "bob@example.com")
    await departures.DepartureWatcher(relay.state, relay.queries).check(time.time())
    assert await relay.history.catch_up(60)
    assert [row.status for row in (await relay.queries.search("")).rows] == [status]


async def test_restricted_user_cannot_cancel_or_export_other_domains_mail(relay: Relay) -> None:
    await relay.receive("a", "ann@mine.example bob@other.example")
    await relay.publish("outbox", "unseen", "bob@other.example")
    await relay.publish("dead", "dead", "bob@other.example")
    assert (await relay.cancel(query="from:ada@shop.example")).count == 4
    token = viewer.set(Viewer("ann", domains=("mine.example",)))
    try:
        exported = "".join(relay.queries.export_csv("", "all"))
        assert (await relay.cancel(query="from:ada@shop.example")).ids == ["a.1"]
        assert (await relay.cancel("a", "a.2", "unseen", "dead", dry_run=False)).ids == ["a.1"]
    finally:
        viewer.reset(token)
    assert "ann@mine.example" in exported
    assert "other.example" not in exported
    assert sorted((await relay.cancel(query="from:ada@shop.example")).ids) == ["a.2", "dead", "unseen"]


async def publish_copy(relay: Relay, queue: str, recipient: str, message_id: str = "") -> str:
    """Queue mail as the API does, and return its copy ID."""
    copy_id = new_message_id(relay.settings)
    properties = {"message-id": message_id or copy_id, "envelope": "ada@shop.example", "recipient": recipient}
    message = encode_copy(properties, copy_id, compute_checksum(properties), 0, is_received=queue == "inbox")
    await relay.broker.publish(queue, message, timeout_s=60)
    return copy_id


async def test_cancelling_one_recipient_spares_other_inbox_mail_with_same_message_id(relay: Relay) -> None:
    for recipient in ("ann@example.com", "bob@example.com"):
        await publish_copy(relay, "inbox", recipient, "newsletter")
        await relay.record(MESSAGE_INJECTED, "newsletter", recipient, queue="inbox")
    effect = await relay.cancel(query="to:ann", dry_run=False)
    assert [(each.recipient, each.result) for each in effect.results] == [("ann@example.com", "cancelled")]


@pytest.mark.parametrize("queue", ["inbox", "outbox"])
async def test_duplicate_of_delivered_mail_is_not_reported_as_cancelled(relay: Relay, queue: str) -> None:
    delivered_id, waiting_id = [await publish_copy(relay, queue, "ann@example.com") for _ in range(2)]
    deliveries = [{"message_id": delivered_id, "copy_id": delivered_id if queue == "outbox" else "script's copy"}]
    if queue == "outbox":
        deliveries.append({"message_id": waiting_id, "copy_id": "another copy"})
    fields = {"forward_path": "ann@example.com", "outcome": "delivered"}
    record_events(relay.settings, DELIVERY_DELIVERED, [each | fields for each in deliveries], at=utc_now())
    effect = await relay.cancel(delivered_id, waiting_id, dry_run=False)
    assert {each.id: each.result for each in effect.results} == {delivered_id: "not_queued", waiting_id: "cancelled"}
    assert effect.may_match_more == (queue == "inbox"), "the script may publish more copies"


@pytest.mark.parametrize("amqp_type", [DSN_TYPE, OUTBOX_TYPE], ids=["first attempt", "retry"])
async def test_cancelling_a_failed_message_does_not_cancel_its_bounce(relay: Relay, amqp_type: str) -> None:
    failed_id, bounce_id = new_message_id(relay.settings), new_message_id(relay.settings)
    properties = {"message-id": bounce_id, "envelope": "", "recipient": "ada@shop.example"}
    amqp_id = format_amqp_id(bounce_id, compute_checksum(properties), failed_id)
    bounce = QueueMessage(body=json.dumps(properties).encode(), type=amqp_type, publish_id=amqp_id)
    await relay.broker.publish("outbox", bounce, timeout_s=60)
    assert await relay.preview(failed_id) == {failed_id: "not_queued"}
    assert await relay.preview(bounce_id) == {bounce_id: "cancelled"}


@pytest.mark.parametrize(
    ("query", "is_in_history"), [("-subject:invoice", False), ("-subject:invoice", True), ("-invoice", True)]
)
async def test_negated_search_term_does_not_cancel_mail_with_unknown_subject(
    relay: Relay, query: str, is_in_history: bool
) -> None:
    contents: dict[str, dict[str, Any]] = {
        "sale": {"mime": {"subject": "Sale"}},
        "excluded": {"mime": {"subject": "Invoice"}},
        "template": {"mime": {"subject": "{$title}"}, "data": {"title": "Invoice"}},
        "nested": {"mime": {"subject": "{$title}", "data": {"title": "Invoice"}}},
        "edited": {"mime": {"subject": "Sale"}, "headers": {"update": {"Subject": "Invoice"}}},
        "stored": {"key": "0" * 32},
    }
    for id, content in contents.items():
        await relay.publish("outbox", id, "ann@example.com", arrived=1, **content)
        if is_in_history:
            properties = {"message-id": id, "recipient": "ann@example.com", **content}
            record_injections(relay.settings, [(properties, "")], "outbox", "", utc_now() - timedelta(minutes=1))
    request = CancelRequest(query=parse_query(query, now=utc_now()))
    assert [each.id for each in _find_pending(relay.settings, request) if each.has_subject] == ["sale"] * is_in_history
    assert await relay.history.catch_up(60)
    effect = await relay.cancel(query=query, dry_run=False)
    assert [(each.id, each.result) for each in effect.results] == [("sale", "cancelled")]


async def scan(relay: Relay, queue: str) -> list[Any]:
    messages: list[Any] = []
    await relay.broker.scan(queue, messages.append)
    return messages


def is_cancelled(relay: Relay, message: Any) -> bool:
    """Return whether a worker would find a saved cancellation for a message."""
    rules = build_live_rules({}, utc_now)
    sync = CancellationSync(rules)
    with contextlib.closing(Database(relay.settings.database_address)) as database:
        database.open()
        sync.install(sync.exchange(database, utc_now()))
    return find_cancellation(rules, Candidate(message)) is not None


async def test_dead_letter_that_predates_a_cancellation_can_be_requeued(relay: Relay) -> None:
    """Mail that was still waiting at the time stays cancelled, even if it is dead-lettered later."""
    await relay.publish("dead", "spared", "ann@example.com", arrived=1)
    await asyncio.sleep(0.002)  # times are in milliseconds
    selection = MessageSelection(query="to:ann", outcome="waiting")
    await cancel_selected(relay.state, relay.queries, selection, bounce=False, dry_run=False)
    await relay.publish("dead", "held", "ann@example.com", arrived=1)
    await requeue_dead(relay.broker, "dead", "outbox", lambda _: True)
    requeued = [
        (json.loads(each.body)["message-id"], is_cancelled(relay, each)) for each in await scan(relay, "outbox")
    ]
    assert sorted(requeued) == [("held", True), ("spared", False)]


async def test_resent_dead_letter_has_a_new_lifetime_and_is_not_cancelled(relay: Relay) -> None:
    await relay.cancel(query="to:ann", dry_run=False)
    lifetime = {"seen": "2020-01-01 00:00:00", "maxdelivertime": "2020-01-02 00:00:00"}
    await relay.publish("dead", "order", "ann@example.com", arrived=1, **lifetime)
    await resend_messages(relay.broker, relay.settings, ["order"])
    [message] = await scan(relay, "outbox")
    assert json.loads(message.body).keys() == {"message-id", "envelope", "recipient"}
    assert not is_cancelled(relay, message)


async def test_cost_of_resending_dead_letters_is_linear_in_their_number(
    relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = [await publish_copy(relay, "dead", "ann@example.com") for _ in range(40)]
    comparisons, is_in = [], Copy.is_in
    monkeypatch.setattr(Copy, "is_in", lambda copy, mail: comparisons.append(copy) or is_in(copy, mail))
    results = await resend_messages(relay.broker, relay.settings, ids[20:])
    assert [result.new_id for result in results] == ids[20:]
    assert len(await scan(relay, "outbox")) == 20
    assert len(comparisons) <= 2 * len(ids)


async def test_inbox_messages_with_same_message_id_are_cancelled_and_counted_per_recipient(relay: Relay) -> None:
    recipients = ["ann@example.com", "bob@example.com", "eve@example.com"]
    for recipient in recipients:
        await publish_copy(relay, "outbox" if recipient == recipients[2] else "inbox", recipient, "newsletter")
        await relay.record(MESSAGE_INJECTED, "newsletter", recipient, queue="inbox")
    assert [each.recipient for each in _find_pending(relay.settings, CancelRequest(ids=["newsletter"]))] == recipients
    assert (await relay.cancel(query="to:ann", dry_run=False)).count == 1
    pending = _find_pending(relay.settings, CancelRequest(ids=["newsletter"]))
    assert [each.is_cancelled for each in pending] == [True, False, False]
    effect = await relay.cancel("newsletter", dry_run=False)
    assert sorted((each.recipient, each.result) for each in effect.results) == [
        (recipient, "cancelled") for recipient in recipients[1:]
    ]
