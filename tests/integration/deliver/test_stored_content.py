"""Delivery of content that is in the message store, against real servers on loopback."""

from __future__ import annotations

import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import orjson
import pytest

from mtaq.config.storage import StorageOptions, parse_storage_address
from mtaq.model.codec import stored_properties
from mtaq.model.stored_key import StoredKey, parse_key
from mtaq.protocols.mailauth.arc import check_arc
from mtaq.protocols.mailauth.arc_chain import find_chain
from mtaq.protocols.mailauth.dkim import check_dkim, find_signatures
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.storage.content.directory import prepare_directory
from mtaq.storage.content.lifetime import find_referenced_names
from mtaq.storage.content.store import MessageStore, open_message_store
from tests.support.delivery import START, DeliveryHarness, options, outbox_json
from tests.support.fake_mx import OK, FakeMx, Script
from tests.support.keys import rsa_pem, rsa_record
from tests.support.zones import run_with_zones

pytestmark = pytest.mark.compiled

HEADER = b"From: Ada <ada@example.org>\r\nTo: bob@example.com\r\nSubject: large\r\n\r\n"
#: 3 MB, which is three blocks, with dots at line starts and at block boundaries.
BODY = b".".join([b"x" * 90 + b"\r\n"] * 33_000) + b".\r\n"


@asynccontextmanager
async def relay(
    directory: Path, *scripts: Script, **changes: Any
) -> AsyncIterator[tuple[DeliveryHarness, FakeMx, MessageStore]]:
    """A delivery service with a store in *directory*, and one MX for ``example.com``."""
    prepare_directory(directory, directory / "note")
    storage = StorageOptions(storage_address=parse_storage_address(f"dir://{directory}"), storage_threshold=100_000)
    store = open_message_store(storage)
    assert store is not None
    async with (
        FakeMx(*scripts) as mx,
        DeliveryHarness(options=options(delivery_port=mx.port, **changes), store=store, storage=storage) as harness,
    ):
        harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
        yield harness, mx, store
    await store.close()


async def store_message(store: MessageStore, header: bytes = HEADER, **properties: Any) -> dict[str, Any]:
    """Store a message as the SMTP server does, and return its JSON, in which *header* replaces the stored header."""
    key = await store.put(b"Subject: as it came\r\n\r\n" + BODY, header_bytes=23, copies=1)
    message = outbox_json(**properties)
    del message["mime"]
    return message | stored_properties(header, str(key))


async def test_stored_message_is_delivered_with_header_from_json_and_exact_body(tmp_path: Path):
    async with relay(tmp_path) as (harness, mx, store):
        message = await store_message(store, headers={"prepend": {"X-Shop": "books"}})
        assert await harness.deliver(message) == "ack"
        assert mx.mail[0].content == b"X-Shop: books\r\n" + HEADER + BODY
        assert f"SIZE={len(mx.mail[0].content)}" in mx.mail[0].commands[0]
        [result] = harness.queues.stored["results"]
        assert "key" not in result.json
        assert result.json["extracted"]["subject"] == "large"


@pytest.mark.parametrize(
    "fragment",
    [
        "",
        "\r\nSent by Example Ltd\r\n",
        "undefined\r\n\r\nFrom: the team",
        "Disclaimer: confidential\r\n\r\nExample Ltd",
        "X-Checked: yes\r\nundefined",
        "Subject: [external]\r\n",
        "Subject: x\nnull\n\nfooter",
        HEADER.decode() + "undefinedSent by Example Ltd",
        HEADER.decode() + "None\r\nfooter",
    ],
)
async def test_fragment_beside_stored_content_is_dead_lettered_and_recoverable(tmp_path: Path, fragment: str):
    async with relay(tmp_path) as (harness, mx, store):
        message = await store_message(store)
        await harness.deliver(message | {"mime-base64": base64.b64encode(fragment.encode()).decode()})
        await harness.deliver(message | {"mime": fragment})
        _, dead = harness.queues.stored["dead"]
        assert mx.mail == []
        assert parse_key(message["key"]).name in find_referenced_names(orjson.dumps(dead.json))
        await harness.deliver({name: value for name, value in dead.json.items() if name != "mime"})
        assert mx.mail[0].content == HEADER + BODY


@pytest.mark.parametrize(
    "changes",
    [
        {"mime": "Subject: x\r\n\r\nundefined behaviour\r\nnull\r\n"},
        {"mime": "X-Checked: yes\r\nfrom: ada@example.org\r\n\r\n"},
        {"mime": "From: ada@example.org\r\nSubject: no body\r\n"},
        {"mime": "\r\nno headers\r\n", "key": "0123456789abcdef" * 2},
        {"mime": "\r\nno headers\r\n", "key": 17},
    ],
)
async def test_mime_has_precedence_if_it_is_complete_or_key_is_custom(tmp_path: Path, changes: dict[str, Any]):
    async with relay(tmp_path) as (harness, mx, store):
        await harness.deliver(await store_message(store) | changes)
        assert mx.mail[0].content == changes["mime"].encode()


