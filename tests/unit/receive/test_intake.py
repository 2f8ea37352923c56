"""Accepting a transaction: the published JSON and the final reply."""

from __future__ import annotations

import asyncio
import re
from datetime import UTC
from typing import Any

import orjson
import pytest

from mtaq.model.address import Address
from mtaq.model.decision import Decision, accept
from mtaq.model.errors import BrokerUnavailable, UnconfirmedPublish
from mtaq.model.queue_message import INBOX_TYPE
from mtaq.protocols.smtp.grammar import parse_mailbox
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive.intake import Intake, IntakeOptions, build_accepted_reply
from mtaq.receive.message import ReceivedMessage
from tests.unit.receive.fakes import NOW, ManualBroker, State, event_log, facts, no_evidence, policy

pytestmark = pytest.mark.compiled

CONTENT = b"Subject: hello\r\n\r\nhello\r\n"
GRACE = Address("grace", "example.com")


def transaction(*forward_paths: Address, **values: object) -> MailTransaction:
    """Return a transaction from ada to *forward_paths*."""
    mail_transaction = MailTransaction(
        reverse_path=Address("ada", "example.org"), size_bytes=None, body="8bitmime", smtputf8=False
    )
    mail_transaction.forward_paths.extend(forward_paths or (GRACE,))
    return mail_transaction


def intake(broker: ManualBroker, *, inbox: str | None = "inbox", broker_max_bytes: int | None = None) -> Intake:
    """Return an intake on *broker*."""
    options = IntakeOptions(inbox=inbox, server_id="test", broker_max_bytes=broker_max_bytes)
    return Intake(
        options, broker=broker, state=State(), rejected_mail=no_evidence(broker), events=event_log()[0],
        clock=lambda: NOW,
    )  # fmt: skip


async def started(
    broker: ManualBroker, mail_transaction: MailTransaction, publishes: int = 1, **options: str
) -> asyncio.Task:
    """Start accepting the transaction, and wait until its publishes are in flight."""
    task = asyncio.create_task(intake(broker).accept(mail_transaction, CONTENT, facts(policy(**options))))
    while len(broker.waiting) < publishes:
        await asyncio.sleep(0)
    return task


async def turns(count: int = 20) -> None:
    """Let all ready tasks run."""
    for _ in range(count):
        await asyncio.sleep(0)


async def test_250_is_sent_only_after_publisher_confirm() -> None:
    broker = ManualBroker()
    task = await started(broker, transaction())
    await turns()
    assert not task.done()
    broker.settle(0)
    assert (await task).code == 250


async def test_250_is_sent_only_after_all_recipients_are_confirmed() -> None:
    broker = ManualBroker()
    task = await started(broker, transaction(GRACE, Address("joan", "example.com"), Address("mary", "x.test")), 3)
    broker.settle(0)
    broker.settle(2)
    await turns()
    assert not task.done()
    broker.settle(1)
    assert (await task).code == 250


@pytest.mark.parametrize("error", [BrokerUnavailable("gone"), UnconfirmedPublish("returned")])
async def test_one_unconfirmed_publish_defers_whole_transaction(error: Exception) -> None:
    broker = ManualBroker()
    task = await started(broker, transaction(GRACE, GRACE, GRACE), 3)
    broker.settle(0)
    broker.settle(2)
    broker.settle(1, error)
    reply = await task
    assert (reply.code, reply.status) == (451, "4.3.0")


async def test_reply_lists_message_id_of_each_recipient() -> None:
    broker = ManualBroker()
    task = await started(broker, transaction(GRACE, Address("joan", "example.net")), 2)
    broker.settle(0)
    broker.settle(1)
    reply = await task
    assert (reply.code, reply.status, reply.lines[0]) == (250, "2.6.0", "accepted")
    for number, (queue, queue_message, _) in enumerate(broker.waiting):
        message = orjson.loads(queue_message.body)
        assert queue == "inbox"
        assert queue_message.type == INBOX_TYPE
        assert queue_message.correlation_id == message["message-id"]
        assert re.fullmatch("00-[0-9a-f]{32}-[0-9a-f]{16}-00", str(queue_message.headers["traceparent"]))
        assert reply.lines[number + 1] == f"{message['message-id']} for {message['recipient']}"
        assert len(message["message-id"]) <= 64


