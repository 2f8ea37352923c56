"""The message store on a directory, a real S3 server and a WebDAV server."""

from __future__ import annotations

import asyncio
import hashlib
import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import pytest

from mtaq.config.storage import parse_storage_address
from mtaq.model.errors import ContentLost, StoreUnavailable
from mtaq.model.stored_key import StoredKey, get_origin_store_id
from mtaq.storage.content.directory import prepare_directory
from mtaq.storage.content.lifetime import group_entries, make_done_note, make_marker_name, make_open_note
from mtaq.storage.content.notes import NoteUpdate, NoteWriter
from mtaq.storage.content.store import MessageStore
from tests.support.s3_server import CannotInstall, S3Server

CONTENT = b"Subject: hello\r\n\r\n" + bytes(range(256)) * 40_000  # 10 MB, more than two parts


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    try:
        server = S3Server(tmp_path_factory.mktemp("s3"))
    except CannotInstall as reason:
        pytest.skip(str(reason))
    server.start()
    yield server
    server.kill()


@pytest.fixture(scope="module")
def webdav(s3: S3Server) -> Iterator[str]:
    """The address of a WebDAV server."""
    with s3.webdav() as address:
        yield address


@pytest.fixture(params=["folder", "bucket", "webdav"])
async def store(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[MessageStore]:
    """An empty store of each type."""
    if request.param == "folder":
        prepare_directory(tmp_path, tmp_path / "note")
        address = f"dir://{tmp_path}"
    elif request.param == "webdav":
        address = f"{request.getfixturevalue('webdav')}/{uuid4().hex}"
    else:
        address = request.getfixturevalue("s3").address.replace("?", f"/{uuid4().hex}?")
    found = MessageStore(parse_storage_address(address), timeout_s=60, threads=2)
    yield found
    await found.close()


async def read(store: MessageStore, key: StoredKey) -> bytes:
    return b"".join([block async for block in store.body(key).stream()])


async def test_stored_content_is_read_back_byte_for_byte(store: MessageStore):
    writer = store.open_writer()
    for start in range(0, len(CONTENT), 999_983):
        await writer.write(CONTENT[start : start + 999_983])
    key = (await writer.finish())._replace(header_bytes=18)
    assert key.checksum == hashlib.sha256(CONTENT).hexdigest()
    assert await read(store, key) == CONTENT[18:]
    assert b"".join(store.body(key).blocks()) == CONTENT[18:]


async def test_empty_content_can_be_stored_and_read(store: MessageStore):
    key = await store.put(b"")
    await store.check(key)
    assert await read(store, key) == b""


async def test_modified_store_object_raises_content_lost_before_stream_ends(store: MessageStore):
    key = await store.put(CONTENT)
    await store.put(CONTENT[:-1] + b"?", name=key.name)
    sent = bytearray()

    async def send() -> None:
        async for block in store.body(key).stream():
            sent.extend(block)

    with pytest.raises(ContentLost):
        await send()
    assert len(sent) < len(CONTENT)


async def test_deleted_store_object_raises_content_lost(store: MessageStore):
    key = await store.put(CONTENT)
    await store.check(key)
    await store.discard(key)
    with pytest.raises(ContentLost):
        await store.check(key)
    with pytest.raises(ContentLost):
        await read(store, key)


async def test_partial_upload_is_invisible_and_removed_on_abort(store: MessageStore):
    writer = store.open_writer()
    await writer.write(CONTENT)
    assert list(store.backend.list_objects()) == []
    await writer.abort()
    assert list(store.backend.list_objects()) == []


async def test_store_splits_header_from_body_of_complete_message_written_by_script(store: MessageStore):
    await store.put(CONTENT, name="letters/spring.eml")
    header, key = await store.read_header(StoredKey("letters/spring.eml"))
    assert header == CONTENT[:18]
    assert await read(store, key) == CONTENT[18:]


async def test_store_listing_skips_files_that_mtaq_did_not_write(store: MessageStore):
    await store.put(b"theirs", name="letters/0123456789abcdef0123456789abcdef")
    await store.put(b"theirs", name="price list")
    key = await store.put(b"one")
    [content] = store.backend.list_objects()
    later = content.modified_at.replace(microsecond=0) + timedelta(days=5)
    store.write(make_marker_name(key.name, later), b"")
    [entry] = group_entries(store.backend.list_objects())
    assert (entry.name, entry.size_bytes, entry.unused_since) == (key.name, 3, later)
    store.backend.delete([entry.name, *entry.markers])
    assert list(store.backend.list_objects()) == []


# SeaweedFS's WebDAV server dates empty files to 1970, which voids the notes of finished recipients.
@pytest.mark.parametrize("store", ["folder", "bucket"], indirect=True)
async def test_concurrent_delivery_notes_are_each_written_before_their_update_returns(store: MessageStore):
    key, writer = await store.put(b"content"), NoteWriter(store)

    async def deliver(number: int) -> None:
        open_note = make_open_note(key.name, str(number))
        if number % 5:  # a note may be missing after a crash
            await writer.update(NoteUpdate([open_note], []))
            assert store.backend.size(open_note) == 0
        await writer.update(NoteUpdate([make_done_note(key, str(number))], [open_note]))

    cancelled = asyncio.create_task(writer.update(NoteUpdate([make_done_note(key, "0")], [])))
    deliveries = asyncio.gather(*map(deliver, range(20)))
    await asyncio.sleep(0)
    cancelled.cancel()
    await deliveries
    [entry] = group_entries(store.backend.list_objects())
    assert entry.notes == {make_done_note(key, str(number)) for number in range(20)}
    assert store.backend.measure_bytes() == len(b"content")


async def test_failed_delivery_note_does_not_affect_the_others_in_its_batch(tmp_path: Path):
    prepare_directory(tmp_path, tmp_path / "note")
    store = MessageStore(parse_storage_address(f"dir://{tmp_path}"), timeout_s=60, threads=1)
    key, writer = await store.put(b"content"), NoteWriter(store)
    notes = [make_open_note(name, "id") for name in ("missing/directory", key.name)]
    await asyncio.gather(*(writer.update(NoteUpdate([note], [])) for note in notes))
    assert [item.name for item in store.backend.list_objects()] == [key.name, notes[1]]
    await store.close()


async def test_store_is_unavailable_while_s3_server_is_down_and_then_recovers(s3: S3Server):
    store = MessageStore(parse_storage_address(s3.address), timeout_s=60, threads=2)
    key = await store.put(CONTENT)
    s3.kill()
    with pytest.raises(StoreUnavailable) as caught:
        await store.check(key)
    assert "127.0.0.1" not in str(caught.value)
    await asyncio.to_thread(s3.start)
    assert await read(store, key) == CONTENT
    await store.close()


async def test_wrong_s3_bucket_or_password_is_store_unavailable_not_content_lost(s3: S3Server):
    for address in (s3.address.replace("/mail?", "/other?"), s3.address.replace("secret@", "guess@")):
        store = MessageStore(parse_storage_address(address), timeout_s=60, threads=2)
        with pytest.raises(StoreUnavailable):
            await store.check(StoredKey(uuid4().hex))
        await store.close()


@pytest.mark.parametrize("is_mount_point", [False, True])
async def test_missing_store_directory_is_unavailable_and_not_recreated(is_mount_point: bool, tmp_path: Path):
    """Its disk may be unmounted, so startup must not create an empty store in its place."""
    directory, note = tmp_path / "disk", tmp_path / "note"
    prepare_directory(directory, note)
    directory.rename(tmp_path / "away")
    if is_mount_point:
        directory.mkdir()
    prepare_directory(directory, note)
    store = MessageStore(parse_storage_address(f"dir://{directory}"), timeout_s=60, threads=2)
    with pytest.raises(StoreUnavailable):
        await store.check(StoredKey(uuid4().hex))
    with pytest.raises(StoreUnavailable):
        await store.put(b"hello")
    await store.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a small disk")
async def test_full_disk_raises_store_unavailable_and_removes_partial_file(tmp_path: Path):
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "none", str(tmp_path)], capture_output=True)
    if mounted.returncode:
        pytest.skip(f"no small disk here: {mounted.stderr.decode().strip()}")
    prepare_directory(tmp_path, tmp_path / "note")
    store = MessageStore(parse_storage_address(f"dir://{tmp_path}"), timeout_s=60, threads=2)
    try:
        with pytest.raises(StoreUnavailable, match="No space"):
            await store.put(CONTENT)
        assert await read(store, await store.put(CONTENT[: 3 << 20])) == CONTENT[: 3 << 20]
    finally:
        await store.close()
        subprocess.run(["umount", str(tmp_path)], check=True)


