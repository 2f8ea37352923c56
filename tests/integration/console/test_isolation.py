"""API tokens and domain-restricted users can access only their own data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import httpx2
import pytest

from tests.support.console import ConsoleStack, console_stack
from tests.support.instance import wait_until
from tests.support.waiting import MAX_WAIT_S

MAIL = {"envelope": "ada@example.org", "recipient": "order@example.com", "mime": "Subject: hi\r\n\r\nhi\r\n"}


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsoleStack]:
    """Run one relay for the module."""
    users, roles = "hardcoded://ann:secret,carol:secret", "ann=admin, carol=view@example.com"
    with console_stack(tmp_path_factory.mktemp("console"), www_auth=users, www_roles=roles) as running:
        yield running


@pytest.fixture
def api(relay: ConsoleStack) -> Iterator[httpx2.Client]:
    """Return an API client that is logged in as the administrator."""
    with httpx2.Client(base_url=f"{relay.url}/api/v1/", timeout=MAX_WAIT_S, trust_env=False) as client:
        client.post(f"{relay.url}/login", data={"user": "ann", "password": "secret"})
        yield client


def create_token(api: httpx2.Client, name: str, scope: str) -> dict[str, str]:
    """Create a token and return its request headers."""
    headers = {"Authorization": "Bearer " + api.post("tokens", json={"name": name, "scopes": scope}).json()["token"]}
    wait_until(lambda: api.get("frame", headers=headers).status_code != 401, "the token to be known")
    return headers


def test_api_token_needs_inject_scope_to_set_privileged_properties_such_as_smarthost(api: httpx2.Client) -> None:
    send, inject = create_token(api, "narrow", "send"), create_token(api, "wide", "inject")
    privileged: dict[str, Any] = {
        "smarthost": "relay.example.com", "ips": ["192.0.2.1"], "queues": {"results": "x"}, "message-id": "x",
        "key": "x", "mime": {"attachments": [{"key": "x"}]},
    }  # fmt: skip
    for name, value in privileged.items():
        rejected = api.post("inject?dry_run=true", json=MAIL | {name: value}, headers=send)
        assert (rejected.status_code, rejected.json()["field"].partition(".")[0]) == (403, name)
        assert api.post("inject?dry_run=true", json=MAIL | {name: value}, headers=inject).status_code == 202
    assert api.get("messages", headers=send).status_code == 403


def test_idempotency_keys_are_per_token_and_reuse_with_other_content_is_rejected(
    api: httpx2.Client, relay: ConsoleStack
) -> None:
    for name, scope in (("shop", "send"), ("blog", "inject")):
        headers = create_token(api, name, scope) | {"Idempotency-Key": "order-1"}
        first = api.post("inject", json=MAIL, headers=headers).json()
        assert api.post("inject", json=dict(reversed(MAIL.items())), headers=headers).json() == first
        changed = MAIL | {"recipient": "<order@EXAMPLE.com>", "mime": "Subject: other\r\n\r\n"}
        assert api.post("inject?dry_run=false", json=changed, headers=headers).status_code == 422
    wait_until(lambda: relay.arrivals(MAIL["recipient"]) == 2, "one message per token")


def test_deleting_api_token_closes_its_open_event_stream(api: httpx2.Client) -> None:
    headers = create_token(api, "watcher", "view")
    [token_id] = [row["id"] for row in api.get("tokens").json()["rows"] if row["cells"]["name"] == "watcher"]
    with api.stream("GET", "tail", headers=headers) as stream:
        assert stream.status_code == api.delete(f"tokens/{token_id}").status_code == 200
        lines = stream.iter_lines()
        wait_until(lambda: next(lines, None) is None, "the stream to end")


def test_domain_restricted_user_sees_no_other_domains_recipients_in_tail_or_trace(
    api: httpx2.Client, relay: ConsoleStack
) -> None:
    api.post(f"{relay.url}/login", data={"user": "carol", "password": "secret"})
    with api.stream("GET", "tail") as stream:
        relay.send("patient@clinic.example", "board@example.com")
        seen = next(line for line in stream.iter_lines() if "message.accepted" in line)
    [row] = wait_until(lambda: api.get("messages?query=to:board&outcome=delivered").json()["rows"], "the delivery")
    for text in (seen, *(api.get(f"messages/{row['id']}{path}").text for path in ("", "/attempts/1/dialogue"))):
        assert "board@example.com" in text
        assert "patient" not in text
