"""A request with an Idempotency-Key is carried out once, and what is not known is never guessed."""

from __future__ import annotations

from pathlib import Path

import pytest
from starlette.testclient import TestClient

from mtaq.config import load
from mtaq.console.api.idempotency_store import IdempotencyStore, StoredResponse
from mtaq.console.app import create_app
from mtaq.console.console import Console
from mtaq.console.problems import FieldError
from tests.unit.receive.fakes import event_log

KEY = {"Idempotency-Key": "a"}


@pytest.fixture
def client(tmp_path: Path) -> TestClient:
    """Make a program that asks."""
    options = {
        "data-directory": tmp_path,
        "run-directory": tmp_path,
        "rabbitmq-address": f"embedded://{tmp_path}/queue",
    }
    settings = load(path=None, environ={}, overrides=[f"--{key}={value}" for key, value in options.items()])
    events, _ = event_log()
    return TestClient(create_app(Console(settings, events), events), base_url="http://localhost")


def test_a_token_is_made_once(client: TestClient, tmp_path: Path) -> None:
    """The second request gets it as well: its answer may have been lost on the way. No file has it."""
    first, second = (client.post("/api/v1/tokens", json={"name": "x"}, headers=KEY) for _ in range(2))
    assert first.json() == second.json()
    assert len(client.get("/api/v1/tokens").json()["rows"]) == 1
    token = first.json()["token"].encode()
    assert not any(token in file.read_bytes() for file in tmp_path.iterdir() if file.is_file())


def test_another_request_needs_another_key(client: TestClient) -> None:
    """Else it would seem to be done."""
    assert client.post("/api/v1/pauses", json={"all": True}, headers=KEY).status_code == 200
    refused = client.post("/api/v1/pauses", json={"domain": "example.com"}, headers=KEY)
    assert (refused.status_code, refused.json()["field"]) == (422, "Idempotency-Key")


def test_what_was_refused_may_be_sent_again(client: TestClient) -> None:
    """Nothing was done, so nothing is remembered."""
    for _ in range(2):
        assert client.post("/api/v1/throttles", json={"connections": "many"}, headers=KEY).json()["status"] == 422
    assert client.post("/api/v1/throttles", json={"connections": 5}, headers=KEY).status_code == 200


def test_the_answer_outlives_the_console(tmp_path: Path) -> None:
    """What was answered is known after a restart; what was only begun may be done, and is not done again."""
    once = IdempotencyStore(tmp_path / "requests.db", ttl_s=60)
    for name in (b"done", b"begun"):
        assert once.begin(name, b"x") is None
    once.finish(b"done", StoredResponse(200, b'{"ids": ["a"]}'))
    with pytest.raises(FieldError, match="in progress"):
        once.begin(b"begun", b"x")
    after = IdempotencyStore(tmp_path / "requests.db", ttl_s=60)
    assert after.begin(b"done", b"x") == StoredResponse(200, b'{"ids": ["a"]}')
    with pytest.raises(FieldError, match="may have completed"):
        after.begin(b"begun", b"x")


def test_every_request_that_makes_something_takes_a_key(client: TestClient) -> None:
    """A test of entries makes nothing, and an import may be sent again as it is."""
    paths = client.get("/api/v1/openapi.json").json()["paths"]
    without = [
        path
        for path, methods in paths.items()
        if "post" in methods
        and not any(each["name"] == "Idempotency-Key" for each in methods["post"].get("parameters", ()))
    ]
    assert [path for path in without if not path.endswith(("/test", "/import"))] == []


def test_a_request_stored_by_an_older_version_is_recognised(tmp_path: Path) -> None:
    """A retry across an upgrade must not send the mail twice."""
    once, answer = IdempotencyStore(tmp_path / "requests.db", ttl_s=3600), StoredResponse(202, b"{}")
    once.begin(b"old name", b"body")
    once.finish(b"old name", answer)
    assert once.begin(b"new name", b"normalised body", b"old name") == answer


def test_expired_responses_are_deleted(tmp_path: Path) -> None:
    """They may contain addresses, so they must not wait for their key to be used again."""
    store = IdempotencyStore(tmp_path / "requests.db", ttl_s=0)
    store.begin(b"a", b"{}")
    store.finish(b"a", StoredResponse(200, b'{"to": "ann@example.com"}'))
    store.delete_expired()
    assert not any(b"ann@example.com" in path.read_bytes() for path in tmp_path.iterdir())
