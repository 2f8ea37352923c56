"""API requests with an Idempotency-Key on three consoles, against a real PostgreSQL."""

import asyncio

import pytest

from mtaq.storage.api_requests.local import RequestStore
from mtaq.storage.api_requests.shared import SharedRequestStore
from tests.support.database_link import database_links, wait_for_no_rows
from tests.unit.storage.contracts.test_api_requests_contract import RESPONSE, begin


@pytest.fixture
async def links(postgresql, monkeypatch):
    monkeypatch.setattr("mtaq.storage.postgresql.database.RECONNECT_INTERVAL_S", 0.02)
    monkeypatch.setattr("mtaq.storage.postgresql.expiry.INTERVAL_S", 0.1)
    async with database_links(postgresql.create_database()) as opened:
        yield opened


@pytest.fixture
async def consoles(links, tmp_path):
    stores = [
        SharedRequestStore(tmp_path / str(number), link.database, ttl_s=1000) for number, link in enumerate(links)
    ]
    yield stores
    for store in stores:
        await store.close()


async def test_api_request_may_run_again_after_its_idempotency_key_expires(consoles, links):
    assert await begin(consoles[1]) is None
    await links[0].database.query("UPDATE mtaq_api_requests SET expires_at = now()")
    assert await begin(consoles[2]) is None
    await consoles[1].discard(b"id")
    assert await begin(consoles[0]) == 409


async def test_locally_stored_idempotent_requests_are_replayed_and_later_deleted(
    consoles, links, tmp_path, monkeypatch
):
    monkeypatch.setattr("mtaq.storage.api_requests.shared.UPLOAD_PAGE_SIZE", 1)
    local = RequestStore(tmp_path / "0", ttl_s=1000)
    for request_id in (b"done", b"legacy", b"interrupted"):
        await begin(local, request_id)
    for request_id in (b"done", b"legacy"):
        await local.finish(request_id, RESPONSE)
    await local.close()
    assert await begin(consoles[0], b"done") == RESPONSE
    assert await begin(consoles[1], b"renamed", b"normalised body", b"legacy") == RESPONSE
    assert await begin(consoles[1], b"interrupted") == 409
    await links[0].database.query("UPDATE mtaq_api_requests SET expires_at = now()")
    consoles[1].start()
    await wait_for_no_rows(links[0].database, "SELECT FROM mtaq_api_requests")


async def test_database_outage_rejects_new_requests_and_loses_no_response(consoles, links):
    await begin(consoles[0], b"running")
    links[0].freeze()
    unconfirmed = asyncio.create_task(begin(consoles[0], b"unconfirmed"))
    await wait_for_no_rows(links[1].database, "SELECT FROM mtaq_api_requests HAVING count(*) < 2")
    links[0].cut()
    assert [await unconfirmed, await begin(consoles[0])] == [503, 503]
    await consoles[0].finish(b"running", RESPONSE)
    await links[0].restore()
    assert await begin(consoles[0]) is None
    assert [await begin(consoles[1], b"running"), await begin(consoles[1], b"unconfirmed")] == [RESPONSE, None]
