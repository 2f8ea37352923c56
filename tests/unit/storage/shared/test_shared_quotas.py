"""Sender quotas on three hosts, against a real PostgreSQL."""

import asyncio
import contextlib

import pytest

from mtaq.model.errors import BrokerUnavailable
from mtaq.storage.quotas.local import Quota, QuotaExceeded, QuotaStore, QuotaUsage
from mtaq.storage.quotas.shared import SharedQuotaStore
from mtaq.storage.quotas.shares import UsageSnapshot, reserve_for_other_hosts
from tests.support.database_link import database_links, wait_for_no_rows
from tests.support.waiting import until

ADA = Quota("user ada", per_hour=0, per_day=30)


@pytest.fixture
async def links(postgresql, monkeypatch):
    monkeypatch.setattr("mtaq.storage.postgresql.database.RECONNECT_INTERVAL_S", 0.02)
    monkeypatch.setattr("mtaq.storage.postgresql.expiry.INTERVAL_S", 0.1)
    async with database_links(postgresql.create_database()) as opened:
        yield opened


@pytest.fixture
async def hosts(links, tmp_path, monkeypatch):
    """Stores that are not started, so that the tests decide when they sync."""
    monkeypatch.setattr("mtaq.storage.quotas.shared.SILENT_AFTER_S", 500.0)
    monkeypatch.setattr("mtaq.storage.quotas.shared.CONFIRMATION_POLL_S", 0.01)
    monkeypatch.setattr("mtaq.storage.quotas.shared.TIMEOUT_S", 60.0)
    stores = [
        SharedQuotaStore(tmp_path / str(number), link.database, has_quotas=lambda: True)
        for number, link in enumerate(links)
    ]
    yield stores
    for store in stores:
        await store.close()


async def sync(*stores):
    for store in stores * 3:  # each joins, confirms that it has seen the others, and sees their confirmations
        await store._sync()


@contextlib.asynccontextmanager
async def syncing(*stores):
    """Keep syncing during the block, as started stores do."""

    async def keep_syncing():
        while not is_done:
            for store in stores:
                await store._sync()
            await asyncio.sleep(0.01)

    is_done, task = False, asyncio.create_task(keep_syncing())
    try:
        yield
    finally:
        is_done = True
        await task


async def backdate(link, seconds):
    """Make it look as if everything in the database had happened earlier, except for the quota windows."""
    for table, columns in (("hosts", ["seen_at"]), ("readers", ["joined_at", "read_at"]), ("usage", ["changed_at"])):
        changes = ", ".join(f"{column} = {column} - interval '{seconds} s'" for column in columns)
        await link.database.query(f"UPDATE mtaq_quota_{table} SET {changes}")


async def count_accepted(store, quota=ADA, tries=40):
    results = await asyncio.gather(*(store.charge(quota, 1) for _ in range(tries)), return_exceptions=True)
    assert {type(result) for result in results if isinstance(result, Exception)} <= {QuotaExceeded}
    return sum(not isinstance(result, Exception) for result in results)


async def test_old_usage_expires_from_quota_windows_and_is_deleted(hosts, links):
    database = links[0].database
    await hosts[0].charge(ADA, 15)
    await database.query("UPDATE mtaq_quota_usage SET minute = minute - 61")
    assert await hosts[1].usage(ADA) == (0, 15)
    await database.query("UPDATE mtaq_quota_usage SET minute = minute - 1380")
    assert await hosts[1].usage(ADA) == (0, 0)
    hosts[1].start()
    await wait_for_no_rows(database, "SELECT FROM mtaq_quota_usage")


async def test_locally_counted_quota_usage_is_added_to_the_database_once(hosts, links, tmp_path):
    local = QuotaStore(tmp_path / "0")
    await local.charge(ADA, 12)
    await local.close()
    for _ in range(2):
        restarted = SharedQuotaStore(tmp_path / "0", links[0].database, has_quotas=lambda: True)
        await sync(restarted)
        await restarted.close()
    async with syncing(hosts[1]):
        assert await count_accepted(hosts[1]) == 18


