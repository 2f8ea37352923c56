"""Quota counts: sliding windows, refunds, persistence and concurrent processes."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from mtaq.model.errors import BrokerUnavailable
from mtaq.storage.quotas.local import Quota, QuotaExceeded, QuotaStore, QuotaUsage

pytestmark = pytest.mark.compiled

ADA = Quota("user ada", per_hour=3, per_day=5)

CHARGE_REPEATEDLY = """
import asyncio, pathlib, sys
from mtaq.storage.quotas.local import Quota, QuotaStore

async def main():
    store, quota = QuotaStore(pathlib.Path(sys.argv[1])), Quota("user ada", 100, 0)
    await store.usage(quota)
    print(flush=True)
    sys.stdin.read()
    results = []
    for _ in range(30):
        results += await asyncio.gather(store.charge(quota, 1), store.charge(quota, 1), return_exceptions=True)
    print(sum(not isinstance(result, Exception) for result in results))
    await store.close()

asyncio.run(main())
"""


async def test_charges_expire_from_hourly_and_daily_windows(tmp_path: Path) -> None:
    now = start = 1_000_000 * 60 + 59
    store = QuotaStore(tmp_path, clock=lambda: now)
    await store.charge(ADA, 2)
    with pytest.raises(QuotaExceeded, match="hour"):
        await store.charge(ADA, 2)
    await store.charge(ADA, 1)
    await store.charge(ADA._replace(account="token ada"), 3)
    now = start + 3600
    assert await store.usage(ADA) == QuotaUsage(hour=3, day=3)
    now += 60
    await store.charge(ADA, 2)
    now = start + 86_400
    with pytest.raises(QuotaExceeded, match="day"):
        await store.charge(ADA, 1)
    now += 60
    assert await store.all_usage() == {"user ada": QuotaUsage(hour=0, day=2)}
    await store.close()


async def test_reading_unused_quota_store_creates_no_files(tmp_path: Path) -> None:
    store = QuotaStore(tmp_path)
    assert await store.all_usage() == {}
    assert list(tmp_path.iterdir()) == []
    await store.close()


async def test_unusable_quota_directory_is_a_temporary_error(tmp_path: Path) -> None:
    """The store recovers without a restart."""
    (tmp_path / "quotas").touch()
    store = QuotaStore(tmp_path)
    with pytest.raises(BrokerUnavailable):
        await store.charge(ADA, 1)
    (tmp_path / "quotas").unlink()
    await store.charge(ADA, 3)
    await store.close()


async def test_concurrent_processes_never_exceed_shared_quota(tmp_path: Path) -> None:
    """Three processes that try 180 charges at once get exactly the 100 that fit."""
    pipe = asyncio.subprocess.PIPE
    command = (sys.executable, "-c", CHARGE_REPEATEDLY, str(tmp_path))
    processes = [await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe) for _ in range(3)]
    for process in processes:
        await process.stdout.readline()
    for process in processes:
        process.stdin.close()
    assert sum([int((await process.communicate())[0]) for process in processes]) == 100


@pytest.mark.parametrize("error_s", [600, 12 * 3600, 21 * 86_400])
async def test_clock_correction_blocks_sender_no_longer_than_quota_period(tmp_path, error_s):
    start = 1_000_000 * 60
    now = start + error_s
    store, daily = QuotaStore(tmp_path, clock=lambda: now), Quota("user ada", per_hour=0, per_day=3)
    await store.charge(daily, 3)
    now = start
    if error_s < 86_400:  # setting the clock back a little does not reset the quota
        with pytest.raises(QuotaExceeded):
            await store.charge(daily, 1)
    now = start + 86_400 + 60
    await store.charge(daily, 3)
    now = start + max(error_s, 3 * 86_400)
    assert await store.usage(daily) == QuotaUsage()
    await store.close()
