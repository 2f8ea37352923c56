"""Idempotency keys shared by the processes of one host."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path

import pytest

from mtaq.model.errors import BrokerUnavailable, ConfigError
from mtaq.storage import catalogue
from mtaq.storage.idempotency import local as module
from mtaq.storage.idempotency.local import IdempotencyKeys
from mtaq.storage.sqlite.local_store import StoreSpec
from tests.support.waiting import until

pytestmark = pytest.mark.compiled

PROJECT = Path(__file__).parents[4]
KEY = b"k" * 32

#: Claims a hundred keys, prints the ones that it won, and waits to be killed.
_CLAIMANT = """
import asyncio, sys
from dataclasses import replace
from pathlib import Path
from mtaq.storage.idempotency.local import IdempotencyKeys

async def main(folder, owner):
    keys = IdempotencyKeys(Path(folder))
    numbers = range(100)
    first = await asyncio.gather(*(keys.claim(b"%032d" % number, owner, ttl_s=1000) for number in numbers))
    print(*(number for number, whose in zip(numbers, first) if whose == owner), flush=True)
    await asyncio.Event().wait()

asyncio.run(main(*sys.argv[1:]))
"""


@asynccontextmanager
async def open_keys(directory: Path, now: float = 1e9) -> AsyncIterator[IdempotencyKeys]:
    """Open the key store with a frozen clock."""
    keys = IdempotencyKeys(directory, clock=lambda: now)
    yield keys
    await keys.close()


async def test_idempotency_key_expires_after_its_original_ttl(tmp_path: Path) -> None:
    async with open_keys(tmp_path) as keys:
        await keys.claim(KEY, "a", ttl_s=100)
        await keys.claim(KEY, "b", ttl_s=10_000)
    async with open_keys(tmp_path, 1e9 + 99) as keys:
        assert await keys.claim(KEY, "b", ttl_s=100) == "a"
    async with open_keys(tmp_path, 1e9 + 100) as keys:
        assert await keys.claim(KEY, "b", ttl_s=100) == "b"


async def test_expired_idempotency_keys_are_pruned(tmp_path: Path) -> None:
    async with open_keys(tmp_path) as keys:
        for number in range(20):
            await keys.claim(b"%032d" % number, "a", ttl_s=100)
    async with open_keys(tmp_path, 1e9 + 101) as keys:
        await keys.claim(KEY, "b", ttl_s=100)
    assert sqlite3.connect(tmp_path / "claims.db").execute("SELECT owner FROM claims").fetchall() == [("b",)]


def test_each_idempotency_key_has_one_owner_after_processes_are_killed(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    claimants = [
        subprocess.Popen(
            [sys.executable, "-c", _CLAIMANT, str(tmp_path), f"owner {number}"], cwd=PROJECT,
            stdout=subprocess.PIPE, text=True,
        )
        for number in range(3)
    ]  # fmt: skip
    had = []
    for claimant in claimants:
        assert claimant.stdout is not None
        had.append(set(map(int, claimant.stdout.readline().split())))
    for claimant in claimants:
        claimant.kill()
        claimant.communicate()
    assert sorted(number for numbers in had for number in numbers) == list(range(100))

    async def whose() -> list[str]:
        async with open_keys(tmp_path, 0) as keys:
            return [await keys.claim(b"%032d" % number, "late", ttl_s=100) for number in range(100)]

    for number, owner in enumerate(asyncio.run(whose())):
        assert number in had[int(owner.removeprefix("owner "))]


async def test_unusable_directory_fails_claims_until_fixed(tmp_path: Path) -> None:
    directory = tmp_path / "file"
    directory.write_text("no folder")
    async with open_keys(directory) as keys:
        for _ in range(2):
            with pytest.raises(BrokerUnavailable):
                await keys.claim(KEY, "a", ttl_s=9)
        directory.unlink()
        assert await keys.claim(KEY, "a", ttl_s=9) == "a"


async def test_newer_file_format_is_a_config_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalogue, "IDEMPOTENCY_DB", replace(catalogue.IDEMPOTENCY_DB, format_version=2))
    async with open_keys(tmp_path) as keys:
        await keys.claim(KEY, "a", ttl_s=9)
    monkeypatch.undo()
    async with open_keys(tmp_path) as keys:
        for opening in (keys.start, lambda: keys.claim(KEY, "a", ttl_s=9)):
            with pytest.raises(ConfigError, match="newer"):
                await opening()


async def test_unused_idempotency_key_store_creates_no_files(tmp_path: Path) -> None:
    async with open_keys(tmp_path / "keys") as keys:
        await keys.start()
    assert not (tmp_path / "keys").exists()


async def test_backlog_of_expired_keys_is_pruned_without_waiting_for_the_interval(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "StoreSpec", lambda **spec: StoreSpec(**spec | {"prune_interval_s": 86400}))
    async with open_keys(tmp_path) as keys:
        await asyncio.gather(*(keys.claim(b"%032d" % number, "owner", ttl_s=1) for number in range(3500)))
    async with open_keys(tmp_path, now=2e9) as keys:
        await keys.start()
        with closing(sqlite3.connect(tmp_path / "claims.db")) as connection:
            await until(lambda: connection.execute("SELECT count(*) FROM claims").fetchall() == [(0,)])