async def test_hosts_share_half_of_remaining_quota_during_database_outage(hosts, links):
    await hosts[0].charge(ADA, 6)
    for tries, expected in ((1, 1), (40, 2)):  # the share is 4 at first, and 3 once the others' usage is known
        await sync(*hosts)
        for link in links:
            link.cut()
        assert [await count_accepted(store, tries=tries) for store in hosts] == [expected] * 3
        for link in links:
            await link.restore()
    assert (await hosts[0].usage(ADA)).exceeded_limit(ADA, 1)
    async with syncing(*hosts):
        await until(lambda: all(store._failed_at is None for store in hosts))
        assert await count_accepted(hosts[0]) == 15
    assert await hosts[2].all_usage() == {ADA.account: (30, 30)}


async def test_outage_just_after_a_burst_does_not_exceed_the_quota(hosts, links):
    """The other hosts have not seen the burst, so they use the shares that they had before it."""
    await sync(*hosts)
    burst = asyncio.create_task(count_accepted(hosts[0]))
    await wait_for_no_rows(links[1].database, "SELECT FROM mtaq_quota_usage HAVING coalesce(sum(recipients), 0) < 30")
    await until(lambda: hosts[0]._get_snapshot(ADA).total.day == 30)
    for link in links:
        link.cut()
    accepted = [await burst, await count_accepted(hosts[1]), await count_accepted(hosts[2])]
    assert all(accepted)
    assert sum(accepted) <= 30
    for link in links:
        await link.restore()
    await sync(*hosts)
    assert (await hosts[0].all_usage())[ADA.account].day == sum(accepted)  # the charges that were waiting are refunded


async def test_pending_quota_check_counts_usage_that_another_host_uploads_meanwhile(hosts, links):
    await sync(*hosts)
    links[2].cut()
    assert await count_accepted(hosts[2]) == 5
    charge = asyncio.create_task(hosts[0].charge(ADA, 26))
    await until(lambda: hosts[0]._get_snapshot(ADA).total.day == 26)
    await links[2].restore()
    async with syncing(*hosts):
        with pytest.raises(QuotaExceeded):
            await charge
        await hosts[0].charge(ADA, 25)


async def test_quota_charge_stops_waiting_for_unresponsive_host(hosts, links):
    await sync(*hosts)
    charge = asyncio.create_task(hosts[0].charge(ADA, 16))
    await until(lambda: hosts[0]._get_snapshot(ADA).total.day == 16)
    await backdate(links[1], 501)
    with pytest.raises(QuotaExceeded):
        await charge
    await hosts[0].charge(ADA, 15)


async def test_quota_share_stays_reserved_for_unreachable_host(hosts, links):
    await hosts[0].charge(ADA, 6)
    await backdate(links[0], 6)
    await sync(*hosts)
    links[2].cut()
    await backdate(links[0], 501)
    await sync(*hosts[:2])
    assert await count_accepted(hosts[0]) == 12
    assert (await hosts[1].usage(ADA)).exceeded_limit(ADA, 1)
    assert await count_accepted(hosts[2]) == 4
    await links[2].restore()
    await sync(*hosts)
    async with syncing(*hosts):
        assert await count_accepted(hosts[0]) == 8


async def test_reconnecting_repeatedly_does_not_renew_a_hosts_quota_share(hosts, links):
    await sync(*hosts)
    accepted = []
    for _ in range(3):
        links[0].cut()
        accepted.append(await count_accepted(hosts[0]))
        await links[0].restore()
        await sync(hosts[0])
    assert accepted == [5, 0, 0]


async def test_new_host_gets_no_quota_share_until_others_have_reduced_theirs(hosts, links):
    await sync(*hosts[:2])
    await sync(hosts[2])
    links[2].cut()
    with pytest.raises(BrokerUnavailable):
        await hosts[2].charge(ADA, 1)


