"""API requests with an Idempotency-Key run at most once."""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from starlette.testclient import TestClient

from mtaq.config import load
from mtaq.console.api.idempotency import begin_request
from mtaq.console.app import create_app
from mtaq.console.console import Console
from mtaq.storage.api_requests.local import RequestStore, StoredResponse
from tests.support.waiting import until
from tests.unit.receive.fakes import event_log

KEY = {"Idempotency-Key": "a"}


@pytest.fixture
def client(tmp_path: Path) -> Iterator[TestClient]:
    """Return an API client."""
    options = {
        "data-directory": tmp_path,
        "run-directory": tmp_path,
        "rabbitmq-address": f"embedded://{tmp_path}/queue",
    }
    settings = load(path=None, environ={}, overrides=[f"--{key}={value}" for key, value in options.items()])
    events, _ = event_log()
    with TestClient(create_app(Console(settings, events), events), base_url="http://localhost") as client:
        yield client


def test_repeated_token_request_returns_same_token_without_storing_it(client: TestClient, tmp_path: Path) -> None:
    first, second = (client.post("/api/v1/tokens", json={"name": "x"}, headers=KEY) for _ in range(2))
    assert first.json() == second.json()
    assert len(client.get("/api/v1/tokens").json()["rows"]) == 1
    token = first.json()["token"].encode()
    assert not any(token in file.read_bytes() for file in tmp_path.iterdir() if file.is_file())


def test_reusing_key_for_different_request_is_rejected(client: TestClient) -> None:
    assert client.post("/api/v1/pauses", json={"all": True}, headers=KEY).status_code == 200
    refused = client.post("/api/v1/pauses", json={"domain": "example.com"}, headers=KEY)
    assert (refused.status_code, refused.json()["field"]) == (422, "Idempotency-Key")


def test_key_of_rejected_request_can_be_reused(client: TestClient) -> None:
    for _ in range(2):
        assert client.post("/api/v1/throttles", json={"connections": "many"}, headers=KEY).json()["status"] == 422
    assert client.post("/api/v1/throttles", json={"connections": 5}, headers=KEY).status_code == 200


def test_every_creating_post_endpoint_accepts_idempotency_key(client: TestClient) -> None:
    """The /test and /content endpoints change nothing, and /import is safe to repeat."""
    paths = client.get("/api/v1/openapi.json").json()["paths"]
    without = [
        path
        for path, methods in paths.items()
        if "post" in methods
        and not any(each["name"] == "Idempotency-Key" for each in methods["post"].get("parameters", ()))
    ]
    assert [path for path in without if not path.endswith(("/test", "/import", "/content"))] == []


async def test_idempotent_api_responses_stored_by_previous_release_are_replayed_and_erased_on_expiry(tmp_path):
    path = tmp_path / "requests.db"
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.executescript("""PRAGMA journal_mode = WAL;
            CREATE TABLE requests (number INTEGER PRIMARY KEY, name BLOB UNIQUE NOT NULL, content BLOB NOT NULL,
                ends_at INTEGER NOT NULL, status INTEGER, answer BLOB);
            CREATE INDEX by_expiry ON requests (ends_at)""")
        rows = [(b"kept", 2**40, b"{}"), (b"expired", 0, b'{"to": "ann@example.com"}')]
        for name, ends_at, answer in rows:
            values = name, hashlib.sha256(b"x").digest(), ends_at, answer
            db.execute("INSERT INTO requests VALUES (NULL, ?, ?, ?, 200, ?)", values)
    store = RequestStore(tmp_path, ttl_s=0)

    def is_erased(address):
        return not any(address in file.read_bytes() for file in tmp_path.glob("requests.db*"))

    store.start()
    try:
        await until(lambda: is_erased(b"ann@example.com"))
        assert await begin_request(store, b"kept", b"x") == StoredResponse(200, b"{}")
        assert await begin_request(store, b"expired", b"x") is None
        await store.finish(b"expired", StoredResponse(200, b'{"to": "bob@example.com"}'))
        await until(lambda: is_erased(b"bob@example.com"))
    finally:
        await store.close()
