"""Damaged content is never passed on, whichever checksum its key has, and XXH3 never stands for identity."""

from __future__ import annotations

import hashlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from mtaq.admin.queue_export import ExportedMessage, read_stored_content, restore_stored_content
from mtaq.broker.embedded.scan import EmbeddedScannedMessage
from mtaq.client import Message
from mtaq.config.storage import StorageOptions, parse_storage_address
from mtaq.console.mail.content import open_content
from mtaq.deliver import stored_body
from mtaq.deliver.contents import ContentLoader
from mtaq.model.codec import stored_properties
from mtaq.model.copies import compute_checksum, compute_digest
from mtaq.model.errors import ContentLost
from mtaq.model.queue_message import QueueMessage
from mtaq.model.stored_key import StoredKey, parse_key
from mtaq.model.times import utc_now
from mtaq.storage.content.directory import prepare_directory
from mtaq.storage.content.offload import offload_content
from mtaq.storage.content.store import MessageStore, open_message_store
from tests.support.delivery import DeliveryHarness, FakeConsumed, options, outbox_json
from tests.support.fake_mx import FakeMx, Script

pytestmark = pytest.mark.compiled

HEADER = b"From: ada@example.org\r\nSubject: test\r\n\r\n"
LINE = b"x" * 98 + b"\r\n"
CONTENT = HEADER + LINE * 3000  # too large to be preloaded

either_algorithm = pytest.mark.parametrize("algorithm", ["sha256", "xxh3"])


def make_options(directory: Path, algorithm: str) -> StorageOptions:
    return StorageOptions(storage_address=parse_storage_address(f"dir://{directory}"), storage_checksum=algorithm)


@pytest.fixture
async def store(tmp_path: Path, algorithm: str) -> AsyncIterator[MessageStore]:
    prepare_directory(tmp_path, tmp_path / "note")
    store = open_message_store(make_options(tmp_path, algorithm))
    store.backend.block_bytes = 100_000
    yield store
    await store.close()


async def store_message(store: MessageStore, content: bytes = CONTENT) -> dict[str, Any]:
    """Store *content*, and then switch the store to the other checksum."""
    key = await store.put(content, header_bytes=len(HEADER), copies=1)
    assert ("xxh3" in str(key)) == (store.algorithm == "xxh3")
    store.algorithm = "sha256" if store.algorithm == "xxh3" else "xxh3"
    return outbox_json() | {"mime": None} | stored_properties(HEADER, str(key))


def list_damaged_versions(content: bytes) -> list[bytes]:
    flipped = [content[:n] + bytes([content[n] ^ 1]) + content[n + 1 :] for n in (len(HEADER), len(content) - 3)]
    return [*flipped, content[:-1], content[: -len(LINE)], content[: len(content) // 2]]


@either_algorithm
@pytest.mark.parametrize("path", ["preloaded", "loaded", "scanned", "streamed"])
async def test_damaged_content_is_not_delivered(
    store: MessageStore, tmp_path: Path, algorithm: str, path: str, monkeypatch: pytest.MonkeyPatch
):
    content = HEADER + LINE * 10 if path == "preloaded" else CONTENT
    if path in ("scanned", "streamed"):
        monkeypatch.setattr(stored_body, "SMALL_BODY_BYTES", 1000)
    if path == "streamed":
        monkeypatch.setattr(stored_body, "MAX_LOADED_BYTES", 1000)
    storage = make_options(tmp_path, algorithm)
    async with (
        FakeMx(Script()) as mx,
        DeliveryHarness(options=options(delivery_port=mx.port), store=store, storage=storage) as harness,
    ):
        harness.resolver.add("example.com", (10, "mx.example.com", mx.ip))
        message = await store_message(store, content)
        for damaged in list_damaged_versions(content):
            store.write(parse_key(message["key"]).name, damaged)
            await harness.deliver(message)
        assert [row.json["results"][-1]["state"] for row in harness.queues.stored["retry"]] == ["storage"] * 5
        store.write(parse_key(message["key"]).name, content)
        await harness.deliver(message)
        assert [mail.content for mail in mx.mail] == [content]


@either_algorithm
@pytest.mark.parametrize("reader", ["content", "stream", "console", "export"])
async def test_reading_damaged_content_fails(store: MessageStore, tmp_path: Path, algorithm: str, reader: str):
    properties = await store_message(store)
    body = json.dumps(properties).encode()

    async def read() -> bytes:
        if reader == "export":
            [content] = read_stored_content(
                EmbeddedScannedMessage("outbox", 0, body, "", "", "", {}, 0), store
            ).values()
            return content
        if reader == "console":
            loader = ContentLoader(store, make_options(tmp_path, algorithm), events=None, clock=utc_now)
            return b"".join([block async for block in await open_content(loader, body)])
        message = Message(FakeConsumed(None, body, publish_id="", redelivered=False, headers={}), properties, None)
        message.store = store
        return message.content if reader == "content" else b"".join([block async for block in message.stream()])

    assert await read() == CONTENT
    for damaged in list_damaged_versions(CONTENT):
        store.write(parse_key(properties["key"]).name, damaged)
        with pytest.raises(ContentLost):
            await read()


@either_algorithm
async def test_import_restores_only_intact_content(store: MessageStore):
    properties = await store_message(store)
    key, message = parse_key(properties["key"]), QueueMessage(body=json.dumps(properties).encode(), type="")
    await store.discard(key)
    for damaged in list_damaged_versions(CONTENT):
        with pytest.raises(ContentLost):
            restore_stored_content(ExportedMessage("outbox", message, None, {key.name: damaged}), store)
    assert list(store.backend.list_objects()) == []
    restore_stored_content(ExportedMessage("outbox", message, None, {key.name: CONTENT}), store)
    assert HEADER + b"".join(store.iter_blocks(key)) == CONTENT


@pytest.mark.parametrize("algorithm", ["xxh3"])
async def test_streamed_content_has_the_standard_xxh3_checksum(store: MessageStore):
    assert (await store.open_writer().finish()).checksum == "xxh3-99aa06d3014798d86001c324468d497f"
    writer = store.open_writer()
    await writer.write(CONTENT[:1001])
    await writer.write(CONTENT[1001:])
    streamed_key, key = await writer.finish(), await store.put(CONTENT)
    assert streamed_key.checksum == key.checksum
    assert streamed_key.name != key.name


@pytest.mark.parametrize("algorithm", ["xxh3"])
async def test_object_that_is_named_after_its_content_uses_sha256(store: MessageStore):
    key = parse_key((await offload_content({"mime": CONTENT.decode()}, store))["key"])
    assert key.checksum == hashlib.sha256(CONTENT).hexdigest()
    assert key.name.startswith(key.checksum[:18])


def test_objects_with_colliding_xxh3_checksums_are_different_mail():
    first, second = (
        stored_properties(HEADER, str(StoredKey(digit * 32, 1, len(HEADER), 1000, "xxh3-" + "c" * 32)))
        for digit in "ab"
    )
    assert compute_checksum(first) != compute_checksum(second)
    assert compute_digest(first) != compute_digest(second)


def test_default_checksum_is_the_one_that_older_releases_read():
    assert StorageOptions().storage_checksum == "sha256"