async def test_restarted_process_takes_over_quota_share_of_its_predecessor(hosts, links, tmp_path):
    await sync(*hosts[:2])
    hosts[0]._number_lock.unlock(0)  # as when it is killed
    await backdate(links[0], 501)
    restarted = SharedQuotaStore(tmp_path / "0", links[0].database, has_quotas=lambda: True)
    await sync(restarted, hosts[1])
    async with syncing(restarted, hosts[1]):
        assert await count_accepted(restarted) == 30
    await restarted.close()


async def test_quota_share_expires_for_dead_host_but_not_during_database_outage(hosts, links):
    await sync(*hosts[:2])
    await backdate(links[0], 601)
    await sync(hosts[0])
    assert await count_accepted(hosts[0]) == 15
    hosts[0]._connected_at -= 601
    await sync(hosts[0])
    async with syncing(hosts[0]):
        assert await count_accepted(hosts[0]) == 15


async def test_host_running_previous_release_gets_a_quota_share(hosts, links):
    await sync(hosts[0])
    await links[0].database.query("INSERT INTO mtaq_quota_hosts VALUES (1, now())")
    await backdate(links[0], 501)
    await sync(hosts[0])
    assert await count_accepted(hosts[0]) == 15
    await links[0].database.query("UPDATE mtaq_quota_hosts SET seen_at = now()")
    await sync(hosts[0])
    links[0].cut()
    assert await count_accepted(hosts[0]) == 15 // 2 // 2


async def test_quota_charge_survives_hung_database_and_is_uploaded_later(hosts, links, tmp_path, monkeypatch):
    monkeypatch.setattr("mtaq.storage.quotas.shared.TIMEOUT_S", 0.1)
    monkeypatch.setattr("mtaq.storage.quotas.shared.SYNC_INTERVAL_S", 0.02)
    store = SharedQuotaStore(tmp_path / "impatient", links[0].database, has_quotas=lambda: True)
    await sync(store)
    links[0].freeze()
    assert await store.usage(ADA) == (0, 15)  # only half of the quota is for outages
    assert not (await store.charge(ADA, 5)).is_shared
    store.start()
    await links[0].restore()
    await wait_for_no_rows(links[1].database, "SELECT FROM mtaq_quota_usage HAVING sum(recipients) IS DISTINCT FROM 5")
    await until(lambda: store._failed_at is None)
    await store.close()


async def test_host_that_never_read_quota_usage_accepts_nothing_during_outage(hosts, links):
    links[0].cut()
    with pytest.raises(BrokerUnavailable):
        await hosts[0].charge(ADA, 1)


@pytest.mark.parametrize(
    ("total", "uploaded", "minute", "available"),
    [(0, 0, 0, 5), (25, 0, 0, 0), (17, 5, 60, 3), (40, 5, 0, 0), (30, 0, 61, 5)],
)
def test_quota_available_to_a_host_during_database_outage_is_a_share_of_the_remainder(
    total, uploaded, minute, available
):
    snapshot = UsageSnapshot(QuotaUsage(total, total), QuotaUsage(uploaded, uploaded), minute=0).at(minute)
    assert 30 - reserve_for_other_hosts(Quota("user ada", 30, 0), snapshot, 3).hour == available


@pytest.mark.parametrize(("error_minutes", "usage"), [(720, (5, 5)), (21 * 1440, (0, 0))])
async def test_future_dated_quota_usage_is_corrected_after_clock_error(hosts, links, error_minutes, usage):
    query = links[0].database.query
    await hosts[0].charge(ADA, 5)
    await query("UPDATE mtaq_quota_usage SET minute = minute + %s", [error_minutes])
    await backdate(links[0], -60 * error_minutes)
    await sync(hosts[0])
    assert await hosts[0].usage(ADA) == usage
    await query("UPDATE mtaq_quota_usage SET minute = minute - 1441")
    assert await hosts[0].usage(ADA) == (0, 0)
    links[0].cut()
    await hosts[0].charge(ADA, 1)  # the host still has its share for an outage
