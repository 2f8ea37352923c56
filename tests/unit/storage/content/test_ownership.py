"""A script under another user leaves the store usable for the relay."""

from __future__ import annotations

import contextlib
import os
import tempfile
from pathlib import Path

import pytest

from mtaq.config.storage import parse_storage_address
from mtaq.model.errors import StoreError
from mtaq.model.stored_key import parse_key
from mtaq.storage.content.directory import prepare_directory
from mtaq.storage.content.objects import MARKER_NAME
from mtaq.storage.content.offload import offload_content, store_content
from mtaq.storage.content.store import MessageStore
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as several users")

RELAY, SCRIPT = 54321, 54322
MAIL = {"mime": "Subject: x\r\n\r\nHello\r\n"}


@contextlib.contextmanager
def acting_as(uid, gid):
    umask, own_gid = os.umask(0o077), os.getegid()
    os.setegid(gid)
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(own_gid)
        os.umask(umask)


@contextlib.asynccontextmanager
async def open_store(uid, gid, mode):
    with tempfile.TemporaryDirectory(dir="/tmp") as name:  # other users cannot enter tmp_path
        prepare_directory(Path(name), Path(name, "record"))
        os.chown(Path(name, MARKER_NAME), 0 if uid and gid == RELAY else RELAY, RELAY)
        os.chown(name, uid, gid)
        os.chmod(name, mode)
        store = MessageStore(parse_storage_address(f"dir://{name}"), timeout_s=MAX_WAIT_S, threads=1)
        yield store, Path(name)
        await store.close()


@pytest.mark.parametrize(
    ("directory", "user"),
    [
        ((RELAY, RELAY, 0o750), (RELAY, RELAY)),
        ((RELAY, RELAY, 0o750), (0, 0)),
        ((RELAY, RELAY, 0o770), (SCRIPT, RELAY)),
        ((RELAY, RELAY, 0o777), (SCRIPT, SCRIPT)),
        ((0, RELAY, 0o2770), (RELAY, RELAY)),
        ((0, RELAY, 0o2770), (0, 0)),
    ],
)
async def test_relay_can_use_what_a_script_stored(directory, user):
    async with open_store(*directory) as (store, _):
        with acting_as(*user):
            key = parse_key(store_content(MAIL, store)["key"])
            assert "key" in await offload_content(MAIL, store)
        store.backend.touch(note := f"{key.name}~note")
        with acting_as(RELAY, RELAY):
            assert b"".join(store.iter_blocks(key)) == b"Hello\r\n"
            assert store.backend.measure_bytes() == key.size_bytes
            store.backend.touch(note)
            store.backend.delete([key.name])


@pytest.mark.parametrize("directory", [(RELAY, RELAY, 0o750), (RELAY, RELAY, 0o755), (RELAY, SCRIPT, 0o770)])
async def test_content_stays_inline_if_the_script_cannot_share_it(directory):
    async with open_store(*directory) as (store, path):
        with acting_as(SCRIPT, SCRIPT):
            with pytest.raises(StoreError):
                store_content(MAIL, store)
            assert await offload_content(MAIL, store) == MAIL
        assert not any(each.is_dir() for each in path.iterdir())
