"""API requests with an Idempotency-Key, on a single host and in a cluster."""

import asyncio

import pytest

from mtaq.console.api.idempotency import begin_request
from mtaq.console.problems import FieldError
from mtaq.storage.api_requests.local import StoredResponse

RESPONSE = StoredResponse(202, b'{"ids": ["a"]}')


@pytest.fixture
def consoles(new_process):
    return [new_process().stores.open_api_requests() for _ in range(3)]


async def begin(console, request_id=b"id", content=b"body", legacy_id=None):
    """Return the stored response, the status of the error, or None if the request may run."""
    try:
        return await begin_request(console, request_id, content, legacy_id)
    except FieldError as error:
        return error.status


async def test_idempotent_request_runs_on_one_console_and_all_replay_its_response(consoles):
    results = await asyncio.gather(*(begin(console) for console in consoles))
    assert results.count(409) == 2
    await consoles[results.index(None)].finish(b"id", RESPONSE)
    assert [await begin(console) for console in consoles] == [RESPONSE] * 3
    assert await begin(consoles[0], content=b"other") == 422


async def test_retry_of_a_running_request_is_told_that_it_is_in_progress(consoles):
    assert await begin(consoles[0]) is None
    with pytest.raises(FieldError, match="in progress"):
        await begin_request(consoles[0], b"id", b"body")


async def test_responses_survive_restart_and_interrupted_requests_are_not_rerun(new_process, monkeypatch):
    monkeypatch.setattr("mtaq.storage.api_requests.table.RUNNING_FOR_S", 0)
    async with new_process().stores as stores:
        before = stores.open_api_requests()
        assert [await begin(before, name) for name in (b"done", b"begun")] == [None, None]
        await before.finish(b"done", RESPONSE)
    after = new_process().stores.open_api_requests()
    assert await begin(after, b"done") == RESPONSE
    with pytest.raises(FieldError, match="may have completed"):
        await begin_request(after, b"begun", b"body")


async def test_api_request_may_run_again_after_it_is_discarded(consoles):
    assert await begin(consoles[0]) is None
    await consoles[0].discard(b"id")
    assert await begin(consoles[1]) is None


async def test_secret_of_new_api_token_is_not_stored_with_the_response(consoles):
    with_token = StoredResponse(200, b'{"token": "secret"}')
    await begin(consoles[0])
    await consoles[0].finish(b"id", with_token)
    assert await begin(consoles[0]) == with_token
    assert await begin(consoles[1]) == StoredResponse(200, b'{"token": null}')


async def test_idempotent_api_request_stored_by_an_older_version_is_recognised(consoles):
    """A retry across an upgrade must not send the mail twice."""
    await begin(consoles[0], b"old name")
    await consoles[0].finish(b"old name", RESPONSE)
    assert await begin(consoles[1], b"new name", b"normalised body", b"old name") == RESPONSE
