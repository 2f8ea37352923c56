"""Idempotency keys on three hosts, against a real PostgreSQL."""

import asyncio

import pytest

from mtaq.storage.idempotency.local import IdempotencyKeys
from mtaq.storage.idempotency.shared import SharedIdempotencyKeys
from tests.integration.deliver.test_outcomes import order, relay
from tests.support.database_link import database_links, wait_for_no_rows
from tests.support.delivery import outbox_json

KEYS = [b"%032d" % number for number in range(10)]


@pytest.fixture
async def links(postgresql, monkeypatch):
    monkeypatch.setattr("mtaq.storage.postgresql.database.RECONNECT_INTERVAL_S", 0.02)
    monkeypatch.setattr("mtaq.storage.postgresql.expiry.INTERVAL_S", 0.1)
    async with database_links(postgresql.create_database()) as opened:
        yield opened


@pytest.fixture
async def hosts(links, tmp_path):
    stores = [SharedIdempotencyKeys(tmp_path / str(number), link.database) for number, link in enumerate(links)]
    yield stores
    for store in stores:
        await store.close()


async def test_expired_idempotency_keys_are_deleted_and_none_is_stored_locally(hosts, links, tmp_path):
    await hosts[0].claim(KEYS[0], "a", ttl_s=0)
    await hosts[1].claim(KEYS[1], "b", ttl_s=1000)
    await hosts[2].start()
    await wait_for_no_rows(links[0].database, "SELECT FROM mtaq_idempotency_keys WHERE owner = 'a'")
    assert await hosts[2].claim(KEYS[1], "c", ttl_s=1000) == "b"
    assert list(tmp_path.iterdir()) == []


async def test_idempotency_keys_claimed_in_a_local_store_apply_on_all_hosts(hosts, links, tmp_path, monkeypatch):
    monkeypatch.setattr("mtaq.storage.idempotency.shared.UPLOAD_PAGE_SIZE", 3)
    monkeypatch.setattr("mtaq.storage.idempotency.shared.UPLOAD_RETRY_S", 0.02)
    local = IdempotencyKeys(tmp_path / "0")
    for key in KEYS:
        await local.claim(key, "old", ttl_s=1000)
    await local.claim(b"expired", "old", ttl_s=0)
    await local.close()
    assert await hosts[0].claim(KEYS[5], "new", ttl_s=9) == "old"  # before the upload
    links[0].cut()
    await hosts[0].start()
    await asyncio.sleep(0.05)
    await links[0].restore()
    await wait_for_no_rows(links[1].database, "SELECT FROM mtaq_idempotency_keys HAVING count(*) < 10")
    assert [await hosts[1].claim(key, "new", ttl_s=9) for key in (*KEYS, b"expired")] == ["old"] * 10 + ["new"]


async def test_mail_without_idempotency_key_causes_no_database_query(hosts, links):
    async with relay(keys=hosts[0]) as (harness, mx):
        await harness.deliver(outbox_json())
        assert (len(mx.mail), links[0].sent_bytes) == (1, 0)


async def redeliver_parked(harness):
    for parked in harness.queues.stored.pop("outbox"):
        harness.clock.forward(parked.delay_s)
        copy = parked.queue_message
        assert copy.headers["parked-reason"] == "database"
        assert "results" not in parked.json
        assert await harness.deliver(copy.body, publish_id=copy.publish_id, headers=dict(copy.headers)) == "ack"


@pytest.mark.parametrize(
    "copies", [[("one", "m1"), ("two", "m2")], [(None, "m1"), (None, "m2")], [(None, ""), (None, "")]]
)
async def test_mail_with_idempotency_key_waits_for_database_and_is_sent_once(hosts, links, copies):
    async with relay(keys=hosts[0]) as (harness, mx):
        links[0].cut()
        for message_id, publish_id in copies:
            assert await harness.deliver(order(message_id), publish_id=publish_id) == "ack"
        await redeliver_parked(harness)
        await harness.deliver(outbox_json("eve@example.com"))
        assert len(mx.mail) == 1
        await links[0].restore()
        await redeliver_parked(harness)
        assert (len(mx.mail), harness.result("failure")["result"]) == (2, "invalid")


async def test_retry_after_unconfirmed_key_claim_is_not_treated_as_duplicate(hosts, links):
    await hosts[0].claim(KEYS[0], "connect", ttl_s=1000)
    async with relay(keys=hosts[0]) as (harness, mx):
        links[0].freeze()
        delivery = asyncio.create_task(harness.deliver(order(None), publish_id=""))
        await wait_for_no_rows(links[1].database, "SELECT FROM mtaq_idempotency_keys HAVING count(*) < 2")
        links[0].cut()
        await delivery
        await links[0].restore()
        await redeliver_parked(harness)
        assert len(mx.mail) == 1
