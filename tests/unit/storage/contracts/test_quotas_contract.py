"""Sender quotas, on a single host and in a cluster."""

import asyncio

import pytest

from mtaq.storage.quotas.local import Quota, QuotaExceeded

ADA = Quota("user ada", per_hour=0, per_day=30)


@pytest.fixture
async def quotas(new_process, monkeypatch):
    monkeypatch.setattr("mtaq.storage.quotas.shared.SILENT_AFTER_S", 500.0)
    monkeypatch.setattr("mtaq.storage.quotas.shared.SYNC_INTERVAL_S", 0.03)
    monkeypatch.setattr("mtaq.storage.quotas.shared.CONFIRMATION_POLL_S", 0.01)
    all_stores = [new_process().stores for _ in range(3)]
    opened = [stores.open_quotas(has_quotas=lambda: True) for stores in all_stores]
    for stores in all_stores:
        stores.start()
    return opened


async def count_accepted(store, quota, tries):
    results = await asyncio.gather(*(store.charge(quota, 1) for _ in range(tries)), return_exceptions=True)
    assert {type(result) for result in results if isinstance(result, Exception)} <= {QuotaExceeded}
    return sum(not isinstance(result, Exception) for result in results)


async def test_processes_use_a_quota_fully_and_never_exceed_it(quotas):
    hourly = Quota("token é\0", per_hour=17, per_day=100)

    async def keep_charging(store, quota):
        return sum([await count_accepted(store, quota, tries=2) for _ in range(8)])

    counts = await asyncio.gather(*(keep_charging(store, quota) for quota in (ADA, hourly) for store in quotas))
    assert (sum(counts[:3]), sum(counts[3:])) == (30, 17)
    assert await quotas[1].all_usage() == {ADA.account: (30, 30), hourly.account: (17, 17)}
    with pytest.raises(QuotaExceeded, match=r"17 .*hour"):
        await quotas[0].charge(hourly, 1)


async def test_quota_charges_are_atomic_and_can_be_refunded(quotas):
    charge = await quotas[0].charge(ADA, 20)
    with pytest.raises(QuotaExceeded):
        await quotas[1].charge(ADA, 11)
    assert await quotas[2].usage(ADA) == (20, 20)
    quotas[0].refund(charge)
    await quotas[0].charge(ADA, 30)


async def test_charges_and_refunds_survive_a_restart(new_process):
    """Closing writes the pending refund, so the database must be closed after the store."""
    async with new_process().stores as stores:
        store = stores.open_quotas()
        assert await store.all_usage() == {}
        await store.charge(ADA, 1)
        store.refund(await store.charge(ADA, 2))
    assert await new_process().stores.open_quotas().usage(ADA) == (1, 1)
