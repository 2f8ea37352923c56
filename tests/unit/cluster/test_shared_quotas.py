"""Sender quotas on three hosts, against a real PostgreSQL."""

import asyncio

import pytest

from mtaq.broker.quotas import Quota, QuotaExceeded, QuotaStore, QuotaUsage
from mtaq.cluster.quota_shares import HostCounts, UsageSnapshot, count_hosts, reserve_for_other_hosts
from mtaq.cluster.quotas import SharedQuotaStore
from mtaq.model.errors import BrokerUnavailable
from tests.support.database_link import database_links, wait_for_no_rows
from tests.support.patience import until

ADA = Quota("user ada", per_hour=0, per_day=30)


@pytest.fixture
async def links(postgresql, monkeypatch):
    monkeypatch.setattr("mtaq.cluster.database.RECONNECT_INTERVAL_S", 0.02)
    monkeypatch.setattr("mtaq.cluster.expiry.INTERVAL_S", 0.1)
    async with database_links(postgresql.create_database()) as opened:
        yield opened


@pytest.fixture
async def hosts(links, tmp_path, monkeypatch):
    """Stores that are not started, so that the tests decide when they sync."""
    monkeypatch.setattr("mtaq.cluster.quota_shares.SILENT_AFTER_S", 500.0)
    monkeypatch.setattr("mtaq.cluster.quotas.TIMEOUT_S", 60.0)
    stores = [
        SharedQuotaStore(tmp_path / str(number), link.database, has_quotas=lambda: True)
        for number, link in enumerate(links)
    ]
    yield stores
    for store in stores:
        await store.close()


async def sync(*stores):
    for store in stores * 2:  # twice, so that each sees the others' reports
        await store._sync()


async def count_accepted(store, quota=ADA, tries=40):
    results = await asyncio.gather(*(store.charge(quota, 1) for _ in range(tries)), return_exceptions=True)
    assert {type(result) for result in results if isinstance(result, Exception)} <= {QuotaExceeded}
    return sum(not isinstance(result, Exception) for result in results)


async def test_hosts_use_a_quota_fully_and_never_exceed_it(hosts):
    hourly = Quota("token é\0", per_hour=17, per_day=100)

    async def keep_charging(store, quota):
        return sum([await count_accepted(store, quota, tries=2) for _ in range(15)])

    counts = await asyncio.gather(*(keep_charging(store, quota) for quota in (ADA, hourly) for store in hosts))
    assert (sum(counts[:3]), sum(counts[3:])) == (30, 17)
    assert await hosts[1].all_usage() == {ADA.account: (30, 30), hourly.account: (17, 17)}
    with pytest.raises(QuotaExceeded, match=r"17 .*hour"):
        await hosts[0].charge(hourly, 1)


async def test_charges_are_all_or_nothing_and_can_be_refunded(hosts):
    charge = await hosts[0].charge(ADA, 20)
    with pytest.raises(QuotaExceeded):
        await hosts[1].charge(ADA, 11)
    assert await hosts[2].usage(ADA) == (20, 20)
    hosts[0].refund(charge)
    await hosts[0].charge(ADA, 30)


async def test_usage_leaves_the_windows_and_is_deleted(hosts, links):
    database = links[0].database
    await hosts[0].charge(ADA, 30)
    await database.query("UPDATE mtaq_quota_usage SET minute = minute - 61")
    assert await hosts[1].usage(ADA) == (0, 30)
    await database.query("UPDATE mtaq_quota_usage SET minute = minute - 1380")
    assert await hosts[1].usage(ADA) == (0, 0)
    hosts[1].start()
    await wait_for_no_rows(database, "SELECT FROM mtaq_quota_usage")


async def test_local_counts_are_added_once(hosts, links, tmp_path):
    local = QuotaStore(tmp_path / "0")
    await local.charge(ADA, 12)
    await local.close()
    for _ in range(2):
        restarted = SharedQuotaStore(tmp_path / "0", links[0].database, has_quotas=lambda: True)
        await sync(restarted)
        await restarted.close()
    assert await count_accepted(hosts[1]) == 18


async def test_hosts_share_the_rest_during_outages(hosts, links):
    await sync(*hosts)
    await hosts[0].charge(ADA, 12)
    for tries, expected in ((2, 2), (40, 4)):  # 18 are left for the first outage, and 12 for the second
        await sync(*hosts)
        for link in links:
            link.cut()
        assert [await count_accepted(store, tries=tries) for store in hosts] == [expected] * 3
        for link in links:
            await link.restore()
    assert (await hosts[0].usage(ADA)).exceeded_limit(ADA, 1)
    await sync(hosts[0])
    assert await count_accepted(hosts[0]) == 0  # although the others have not uploaded yet
    await sync(*hosts)
    assert await hosts[2].all_usage() == {ADA.account: (30, 30)}


async def test_connected_hosts_keep_the_share_of_a_silent_host_free(hosts, links):
    await sync(*hosts)
    links[2].cut()
    await links[0].database.query("UPDATE mtaq_quota_hosts SET seen_at = now() - interval '501 s'")
    await hosts[1]._sync()
    await sync(hosts[0])
    assert await count_accepted(hosts[0]) == 20
    assert await count_accepted(hosts[2], tries=4) == 4
    await links[2].restore()
    await sync(hosts[2], hosts[0])
    assert await count_accepted(hosts[0]) == 6


async def test_a_hung_database_does_not_hang_a_charge_and_the_usage_follows(hosts, links, tmp_path, monkeypatch):
    monkeypatch.setattr("mtaq.cluster.quotas.TIMEOUT_S", 0.1)
    monkeypatch.setattr("mtaq.cluster.quotas.SYNC_INTERVAL_S", 0.02)
    store = SharedQuotaStore(tmp_path / "impatient", links[0].database, has_quotas=lambda: True)
    await sync(store)
    links[0].freeze()
    assert await store.usage(ADA) == (0, 0)
    assert not (await store.charge(ADA, 5)).is_shared
    store.start()
    await links[0].restore()
    await wait_for_no_rows(links[1].database, "SELECT FROM mtaq_quota_usage HAVING sum(recipients) IS DISTINCT FROM 5")
    await until(lambda: store._failed_at is None)
    await store.close()


async def test_a_host_that_never_read_the_usage_accepts_nothing(hosts, links):
    links[0].cut()
    with pytest.raises(BrokerUnavailable):
        await hosts[0].charge(ADA, 1)


@pytest.mark.parametrize(
    ("total", "uploaded", "minute", "available"),
    [(0, 0, 0, 10), (28, 0, 0, 0), (12, 5, 60, 5 + 6), (40, 15, 0, 5), (30, 0, 61, 10)],
)
def test_the_local_counts_may_reach_the_uploaded_usage_plus_a_share(total, uploaded, minute, available):
    snapshot = UsageSnapshot(QuotaUsage(total, total), QuotaUsage(uploaded, uploaded), minute=0).at(minute)
    assert 30 - reserve_for_other_hosts(Quota("user ada", 30, 0), snapshot, HostCounts(3)).hour == available


def test_hosts_fall_silent_and_then_lose_their_share():
    assert count_hosts([1, 3, 30, 700], connected_s=9000, outage_s=700) == HostCounts(total=4, silent=1)
    assert count_hosts([1, 3, 30, 700], connected_s=2, outage_s=700) == HostCounts(total=5, silent=3)
