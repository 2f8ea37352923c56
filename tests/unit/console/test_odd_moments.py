"""Pages in odd moments: somebody else was quicker, or the relay does not run."""

from __future__ import annotations

from starlette.testclient import TestClient


def test_removing_what_is_gone_says_so(client: TestClient) -> None:
    """Two people have the same pause open: the second one is not offered a new pause."""
    client.post("/pauses", data={"do": "save", "to": "city.example", "to_what": "domain"})
    (pause,) = client.get("/api/v1/pauses").json()["rows"]
    there = f"/pauses?edit={pause['id']}&new=1"
    assert "Removed pause" in client.post(there, data={"do": "remove"}).text
    again = client.post(there, data={"do": "remove"})
    assert "no longer exists" in again.text
    assert "data-editor" not in again.text


def test_no_page_shows_marks_instead_of_code(client: TestClient) -> None:
    """What the command line says is read in a browser as well; here the relay is silent, which names two commands."""
    for name in ("", "queues", "limits", "pauses", "replies", "rewrites", "errors", "sources", "signing", "clients"):
        assert "`" not in client.get(f"/{name}").text, name


def test_what_cannot_be_done_is_a_headline_with_its_reason_below(client: TestClient) -> None:
    """Not a paragraph in the size of a headline."""
    page = client.get("/messages?query=since:soon").text
    assert '<h1 class="lost">since:soon is not a time.</h1>' in page
    assert "<p>Try since:2h" in page
