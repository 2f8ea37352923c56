"""Loading stored bodies for conversion, bounces and previews, and the limits on it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from mtaq.admin.peek import preview_message, read_stored_bodies
from mtaq.broker.embedded.scan import EmbeddedScannedMessage
from mtaq.client import Message
from mtaq.config.storage import StorageOptions, parse_storage_address
from mtaq.deliver import stored_body
from mtaq.examples.webhook import as_posted
from mtaq.model.address import Address
from mtaq.model.codec import stored_properties
from mtaq.model.message import StoredBody
from mtaq.model.stored_key import parse_key
from mtaq.protocols.mailauth.dkim import check_dkim, find_signatures
from mtaq.protocols.mailauth.dkim_message import SignedMessage
from mtaq.protocols.smtp.client_commands import Transaction
from mtaq.protocols.smtp.client_session import ClientSession
from mtaq.storage.content.directory import prepare_directory
from mtaq.storage.content.store import open_message_store
from tests.support.delivery import START, DeliveryHarness, FakeConsumed, options, outbox_json
from tests.support.fake_mx import FakeMx, Script
from tests.support.keys import rsa_pem, rsa_record
from tests.support.zones import run_with_zones

pytestmark = pytest.mark.compiled

HEADER = b"From: ada@example.org\r\nSubject: test\r\n\r\n"
SHORT_LINES = (b"x" * 98 + b"\r\n") * 20
LONG_LINE = b"y" * 999 + b"\r\n"
FULL_BOUNCE = {"dsn": {"notify": "FAILURE", "ret": "FULL"}, "queues": {"dsn": "bounces"}}
EXPIRED = {"maxdelivertime": "2001-01-01 00:00:00"}


@pytest.fixture(autouse=True)
def _low_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_body, "SMALL_BODY_BYTES", 1000)
    monkeypatch.setattr(stored_body, "MAX_LOADED_BYTES", 5000)


@asynccontextmanager
async def running_relay(directory: Path, *scripts: Script) -> AsyncIterator[tuple[DeliveryHarness, FakeMx]]:
    prepare_directory(directory, directory / "note")
    storage = StorageOptions(storage_address=parse_storage_address(f"dir://{directory}"))
    store = open_message_store(storage)
    store.backend.block_bytes = 700
    async with (
        FakeMx(*scripts) as mx,
        DeliveryHarness(options=options(delivery_port=mx.port), store=store, storage=storage) as harness,
    ):
        for domain in ("example.com", "example.net"):
            harness.resolver.add(domain, (10, f"mx.{domain}", mx.ip))
        yield harness, mx
    await store.close()


async def store_message(harness: DeliveryHarness, body: bytes, **properties: Any) -> dict[str, Any]:
    key = await harness.store.put(HEADER + body, header_bytes=len(HEADER), copies=1)
    return outbox_json(**properties) | {"mime": None} | stored_properties(HEADER, str(key))


async def test_overlong_line_spanning_message_store_blocks_is_folded_before_dkim_signing(tmp_path: Path):
    async with running_relay(tmp_path) as (harness, mx):
        dkim = {"domain": "example.org", "selector": "s1", "key": rsa_pem()}
        await harness.deliver(await store_message(harness, SHORT_LINES + LONG_LINE, dkim=dkim))
        assert LONG_LINE not in mx.mail[0].content
        zones = {"s1._domainkey.example.org": {"TXT": [rsa_record()]}}
        signatures = find_signatures(SignedMessage(mx.mail[0].content))
        assert run_with_zones(check_dkim(signatures, now=START), zones).signatures[0].result == "pass"


async def test_stored_body_too_large_to_load_is_sent_without_folding_its_overlong_line(tmp_path: Path):
    async with running_relay(tmp_path) as (harness, mx):
        await harness.deliver(await store_message(harness, SHORT_LINES * 3 + LONG_LINE))
        assert mx.mail[0].content == HEADER + SHORT_LINES * 3 + LONG_LINE


async def test_stored_mail_needing_conversion_is_postponed_at_memory_limit_while_other_mail_is_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(stored_body, "MEMORY_WAIT_S", 0.01)
    async with running_relay(tmp_path) as (harness, mx):
        mx.gate.clear()
        first = asyncio.create_task(harness.deliver(await store_message(harness, SHORT_LINES + LONG_LINE)))
        await mx.wait_for(lambda: any("DATA" in dialog for dialog in mx.dialogs))

        await harness.deliver(await store_message(harness, SHORT_LINES + LONG_LINE, recipient="bob@example.net"))
        assert [line["reason"] for line in harness.lines.of("delivery.parked")] == ["storage"]
        assert "results" not in harness.queues.stored["outbox"][0].json
        clean = asyncio.create_task(
            harness.deliver(await store_message(harness, SHORT_LINES * 2, recipient="bob@example.net"))
        )
        await mx.wait_for(lambda: sum("DATA" in dialog for dialog in mx.dialogs) == 2)

        mx.gate.set()
        await asyncio.gather(first, clean)
        harness.clock.forward(7200)
        await harness.deliver(harness.queues.stored["outbox"][0].json)
        assert len(mx.mail) == 3


async def test_failed_delivery_of_stored_message_releases_memory_reserved_for_conversion(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(stored_body, "MEMORY_WAIT_S", 0.01)
    async with running_relay(tmp_path, Script(drop=frozenset(["content"])), Script()) as (harness, mx):
        await harness.deliver(await store_message(harness, SHORT_LINES + LONG_LINE))
        corrupt = await store_message(harness, SHORT_LINES + LONG_LINE)
        await harness.store.put(HEADER + SHORT_LINES + LONG_LINE.upper(), name=parse_key(corrupt["key"]).name)
        await harness.deliver(corrupt)
        mx.mail.clear()
        await harness.deliver(await store_message(harness, SHORT_LINES + LONG_LINE))
        assert len(harness.queues.stored["retry"]) == 2
        assert len(mx.mail) == 1


@pytest.mark.parametrize("is_own_file", [False, True])
async def test_bounce_for_stored_message_that_expired_before_any_attempt_includes_its_content(
    tmp_path: Path, is_own_file: bool
):
    async with running_relay(tmp_path) as (harness, mx):
        message = await store_message(harness, SHORT_LINES, **FULL_BOUNCE, **EXPIRED)
        if is_own_file:
            await harness.store.put(HEADER + SHORT_LINES, name="own.eml")
            message |= {"key": "own.eml", "mime-header": None}
        await harness.deliver(message)
        assert (HEADER + SHORT_LINES).decode() in harness.queues.stored["bounces"][0].json["mime"]
        assert mx.dialogs == []


async def test_bounce_for_message_whose_stored_content_is_lost_includes_its_headers(tmp_path: Path):
    async with running_relay(tmp_path) as (harness, _):
        message = await store_message(harness, SHORT_LINES, **FULL_BOUNCE, **EXPIRED)
        await harness.store.discard(parse_key(message["key"]))
        await harness.deliver(message)
        assert "text/rfc822-headers\r\n\r\nFrom: ada@" in harness.queues.stored["bounces"][0].json["mime"]


async def test_queue_preview_shows_text_from_message_store_and_skips_unreadable_content(tmp_path: Path):
    async with running_relay(tmp_path) as (harness, _):
        messages = [{"key": "missing.eml"}, {"key": "../x"}, await store_message(harness, b"hello\r\n")]
        scanned = [EmbeddedScannedMessage("outbox", 0, json.dumps(m).encode(), "", "", "", {}, 0) for m in messages]
        bodies = await read_stored_bodies(scanned, harness.storage)
        assert [text.strip() for _, _, text in map(preview_message, scanned, bodies)] == ["", "", "hello"]


async def test_webhook_posts_content_from_message_store_for_delivery_result_with_keepmime(tmp_path: Path):
    async with running_relay(tmp_path) as (harness, _):
        await harness.deliver(await store_message(harness, SHORT_LINES, keepmime=True))
        [result] = harness.queues.stored["results"]
        delivery = FakeConsumed(harness.queues, result.queue_message.body, publish_id="", redelivered=False, headers={})
        message = Message(delivery, result.json, None)
        assert "key" in as_posted(message)
        message.store = harness.store
        assert as_posted(message)["mime"] == (HEADER + SHORT_LINES).decode()


def test_smtp_client_accepts_reply_that_arrives_right_after_last_bdat_block_of_stored_body():
    session, address = ClientSession("out.test"), Address("bob", "example.com")
    for reply in (b"220 mx\r\n", b"250-mx\r\n250-PIPELINING\r\n250-CHUNKING\r\n250 BINARYMIME\r\n"):
        session.data_to_send()
        session.receive_data(reply)
    stored = {"stored": StoredBody(4, list, list), "stored_bytes": 4, "body": "binarymime"}
    session.begin(Transaction(reverse_path=address, forward_paths=(address,), content=HEADER, **stored))
    session.data_to_send()
    session.receive_data(b"250 ok\r\n250 ok\r\n")
    assert session.data_to_send().endswith(HEADER)
    session.add_content(b"body")
    assert session.data_to_send() == b"body"
    session.receive_data(b"250 queued\r\n")
    assert session.replies[0].reply.code == 250
