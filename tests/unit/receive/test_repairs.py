"""Header repairs for mail from the operator's own devices and scripts."""

from __future__ import annotations

import asyncio
import email
from email.message import Message

import orjson
import pytest

from mtaq.model.address import Address
from mtaq.protocols.smtp.server_events import MailTransaction
from mtaq.receive.checks import CheckRunner
from mtaq.receive.message import ReceivedMessage
from mtaq.receive.steps import build_trace_headers, run_checks
from tests.unit.receive.checking import CONTENT, Dns
from tests.unit.receive.fakes import NOW, ManualBroker, event_log, facts, policy
from tests.unit.receive.test_intake import GRACE, intake

pytestmark = pytest.mark.compiled

ADA = Address("ada", "example.org")
TRUSTED = {"smtp_range": "198.51.100.0/24"}
MALFORMED = b"To: a@example.com\r\nTo: b@example.com\r\nThe backup has finished\r\n"


async def queue(content: bytes, sender: Address | None = ADA, options: dict[str, str] = TRUSTED) -> dict:
    broker = ManualBroker()
    transaction = MailTransaction(reverse_path=sender, forward_paths=[GRACE])
    task = asyncio.create_task(intake(broker).accept(transaction, content, facts(policy(**options))))
    while not broker.waiting and not task.done():
        await asyncio.sleep(0)
    broker.settle(0)
    await task
    return orjson.loads(broker.waiting[0][1].body)


async def repair(content: bytes, sender: Address | None = ADA) -> Message:
    return email.message_from_string((await queue(content, sender))["mime"])


@pytest.mark.parametrize(
    ("sender", "author"),
    [
        (ADA, "ada@example.org"),
        (None, "MAILER-DAEMON@relay.test"),
        (Address("root", ""), "root@relay.test"),
        (Address("ada", "bücher.test"), "ada@xn--bcher-kva.test"),
        (Address("a,b", "example.org"), '"a,b"@example.org'),
        (Address('"a b"', "example.org"), '"a b"@example.org'),
    ],
)
async def test_missing_from_header_is_added_from_envelope_sender(sender: Address | None, author: str) -> None:
    assert (await repair(b"Subject: x\r\n\r\nhi\r\n", sender)).get_all("From") == [author]


async def test_existing_from_is_kept() -> None:
    assert (await repair(b"FROM: b@example.org\r\n\r\nhi\r\n")).get_all("From") == ["b@example.org"]


@pytest.mark.parametrize(
    ("header", "body"),
    [
        (b"", b"The backup has finished\r\n"),
        (b"", b"Error: disk full\r\n"),
        (b"", b"Backup report\r\nFrom: /home\r\n\r\nDetails\r\n"),
        (b"", b"  indented\r\n"),
        (b"From: ada@example.org\r\n", b"First paragraph\r\n\r\nSecond paragraph\r\n"),
        (b"Subject: x\r\n y\r\n", b"Copied\r\nFrom: /home\r\nx-mq-delayed: text\r\n"),
    ],
)
async def test_text_without_a_blank_line_becomes_the_body(header: bytes, body: bytes) -> None:
    head, _, text = (await queue(header + body))["mime"].encode().partition(b"\r\n\r\n")
    assert text == body
    assert (head + b"\r\n").endswith(header)
    assert head.count(b"\r\nFrom: ada@example.org") == 1


@pytest.mark.parametrize("start", [b"Subject: badly\r\nfolded\r\n", b"From ada Mon Jan  5 10:00:00 2026\r\n"])
async def test_malformed_line_among_headers_does_not_disclose_bcc(start: bytes) -> None:
    content = (await queue(start + b"Bcc: secret@example.com\r\n\r\nhi\r\n"))["mime"]
    assert "secret" not in content
    assert content.partition("\r\n\r\n")[2] == "hi\r\n"


async def test_repeated_to_and_cc_are_merged() -> None:
    mail = await repair(
        b"To: a@x.test,\r\nCc: d@x.test\r\nTO:\r\nto: B\r\n <b@x.test>\r\nCc: e@x.test\r\n\r\nTo: text\r\n"
    )
    assert [value.split() for value in mail.get_all("To")] == [["a@x.test,", "B", "<b@x.test>"]]
    assert [value.split() for value in mail.get_all("Cc")] == [["d@x.test,", "e@x.test"]]
    assert mail.get_payload() == "To: text\r\n"


@pytest.mark.parametrize(
    ("content", "options"),
    [
        (MALFORMED, {"smtp_range": "0.0.0.0/0"}),
        (MALFORMED, TRUSTED | {"smtp_repair": "date,bcc"}),
        (b"DKIM-Signature: v=1; h=from:to\r\n" + MALFORMED, TRUSTED),
    ],
    ids=["untrusted", "disabled", "signed"],
)
async def test_headers_are_not_repaired_for_untrusted_or_signed_mail_or_when_disabled(
    content: bytes, options: dict[str, str]
) -> None:
    queued = (await queue(content, options=options))["mime"].encode()
    assert queued.endswith(content)
    assert b"From:" not in queued


async def test_custom_x_mq_names_may_contain_underscores_and_dots() -> None:
    message = await queue(b"X-MQ-Order_ID: 17\r\nx-mq-campaign.id: spring\r\n\r\nhi\r\n")
    assert (message["order_id"], message["campaign.id"]) == ("17", "spring")


async def test_received_header_has_forward_confirmed_client_name() -> None:
    context = facts(policy(smtp_check="iprev"))
    transaction = MailTransaction(reverse_path=ADA, forward_paths=[GRACE])
    message = ReceivedMessage.from_transaction(transaction, CONTENT, context, transaction_id="t", now=NOW)
    await run_checks(message, context, CheckRunner(Dns(), events=event_log()[0]))
    assert b"from client.test (client.test [198.51.100.7])" in build_trace_headers(message, context, is_final=False)
