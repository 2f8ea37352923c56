"""API and form validation errors."""

from __future__ import annotations

from typing import Any

import pytest
from starlette.testclient import TestClient

MAIL = {"envelope": "me@example.org", "recipient": "you@example.com", "mime": "Subject: x\r\n\r\nx\r\n"}


@pytest.mark.parametrize(
    ("given", "field", "expected_text"),
    [
        ({"json": {"domain": "a.example", "expires": "1h"}}, "expires", "expires_at"),
        ({"json": {"domain": "a.example", "all": "perhaps"}}, "all", "boolean"),
        ({"json": {}}, "", "what to pause, or use “all”"),
        ({"content": b"{bad", "headers": {"Content-Type": "application/json"}}, "", "not JSON"),
        ({"data": {"domain": "a.example"}}, "", "Content-Type: application/json"),
        ({"content": b'{"domain": "a.example"}'}, "", "Content-Type: application/json"),
    ],
)
def test_invalid_request_error_names_field_and_expected_form(
    client: TestClient, given: dict[str, Any], field: str, expected_text: str
) -> None:
    answer = client.post("/api/v1/pauses", **given)
    assert answer.status_code == 422
    assert expected_text in answer.json()["detail"]
    assert answer.json().get("field", "") == field


@pytest.mark.parametrize(
    ("wrong", "field"),
    [
        ({"recipient": "nobody"}, "recipient"),
        ({"envelope": "me@"}, "envelope"),
        ({"recipient": ["a@b.c", "d@b.c"]}, "recipient"),
    ],
)
def test_inject_rejects_invalid_address_immediately(client: TestClient, wrong: dict[str, Any], field: str) -> None:
    assert client.post("/api/v1/inject?dry_run=1", json=MAIL).status_code == 202
    answer = client.post("/api/v1/inject?dry_run=1", json=MAIL | wrong)
    assert (answer.status_code, answer.json()["field"]) == (422, field)


def test_inject_form_shows_field_error_and_keeps_input(client: TestClient) -> None:
    answer = client.post("/inject", data={"sender": "me@example.org", "recipient": "nobody", "text": "Hello there"})
    assert answer.status_code == 422
    assert 'id="recipient-error"' in answer.text
    assert "Hello there" in answer.text
