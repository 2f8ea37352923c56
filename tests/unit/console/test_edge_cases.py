"""Console pages after a concurrent change, or while the relay is not running."""

from __future__ import annotations

from starlette.testclient import TestClient


def test_removing_already_removed_rule_reports_it_no_longer_exists(client: TestClient) -> None:
    client.post("/pauses", data={"do": "save", "to": "city.example", "to_what": "domain"})
    (pause,) = client.get("/api/v1/pauses").json()["rows"]
    edit_url = f"/pauses?edit={pause['id']}&new=1"
    assert "Removed pause" in client.post(edit_url, data={"do": "remove"}).text
    again = client.post(edit_url, data={"do": "remove"})
    assert "no longer exists" in again.text
    assert "data-editor" not in again.text


def test_pages_contain_no_literal_backticks(client: TestClient) -> None:
    for name in ("", "queues", "limits", "pauses", "replies", "rewrites", "errors", "sources", "signing", "clients"):
        assert "`" not in client.get(f"/{name}").text, name


def test_error_has_short_headline_and_separate_hint(client: TestClient) -> None:
    page = client.get("/messages?query=since:soon").text
    assert '<h1 class="lost">since:soon is not a time.</h1>' in page
    assert "<p>Try since:2h" in page
