"""API requests with an Idempotency-Key on three consoles, against a real PostgreSQL."""

import asyncio

import pytest

from mtaq.console.api.idempotency_store import IdempotencyStore, StoredResponse
from mtaq.console.api.shared_idempotency_store import SharedRequests
from mtaq.console.problems import FieldError
from tests.support.database_link import database_links, wait_for_no_rows

RESPONSE = StoredResponse(202, b'{"ids": ["a"]}')


@pytest.fixture
async def links(postgresql, monkeypatch):
    monkeypatch.setattr("mtaq.cluster.database.RECONNECT_INTERVAL_S", 0.02)
    monkeypatch.setattr("mtaq.cluster.expiry.INTERVAL_S", 0.1)
    async with database_links(postgresql.create_database()) as opened:
        yield opened


@pytest.fixture
def consoles(links, tmp_path):
    return [
        SharedRequests(link.database, IdempotencyStore(tmp_path / f"{number}.db", ttl_s=1000), ttl_s=1000)
        for number, link in enumerate(links)
    ]


async def begin(console, request_id=b"id", content=b"body", legacy_id=None):
    """Return the stored response, the status of the error, or None if the request may run."""
    try:
        return await console.begin(request_id, content, legacy_id)
    except FieldError as error:
        return error.status


async def test_idempotent_request_runs_on_one_console_and_all_replay_its_response(consoles):
    results = await asyncio.gather(*(begin(console) for console in consoles))
    assert results.count(409) == 2
    await consoles[results.index(None)].finish(b"id", RESPONSE)
    assert [await begin(console) for console in consoles] == [RESPONSE] * 3
    assert await begin(consoles[0], content=b"other") == 422


async def test_api_request_may_run_again_after_its_idempotency_key_is_discarded_or_expires(consoles, links):
    assert await begin(consoles[0]) is None
    await consoles[0].discard(b"id")
    assert await begin(consoles[1]) is None
    await links[0].database.query("UPDATE mtaq_api_requests SET expires_at = now()")
    assert await begin(consoles[2]) is None
    await consoles[1].discard(b"id")
    assert await begin(consoles[0]) == 409


async def test_secret_of_new_api_token_is_not_stored_with_the_response(consoles):
    with_token = StoredResponse(200, b'{"token": "secret"}')
    await begin(consoles[0])
    await consoles[0].finish(b"id", with_token)
    assert await begin(consoles[0]) == with_token
    assert await begin(consoles[1]) == StoredResponse(200, b'{"token": null}')


async def test_locally_stored_idempotent_requests_are_replayed_and_later_deleted(
    consoles, links, tmp_path, monkeypatch
):
    monkeypatch.setattr("mtaq.console.api.shared_idempotency_store.UPLOAD_PAGE_SIZE", 1)
    local = IdempotencyStore(tmp_path / "0.db", ttl_s=1000)
    for request_id in (b"done", b"legacy", b"interrupted"):
        await local.begin(request_id, b"body")
    for request_id in (b"done", b"legacy"):
        await local.finish(request_id, RESPONSE)
    assert await begin(consoles[0], b"done") == RESPONSE
    assert await begin(consoles[1], b"renamed", b"normalised body", b"legacy") == RESPONSE
    assert await begin(consoles[1], b"interrupted") == 409
    await links[0].database.query("UPDATE mtaq_api_requests SET expires_at = now()")
    job = asyncio.create_task(consoles[1].run())
    await wait_for_no_rows(links[0].database, "SELECT FROM mtaq_api_requests")
    job.cancel()
    await asyncio.wait([job])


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