async def test_x_mq_priority_sets_amqp_priority() -> None:
    broker = ManualBroker()
    content = b"X-MQ-Priority: 7\r\n" + CONTENT
    task = asyncio.create_task(intake(broker).accept(transaction(), content, facts(policy())))
    while not broker.waiting:
        await asyncio.sleep(0)
    broker.settle(0)
    assert (await task).code == 250
    queue_message = broker.waiting[0][1]
    assert queue_message.priority == orjson.loads(queue_message.body)["priority"] == 7


async def test_json_has_envelope_connection_and_content() -> None:
    broker = ManualBroker()
    task = await started(broker, transaction())
    broker.settle(0)
    await task
    message = orjson.loads(broker.waiting[0][1].body)
    assert message["envelope"] == "ada@example.org"
    assert message["recipient"] == "grace@example.com"
    assert message["received"] == "2026-05-01 05:59:58"
    assert message["hostname"] == "relay.test"
    assert message["size"] == len(CONTENT)
    assert message["body"] == "8bitmime"
    assert message["connection"] == {
        "local-ip": "127.0.0.1", "local-port": 25, "remote-ip": "198.51.100.7", "remote-port": 40112,
        "helo": "client.test", "secure": False, "trusted": True,
    }  # fmt: skip
    assert message["mime"].startswith("Received: from client.test ([198.51.100.7])")
    assert message["mime"].endswith(CONTENT.decode())
    assert "ips" not in message  # loopback is not mappable by default
    assert NOW.tzinfo is UTC


async def test_ip_that_received_the_mail_becomes_its_source_ip_only_if_in_mappable_range() -> None:
    ranges = {"smtp_mappable_ips": "192.0.2.0/24", "smtp_unmappable_ips": "192.0.2.28"}
    for local_ip, ips in (("192.0.2.100", ["192.0.2.100"]), ("192.0.2.28", None), ("203.0.113.1", None)):
        broker = ManualBroker()
        task = asyncio.create_task(intake(broker).accept(transaction(), CONTENT, facts(policy(**ranges), local_ip)))
        await turns()
        broker.settle(0)
        await task
        assert orjson.loads(broker.waiting[0][1].body).get("ips") == ips


async def test_mail_loop_is_rejected_with_554() -> None:
    broker = ManualBroker()
    looped = b"Received: from a by b\r\n" * 51 + CONTENT
    reply = await intake(broker).accept(transaction(), looped, facts(policy()))
    assert (reply.code, reply.status) == (554, "5.4.6")
    assert not broker.waiting


async def test_message_over_broker_size_limit_is_rejected_with_552() -> None:
    broker = ManualBroker()
    reply = await intake(broker, broker_max_bytes=100).accept(transaction(), CONTENT, facts(policy()))
    assert (reply.code, reply.status) == (552, "5.3.4")
    assert not broker.waiting


async def test_mail_is_accepted_and_discarded_if_inbox_queue_is_disabled() -> None:
    broker = ManualBroker()
    reply = await intake(broker, inbox=None).accept(transaction(), CONTENT, facts(policy()))
    assert reply.code == 250
    assert not broker.waiting


async def test_long_id_list_in_reply_is_collapsed_to_a_range() -> None:
    broker = ManualBroker()
    task = await started(broker, transaction(*[GRACE] * 100), 100)
    for number in range(100):
        broker.settle(number)
    reply = await task
    assert len(reply.lines) == 1
    assert reply.lines[0].endswith(".1-100 accepted")