async def test_keepmime_property_keeps_message_store_key_in_delivery_result(tmp_path: Path):
    async with relay(tmp_path) as (harness, _, store):
        message = await store_message(store, keepmime=True)
        assert await harness.deliver(message) == "ack"
        [result] = harness.queues.stored["results"]
        assert result.json["key"] == message["key"]
        assert result.json["mime-header"] == HEADER.decode()


async def test_content_stored_by_script_under_custom_key_is_delivered(tmp_path: Path):
    async with relay(tmp_path) as (harness, mx, store):
        await store.put(HEADER + BODY, name="spring.eml")
        message = outbox_json(headers={"remove": "To"}) | {"key": "spring.eml"}
        del message["mime"]
        assert await harness.deliver(message) == "ack"
        assert mx.mail[0].content == HEADER.replace(b"To: bob@example.com\r\n", b"") + BODY


async def test_stored_message_gets_valid_dkim_and_arc_signatures(tmp_path: Path):
    async with relay(tmp_path) as (harness, mx, store):
        keys = [
            {"domain": "example.org", "selector": "s1", "key": rsa_pem(), "canonicalization": canonicalization}
            for canonicalization in ("relaxed/relaxed", "simple/simple")
        ]
        sealing = {"domain": "example.org", "selector": "s1", "key": rsa_pem(), "protocols": ["arc"]}
        assert await harness.deliver(await store_message(store, dkim=[keys[0], sealing])) == "ack"
        assert await harness.deliver(await store_message(store, dkim=keys[1])) == "ack"
        zones = {"s1._domainkey.example.org": {"TXT": [rsa_record()]}}
        for mail in mx.mail:
            assert mail.content.endswith(HEADER + BODY)
            message = SignedMessage(mail.content)
            [signature] = run_with_zones(check_dkim(find_signatures(message), now=START), zones).signatures
            assert signature.result == "pass"
            assert run_with_zones(check_arc(find_chain(message), now=START), zones).result == (
                "pass" if mail is mx.mail[0] else "none"
            )


async def test_bounce_for_stored_message_returns_only_headers_even_with_ret_full(tmp_path: Path):
    rejecting = Script(replies={"RCPT": b"550 5.1.1 no such user\r\n"})
    async with relay(tmp_path, rejecting) as (harness, _, store):
        message = await store_message(store, dsn={"notify": "FAILURE", "ret": "FULL"}, queues={"dsn": "notices"})
        assert await harness.deliver(message) == "ack"
        [notice] = harness.queues.stored["notices"]
        assert "text/rfc822-headers" in notice.json["mime"]
        assert "Subject: large" in notice.json["mime"]


async def test_missing_stored_content_defers_twice_then_fails(tmp_path: Path):
    """The first attempts are deferred because the volume may just not be mounted."""
    async with relay(tmp_path) as (harness, mx, store):
        message = await store_message(store)
        await store.discard(parse_key(message["key"]))
        for queue, code in (("retry", 451), ("retry", 451), ("results", 554)):
            assert await harness.deliver(message) == "ack"
            result = harness.queues.stored[queue][-1].json["results"][-1]
            assert (result["state"], result["result"], result["code"]) == ("storage", "error", code)
            if queue == "retry":
                message = harness.queues.stored["outbox"][-1].json
                harness.clock.forward(7200)
                assert message["mime-header"] == HEADER.decode()
        assert mx.dialogs == []


async def test_corrupted_stored_content_aborts_transaction_before_final_dot(tmp_path: Path):
    async with relay(tmp_path) as (harness, mx, store):
        message = await store_message(store)
        await store.put(b"Subject: as it came\r\n\r\n" + BODY[:-3] + b"!\r\n", name=parse_key(message["key"]).name)
        assert await harness.deliver(message) == "ack"
        assert (harness.result("retry")["state"], harness.result("retry")["code"]) == ("storage", 451)
        assert "DATA" in mx.dialogs[0]
        assert mx.mail == []


async def test_unavailable_store_delays_message_without_counting_an_attempt(tmp_path: Path):
    directory = tmp_path / "mounted"
    directory.mkdir()
    async with relay(directory) as (harness, mx, store):
        message = await store_message(store)
        directory.rename(tmp_path / "away")
        assert await harness.deliver(message) == "ack"
        [parked] = harness.queues.stored["outbox"]
        assert parked.json == message
        assert 100 < parked.delay_s <= 120
        (tmp_path / "away").rename(directory)
        assert await harness.deliver(parked.json) == "ack"
        assert mx.mail[0].content == HEADER + BODY


