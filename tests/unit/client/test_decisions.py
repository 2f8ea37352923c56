"""What ``reject``, ``discard``, ``hold`` and ``bcc`` publish, and how scripts act once per mail."""

from __future__ import annotations

import pytest

from mtaq.client import Queues, sync
from mtaq.client.testing import make_message, run_script
from mtaq.model.errors import BadMessage
from mtaq.model.outbox import decode_outbox
from mtaq.model.script_decision import MAX_TEXT_CHARS, ScriptDecision

TRANSACTION = "relay.0d4kq3v2ak0123456789abcdef"
MAIL = {
    "message-id": f"{TRANSACTION}.1",
    "envelope": "ann@example.org",
    "recipient": "bob@example.net",
    "mime": "Subject: hi\r\n\r\nbody\r\n",
}


def run(handle, mail=MAIL, *, style="sync", **options):
    def run_sync(queues: sync.Queues) -> None:
        for item in queues.consume("inbox", batch=2 if style == "batch" else None):
            with item:
                handle(item[0] if style == "batch" else item)

    async def run_async(queues: Queues) -> None:
        async for message in queues.consume("inbox"):
            async with message:
                handle(message)

    return run_script(run_async if style == "async" else run_sync, mail, queues=["archive"], **options)


def summarize(messages):
    decoded = [decode_outbox(message.consumed.body) for message in messages]
    return [(message.recipient, message.decision and message.decision.action) for message in decoded]


@pytest.mark.parametrize("style", ["sync", "async", "batch"])
@pytest.mark.parametrize("action", ["reject", "discard", "hold"])
@pytest.mark.parametrize("steps", ["decide", "forward decide", "decide forward"])
def test_decision_replaces_delivery_but_not_other_copies(style, action, steps):
    def handle(message):
        message.bcc("Audit <audit@example.org>")
        for step in steps.split():
            message.forward() if step == "forward" else getattr(message, action)("why")
        message.forward("archive")

    published = run(handle, style=style)
    assert summarize(published["outbox"]) == [("audit@example.org", None), ("bob@example.net", action)]
    assert summarize(published["archive"]) == [("bob@example.net", None)]


def test_publish_does_not_deliver_a_rejected_message():
    async def script(queues: Queues) -> None:
        async for message in queues.consume("inbox"):
            async with message:
                message.reject("no")
                await queues.publish("outbox", message)

    assert summarize(run_script(script, MAIL)["outbox"]) == [("bob@example.net", "reject")]


def test_first_decision_counts_and_later_edits_are_kept():
    def handle(message):
        message.hold("review")
        message.discard()
        message["tags"] = ["late"]

    [held] = run(handle)["outbox"]
    assert (decode_outbox(held.consumed.body).decision, held["tags"]) == (ScriptDecision("hold", "review"), ["late"])


@pytest.mark.parametrize("style", ["sync", "async", "batch"])
@pytest.mark.parametrize("fault", ["exception", "unserializable"])
def test_error_after_a_decision_retries_the_original(style, fault):
    def handle(message):
        if message.tries:
            message.forward()
            return
        message.bcc("audit@example.org")
        message.discard()
        message["order"] = object()
        if fault == "exception":
            raise ConnectionError

    assert summarize(run(handle, style=style, raise_errors=False)["outbox"]) == [("bob@example.net", None)]


def test_bcc_copy_has_a_repeatable_id_and_nothing_of_the_original_recipient():
    mail = MAIL | {"dsn": {"notify": "SUCCESS", "orcpt": "rfc822;bob@example.net"}, "list": "news"}
    message, copies = make_message(mail), []
    for _ in range(2):
        again = type(message)(message.consumed, dict(message), None)
        again.on_forward = lambda _, publications: copies.append([each.queue_message for each in publications])
        again.bcc("audit@example.org")
        again.bcc("audit@example.org")
        again.ack()
    [first], [second] = copies
    assert first.publish_id == second.publish_id != message.consumed.publish_id
    properties = decode_outbox(first.body).properties
    assert (properties["dsn"], properties["mtaq:first"], "list" in properties) == ({"notify": "NEVER"}, False, False)


@pytest.mark.parametrize("address", ["", "audit", "a@example.org, b@example.org", "a@example.org\r\nRCPT TO:<b@c.d>"])
def test_bcc_rejects_anything_but_one_address(address):
    with pytest.raises(ValueError, match="bcc"):
        make_message(MAIL).bcc(address)


def test_reason_becomes_one_bounded_line():
    message = make_message(MAIL)
    message.reject("Größe\r\nX-Injected: \0\ud800" + "x" * 5000)
    assert message.decision.reason.startswith("Größe X-Injected: ?xx")
    assert len(message.decision.reason) == MAX_TEXT_CHARS


def test_decision_needs_a_permanent_status_and_an_unsettled_message():
    message = make_message(MAIL)
    with pytest.raises(ValueError, match="permanent"):
        message.reject("later", status="4.7.1")
    message.ack()
    with pytest.raises(RuntimeError):
        message.hold("too late")


@pytest.mark.parametrize("value", [b'"reject"', b"true", b'{"action": "deny"}', b'{"action": "hold", "reason": 1}'])
def test_malformed_decision_is_never_delivered(value):
    with pytest.raises(BadMessage, match="mtaq:decision"):
        decode_outbox(b'{"recipient": "a@example.org", "mime": "x", "mtaq:decision": %s}' % value)


@pytest.mark.parametrize(
    ("properties", "transaction_id", "is_first"),
    [
        ({"message-id": f"{TRANSACTION}.2", "mtaq:first": True, "mtaq:transaction-id": "t"}, "t", True),
        ({"mtaq:first": False}, TRANSACTION, False),
        ({"first": False, "transaction-id": "mine"}, TRANSACTION, True),
        ({"message-id": f"{TRANSACTION}.11"}, TRANSACTION, False),
        ({"message-id": "order.2"}, "order.2", True),
    ],
)
def test_transaction_and_first_copy(properties, transaction_id, is_first):
    message = make_message(MAIL | properties)
    assert (message.transaction_id, message.is_first) == (transaction_id, is_first)


def test_only_one_of_a_scripts_copies_is_first():
    def handle(message):
        for member in ("a", "b", "c"):
            message["recipient"] = f"{member}@example.net"
            message.forward("archive")

    assert [copy.is_first for copy in run(handle)["archive"]] == [True, False, False]