async def test_oversized_rejected_mail_is_saved_without_content() -> None:
    broker, state = ManualBroker(), State()
    state.local.add(GRACE)
    evidence = no_evidence(broker, "refused")
    taken = Intake(
        IntakeOptions(inbox="inbox", local="local", server_id="test", broker_max_bytes=1500), broker=broker,
        state=state, rejected_mail=evidence, events=event_log()[0], clock=lambda: NOW,
    )  # fmt: skip
    content = CONTENT + b"x" * 2000
    reply = await taken.accept(transaction(GRACE, Address("joan", "example.net")), content, facts(policy()))
    assert (reply.code, reply.status) == (552, "5.3.4")
    await turns()
    kept = [orjson.loads(queue_message.body) for queue, queue_message, _ in broker.waiting if queue == "refused"]
    assert [(one["recipient"], one["mime"], one["size"]) for one in kept] == [
        ("grace@example.com", "", len(content)), ("joan@example.net", "", len(content)),
    ]  # fmt: skip


@pytest.mark.parametrize("local", [None, "local"])
@pytest.mark.parametrize("local_address", [GRACE, Address("archive", "example.org")])
async def test_each_queue_gets_one_first_copy(local: str | None, local_address: Address) -> None:
    broker, state = ManualBroker(), State()
    state.local.add(local_address)
    subject = Intake(
        IntakeOptions(inbox="inbox", local=local, server_id="test", broker_max_bytes=None), broker=broker,
        state=state, rejected_mail=no_evidence(broker), events=event_log()[0], clock=lambda: NOW,
    )  # fmt: skip
    mail = transaction(GRACE, Address("joan", "example.net"))
    task = asyncio.create_task(subject.accept(mail, CONTENT, facts(policy(smtp_archive="archive@example.org"))))
    await turns()
    copies = [(queue, orjson.loads(queue_message.body)) for queue, queue_message, _ in broker.waiting]
    task.cancel()
    first = [(queue, copy["recipient"]) for queue, copy in copies if copy["mtaq:first"]]
    assert sorted(queue for queue, _ in first) == ["inbox", *([local] if local else [])]
    assert ("inbox", "archive@example.org") not in first
    assert (len(copies), len({copy["mtaq:transaction-id"] for _, copy in copies})) == (3, 1)


def listed(*forward_paths: Address, smtputf8: bool = False) -> tuple[str, ...]:
    """Return the lines of the final reply."""
    mail_transaction = transaction(*forward_paths)
    message = ReceivedMessage.from_transaction(
        mail_transaction, b"", facts(policy()), transaction_id="test.id", now=NOW
    )
    return build_accepted_reply(message, smtputf8=smtputf8).lines


def test_reply_uses_a_labels_for_client_without_smtputf8() -> None:
    found = parse_mailbox("grace@xn--bcher-kva.example", strict=True, smtputf8=False)
    assert listed(found)[1] == "test.id.1 for grace@xn--bcher-kva.example"
    assert listed(found, smtputf8=True)[1] == "test.id.1 for grace@b\N{LATIN SMALL LETTER U WITH DIAERESIS}cher.example"


def test_overlong_address_is_omitted_from_reply() -> None:
    """See RFC 5321 §4.5.3.1.5."""
    assert listed(Address("x" * 512, "example.com")) == ("test.id.1-1 accepted",)


@pytest.mark.parametrize(("requested", "priority"), [(None, 0), (1000, 255)])
async def test_null_or_huge_priority_from_hook_is_clamped(requested: object, priority: int) -> None:
    broker = ManualBroker()
    port_policy = policy()
    port_policy.hook = Prioritising(requested)
    task = asyncio.create_task(intake(broker).accept(transaction(), CONTENT, facts(port_policy)))
    while not broker.waiting:
        await asyncio.sleep(0)
    broker.settle(0)
    assert (await task).code == 250
    assert broker.waiting[0][1].priority == priority


class Prioritising:
    """A hook that writes a priority into each message."""

    def __init__(self, requested: object) -> None:
        self._wish = requested

    async def sender(self, session: dict[str, Any]) -> Decision:
        """Accept the sender."""
        return accept()

    async def recipient(self, session: dict[str, Any]) -> Decision:
        """Accept the recipient."""
        return accept()

    async def message(self, message: dict[str, Any]) -> Decision:
        """Set the priority."""
        return accept({**message, "priority": self._wish})
