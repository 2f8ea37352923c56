"""Sender quotas while one host is cut off from PostgreSQL for longer than a dead host keeps its share."""

import asyncio
import contextlib
import time

import pytest

from mtaq.broker import open_broker
from mtaq.broker.address import parse_addresses
from mtaq.broker.options import BrokerOptions
from mtaq.model.errors import BrokerUnavailable
from mtaq.storage.quotas.heartbeats import SHARE_TTL_S, QuotaHeartbeats
from mtaq.storage.quotas.shared import SharedQuotaStore
from mtaq.storage.quotas.tables import GONE_AFTER_S
from tests.support.database_link import database_links
from tests.support.waiting import until
from tests.unit.storage.shared.test_shared_quotas import ADA, backdate, count_accepted, sync, syncing


@pytest.fixture
async def cluster(postgresql, rabbitmq, tmp_path, monkeypatch):
    """Two hosts and their database links. They exchange heartbeats, but the tests decide when they sync."""
    monkeypatch.setattr("mtaq.storage.postgresql.database.RECONNECT_INTERVAL_S", 0.02)
    monkeypatch.setattr("mtaq.storage.quotas.heartbeats.INTERVAL_S", 0.5)
    monkeypatch.setattr("mtaq.storage.quotas.shared.SILENT_AFTER_S", 500.0)
    monkeypatch.setattr("mtaq.storage.quotas.shared.TIMEOUT_S", 60.0)
    monkeypatch.setattr(SharedQuotaStore, "_sync_if_needed", lambda self: asyncio.Event().wait())
    async with database_links(postgresql.create_database()) as links, contextlib.AsyncExitStack() as exits:
        hosts = []
        for number, link in enumerate(links[:2]):
            broker = open_broker(BrokerOptions(addresses=parse_addresses(rabbitmq.address)))
            await broker.start()
            exits.push_async_callback(broker.close)
            heartbeats = QuotaHeartbeats(broker, "quota-test")
            hosts.append(
                SharedQuotaStore(tmp_path / str(number), link.database, has_quotas=lambda: True, heartbeats=heartbeats)
            )
            exits.push_async_callback(hosts[-1].close)
            hosts[-1].start()
        await sync(*hosts)
        await until(lambda: all(host._heartbeats.heard_at > 0 for host in hosts))  # both have subscribed
        yield hosts, links


async def skip_ten_minutes(host, link):
    await backdate(link, GONE_AFTER_S + 1)
    host._connected_at -= GONE_AFTER_S + 1
    host._heartbeats.heard_at -= GONE_AFTER_S + 1


async def test_host_cut_off_from_database_keeps_its_quota_share_through_heartbeats(cluster):
    """Each host has a share of every cluster-wide sender quota, which it loses if it seems dead."""
    (connected, cut_off), links = cluster
    links[1].cut()
    assert await count_accepted(cut_off) == 7
    await skip_ten_minutes(connected, links[0])
    skipped_at = time.monotonic()
    await until(lambda: connected._heartbeats.heard_at > skipped_at and cut_off._heartbeats.contact_at > skipped_at)
    await sync(connected)
    async with syncing(connected):
        assert await count_accepted(connected) == 15


async def test_sender_quota_share_of_dead_host_goes_to_surviving_host(cluster):
    (connected, _), links = cluster
    await skip_ten_minutes(connected, links[0])
    await sync(connected)
    async with syncing(connected):
        assert await count_accepted(connected) == 30


async def test_host_whose_share_of_sender_quota_expired_accepts_no_mail_until_database_is_back(cluster):
    (connected, cut_off), links = cluster
    cut_off._heartbeats.contact_at -= SHARE_TTL_S
    links[1].cut()
    cut_at = time.monotonic()
    with pytest.raises(BrokerUnavailable):
        await cut_off.charge(ADA, 1)
    await until(lambda: connected._heartbeats.heard_at > cut_at)
    with pytest.raises(BrokerUnavailable):
        await cut_off.charge(ADA, 1)
    await links[1].restore()
    await sync(connected, cut_off)
    links[1].cut()
    assert await count_accepted(cut_off) == 7
