"""Sending an email message to its recipients with ``queues.send()``."""

from __future__ import annotations

import asyncio
from email.message import EmailMessage

import orjson
import pytest

from mtaq.client import connect
from mtaq.client import sync as plain
from mtaq.model.codec import decode_content
from mtaq.model.errors import UnconfirmedPublish
from tests.integration.client.test_client import address, names, operator, take

__all__ = ["address", "names"]  # fixtures


def build_email(**fields: str) -> EmailMessage:
    mail = EmailMessage()
    for name, value in {"From": "Ada <ada@example.org>", "Subject": "Grüße", **fields}.items():
        mail[name] = value
    mail.set_content("Schöne Grüße\n")
    return mail


async def test_send_queues_one_copy_per_to_cc_and_bcc_recipient_and_strips_bcc(
    address: str, names: dict[str, str]
) -> None:
    mail = build_email(To="Bob <bob@example.net>, Eve <eve@example.net>", Cc="bob@example.net", Bcc="carl@example.net")
    async with operator(address, names) as broker, connect(address) as queues:
        ids = await queues.send(mail, outbox=names["outbox"], tags=["greeting"], idempotency_key="1")
        sent = [orjson.loads(message.body) for message in await take(broker, names["outbox"], 3)]
    sent.sort(key=lambda message: ids.index(message["message-id"]))
    assert [message["recipient"] for message in sent] == ["bob@example.net", "eve@example.net", "carl@example.net"]
    assert {message["envelope"] for message in sent} == {"ada@example.org"}
    assert (sent[0]["tags"], sent[0]["idempotency-key"]) == (["greeting"], "1")
    (content,) = {decode_content(message) for message in sent}
    header = content.partition(b"\r\n\r\n")[0].lower()
    assert b"carl" not in content
    assert header.isascii()
    assert all(header.count(b"\r\n" + name) + header.startswith(name) == 1 for name in (b"date:", b"message-id:"))
    assert mail["Bcc"] == "carl@example.net"


async def test_send_uses_explicit_recipients_and_null_sender_and_keeps_raw_bytes(
    address: str, names: dict[str, str]
) -> None:
    content = b"Date: x\r\nMessage-ID: <x>\r\nFrom: a@x.test\r\nTo: b@x.test\r\n\r\n\xff\r\n"
    async with operator(address, names) as broker:

        def script() -> list[str]:
            with plain.connect(address) as queues:
                return queues.send(content, "Carl <c@x.test>", envelope="", outbox=names["outbox"])

        ids = await asyncio.to_thread(script)
        (message,) = await take(broker, names["outbox"])
    sent = orjson.loads(message.body)
    assert (sent["recipient"], sent["envelope"], decode_content(sent)) == ("c@x.test", "", content)
    assert [message.correlation_id] == [sent["message-id"]] == ids


async def test_send_keeps_non_ascii_address_unencoded_and_sets_smtputf8(address: str, names: dict[str, str]) -> None:
    """An encoded-word in its place would be a different address."""
    async with operator(address, names) as broker, connect(address) as queues:
        await queues.send(build_email(To="jörg@example.net"), outbox=names["outbox"])
        (message,) = await take(broker, names["outbox"])
    sent = orjson.loads(message.body)
    assert (sent["recipient"], sent["smtputf8"]) == ("jörg@example.net", True)
    assert "To: jörg@example.net\r\n" in sent["mime"]


@pytest.mark.parametrize(
    ("mail", "recipients"),
    [
        (build_email(), None),
        (build_email(To="b@example.net"), []),
        (build_email(To="b@example.net"), ["c@example.net", "nobody"]),
        (b"To: b@example.net\r\n\r\n", None),
    ],
    ids=["nobody named", "nobody given", "no address", "no sender"],
)
async def test_send_queues_nothing_if_sender_or_any_recipient_is_missing_or_invalid(
    address: str, names: dict[str, str], mail: EmailMessage | bytes, recipients: list[str] | None
) -> None:
    async with operator(address, names) as broker, connect(address) as queues:
        with pytest.raises(ValueError, match=r"."):
            await queues.send(mail, recipients, outbox=names["outbox"])
        assert await take(broker, names["outbox"], 0) == []


async def test_send_raises_if_publish_is_not_confirmed(address: str, names: dict[str, str]) -> None:
    async with operator(address, names), connect(address) as queues:
        with pytest.raises(UnconfirmedPublish):
            await queues.send(build_email(To="b@example.net"), outbox="missing")