async def test_large_inline_content_moves_to_store_when_message_is_deferred(tmp_path: Path):
    busy = Script(replies={"MAIL": [b"451 4.3.0 busy\r\n", OK["MAIL"]]})
    async with relay(tmp_path, busy) as (harness, mx, _):
        assert await harness.deliver(outbox_json(mime=(HEADER + BODY).decode())) == "ack"
        [retry] = harness.queues.stored["outbox"]
        assert retry.json["mime-header"] == HEADER.decode()
        assert "mime" not in retry.json
        assert len(retry.queue_message.body) < 4000
        harness.clock.forward(7200)
        assert await harness.deliver(retry.json) == "ack"
        assert mx.mail[-1].content == HEADER + BODY


async def test_stored_binarymime_content_is_sent_unchanged_with_bdat(tmp_path: Path):
    chunking = Script(replies={"EHLO": OK["EHLO"].replace(b"250 SIZE", b"250-CHUNKING\r\n250-BINARYMIME\r\n250 SIZE")})
    body = bytes(range(256)) * 8000
    async with relay(tmp_path, chunking) as (harness, mx, store):
        key = await store.put(HEADER + body, header_bytes=len(HEADER), copies=1)
        message = outbox_json(body="binarymime") | stored_properties(HEADER, str(key))
        del message["mime"]
        assert await harness.deliver(message) == "ack"
        assert mx.mail[0].content == HEADER + body


async def test_attachments_and_templates_are_loaded_from_store_by_key(tmp_path: Path):
    async with relay(tmp_path) as (harness, mx, store):
        await store.put(b"%PDF", name="files/price list.pdf")
        await store.put(b"Subject: for {$name}\r\n\r\nhello {$name}\r\n", name="hello.eml")
        with_attachment = outbox_json(
            mime={"text": "see below", "attachments": [{"name": "a.pdf", "key": "files/price list.pdf"}]}
        )
        assert await harness.deliver(with_attachment) == "ack"
        assert base64.b64encode(b"%PDF") in mx.mail[0].content
        template = outbox_json(data={"name": "Bob"}) | {"key": "hello.eml"}
        del template["mime"]
        assert await harness.deliver(template) == "ack"
        assert b"Subject: for Bob\r\n" in mx.mail[1].content
        assert mx.mail[1].content.endswith(b"\r\n\r\nhello Bob\r\n")


async def test_message_with_store_key_is_dead_lettered_if_no_store_is_configured(tmp_path: Path):
    async with DeliveryHarness() as harness:
        message = outbox_json() | {"key": str(StoredKey("0" * 32, 1, 0, 5, "0" * 64))}
        del message["mime"]
        assert await harness.deliver(message) == "ack"
        assert "storage-address" in harness.queues.stored["dead"][0].queue_message.headers["reason"]


async def test_message_from_a_different_store_is_delayed_without_counting_an_attempt(tmp_path: Path):
    async with relay(tmp_path / "one") as (_, _, store):
        message = await store_message(store)
    async with relay(tmp_path / "two") as (other_store, _, _), DeliveryHarness() as no_store:
        for harness in (other_store, no_store):
            assert await harness.deliver(message) == "ack"
            [parked] = harness.queues.stored["outbox"]
            assert parked.json == message


@pytest.mark.parametrize("block_bytes", [1, 2, 1000])
async def test_stored_line_endings_are_normalized_before_signing_and_dot_stuffing(block_bytes: int, tmp_path: Path):
    async with relay(tmp_path) as (harness, mx, store):
        store.backend.block_bytes = block_bytes
        await store.put(HEADER.replace(b"\r", b"") + b".\none\n.\n.two\r\n.\r.three\r", name="lf.eml")
        message = outbox_json(dkim={"domain": "example.org", "selector": "s1", "key": rsa_pem()})
        assert await harness.deliver(message | {"key": "lf.eml", "mime": None}) == "ack"
        assert mx.mail[0].content.endswith(HEADER + b".\r\none\r\n.\r\n.two\r\n.\r\n.three\r\n")
        zones = {"s1._domainkey.example.org": {"TXT": [rsa_record()]}}
        signatures = find_signatures(SignedMessage(mx.mail[0].content))
        assert run_with_zones(check_dkim(signatures, now=START), zones).signatures[0].result == "pass"


@pytest.mark.parametrize(
    "properties", [{"key": "empty.eml"}, {"key": "é" * 200}, {"key": "own.eml", "mime-header": "A: b\r\n\r\n"}]
)
async def test_message_with_unusable_store_key_is_dead_lettered(properties: dict[str, str], tmp_path: Path):
    async with relay(tmp_path) as (harness, mx, store):
        await store.put(b"", name="empty.eml")
        await store.put(HEADER, name="own.eml")
        assert await harness.deliver(outbox_json() | {"mime": None} | properties) == "ack"
        assert len(harness.queues.stored["dead"]) == 1
        assert mx.dialogs == []
