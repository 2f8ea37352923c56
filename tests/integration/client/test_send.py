"""``send``: a plain message goes to everybody it names."""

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


def letter(**fields: str) -> EmailMessage:
    mail = EmailMessage()
    for name, value in {"From": "Ada <ada@example.org>", "Subject": "Grüße", **fields}.items():
        mail[name] = value
    mail.set_content("Schöne Grüße\n")
    return mail


async def test_everybody_in_the_fields_gets_it(address: str, names: dict[str, str]) -> None:
    """One message each, once, with one content that names no hidden recipient."""
    mail = letter(To="Bob <bob@example.net>, Eve <eve@example.net>", Cc="bob@example.net", Bcc="carl@example.net")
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


async def test_given_recipients_count_alone(address: str, names: dict[str, str]) -> None:
    """Octets stay as they are, and the reverse-path may be the null one."""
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


async def test_an_address_beyond_ascii_is_not_encoded(address: str, names: dict[str, str]) -> None:
    """An encoded-word in its place would be another address."""
    async with operator(address, names) as broker, connect(address) as queues:
        await queues.send(letter(To="jörg@example.net"), outbox=names["outbox"])
        (message,) = await take(broker, names["outbox"])
    sent = orjson.loads(message.body)
    assert (sent["recipient"], sent["smtputf8"]) == ("jörg@example.net", True)
    assert "To: jörg@example.net\r\n" in sent["mime"]


@pytest.mark.parametrize(
    ("mail", "recipients"),
    [
        (letter(), None),
        (letter(To="b@example.net"), []),
        (letter(To="b@example.net"), ["c@example.net", "nobody"]),
        (b"To: b@example.net\r\n\r\n", None),
    ],
    ids=["nobody named", "nobody given", "no address", "no sender"],
)
async def test_nothing_is_sent_by_halves(
    address: str, names: dict[str, str], mail: EmailMessage | bytes, recipients: list[str] | None
) -> None:
    """What is wrong shows before the first recipient gets anything."""
    async with operator(address, names) as broker, connect(address) as queues:
        with pytest.raises(ValueError, match=r"."):
            await queues.send(mail, recipients, outbox=names["outbox"])
        assert await take(broker, names["outbox"], 0) == []


async def test_a_refused_publish_shows(address: str, names: dict[str, str]) -> None:
    """The ids are returned only when every message is safe."""
    async with operator(address, names), connect(address) as queues:
        with pytest.raises(UnconfirmedPublish):
            await queues.send(letter(To="b@example.net"), outbox="missing")
