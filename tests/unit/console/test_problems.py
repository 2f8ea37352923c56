"""What programs are told that send something wrong: the field, and what to write instead."""

from __future__ import annotations

from typing import Any

import pytest
from starlette.testclient import TestClient

MAIL = {"envelope": "me@example.org", "recipient": "you@example.com", "mime": "Subject: x\r\n\r\nx\r\n"}


@pytest.mark.parametrize(
    ("given", "field", "said"),
    [
        ({"json": {"domain": "a.example", "expires": "1h"}}, "expires", "expires_at"),
        ({"json": {"domain": "a.example", "all": "perhaps"}}, "all", "boolean"),
        ({"json": {}}, "", "what to pause, or use “all”"),
        ({"content": b"{bad", "headers": {"Content-Type": "application/json"}}, "", "not JSON"),
        ({"data": {"domain": "a.example"}}, "", "Content-Type: application/json"),
        ({"content": b'{"domain": "a.example"}'}, "", "Content-Type: application/json"),
    ],
)
def test_a_wrong_request_is_answered_with_a_right_one(
    client: TestClient, given: dict[str, Any], field: str, said: str
) -> None:
    """Wrong types, misspelt names, no JSON, and what curl sends unless it is told otherwise."""
    answer = client.post("/api/v1/pauses", **given)
    assert answer.status_code == 422
    assert said in answer.json()["detail"]
    assert answer.json().get("field", "") == field


@pytest.mark.parametrize(
    ("wrong", "field"),
    [
        ({"recipient": "nobody"}, "recipient"),
        ({"envelope": "me@"}, "envelope"),
        ({"recipient": ["a@b.c", "d@b.c"]}, "recipient"),
    ],
)
def test_an_address_that_is_none_is_refused_at_once(client: TestClient, wrong: dict[str, Any], field: str) -> None:
    """Not accepted first and failed later, where nobody looks."""
    assert client.post("/api/v1/inject?dry_run=1", json=MAIL).status_code == 202
    answer = client.post("/api/v1/inject?dry_run=1", json=MAIL | wrong)
    assert (answer.status_code, answer.json()["field"]) == (422, field)


def test_the_form_says_it_at_the_field(client: TestClient) -> None:
    """A person who writes a message keeps what was typed."""
    answer = client.post("/inject", data={"sender": "me@example.org", "recipient": "nobody", "text": "Hello there"})
    assert answer.status_code == 422
    assert 'id="recipient-error"' in answer.text
    assert "Hello there" in answer.text