async def test_stored_object_name_contains_store_id(store: MessageStore):
    key = await store.put(b"hello")
    assert get_origin_store_id(key.name) == await store.store_id()


@pytest.mark.parametrize("remainder", [b"", b"x" * (1 << 20)], ids=["empty", "one block"])
async def test_truncated_object_raises_content_lost_not_store_unavailable(store: MessageStore, remainder: bytes):
    key = await store.put(b"x" * (2 << 20))
    await store.put(remainder, name=key.name)
    with pytest.raises(ContentLost):
        await read(store, key)


async def test_aws_environment_variables_do_not_override_storage_address(s3: S3Server, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"{s3.endpoint}/elsewhere")
    monkeypatch.setenv("AWS_SESSION_TOKEN", "unrelated")
    writer = MessageStore(parse_storage_address(s3.address), timeout_s=60, threads=1)
    key = await writer.put(b"hello")
    assert os.environ["AWS_SESSION_TOKEN"] == "unrelated"
    monkeypatch.undo()
    reader = MessageStore(parse_storage_address(s3.address), timeout_s=60, threads=1)
    assert await read(reader, key) == b"hello"


@pytest.mark.parametrize("depth", [0, 1, 2])
async def test_file_that_script_put_in_store_is_readable_but_not_listed_even_with_mtaq_style_name(
    depth: int, tmp_path: Path
):
    prepare_directory(tmp_path, tmp_path / "note")
    store = MessageStore(parse_storage_address(f"dir://{tmp_path}?depth={depth}"), timeout_s=60, threads=1)
    name = "0123456789abcdef" * 2
    (tmp_path / "en").mkdir()
    for path in (name, f"en/{name}", "nl"):
        (tmp_path / path).write_bytes(b"theirs")
    ours = await store.put(b"ours")
    assert b"".join(store.iter_blocks(StoredKey(name))) == b"theirs"
    assert [each.name for each in store.backend.list_objects()] == [ours.name]


async def test_store_with_empty_marker_file_has_stable_id(tmp_path: Path):
    """Earlier releases created such stores."""
    (tmp_path / ".mtaq-store").touch()
    store = MessageStore(parse_storage_address(f"dir://{tmp_path}"), timeout_s=60, threads=1)
    before = await store.store_id()
    prepare_directory(tmp_path, tmp_path / "note")
    assert get_origin_store_id((await store.put(b"hello")).name) == before
