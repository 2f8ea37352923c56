"""Lists of any size: brought as spreadsheets save them, looked at before they count, taken away again."""

from __future__ import annotations

import csv
import io
import re
from typing import Any

import pytest
from starlette.testclient import TestClient

#: As a spreadsheet saves it in Germany: semicolons, UTF-16, a title above the header.
EXCEL = (
    "Abmeldungen\r\n\r\nE-Mail;Grund\r\n"
    "ann@example.com;verärgert\r\nno address;\r\nbob@example.com;\r\nexample.net;\r\n"
).encode("utf-16")


def reasons(client: TestClient) -> dict[str, str]:
    """Return who gets nothing, and why."""
    return {row["pattern"]: row["reason"] for row in client.get("/api/v1/suppressions").json()["rows"]}


def bring(client: TestClient, content: bytes, **asked: str) -> Any:
    """Import a file by the API."""
    return client.post("/api/v1/suppressions/import", content=content, params=asked).json()


def test_a_file_does_nothing_before_it_is_saved(client: TestClient) -> None:
    """Its effect, whole domains and wrong lines by their numbers are said first."""
    bring(client, b"ann@example.com,before\n")
    said = bring(client, EXCEL, dry_run="true", reason="old list")
    assert (said["entries"], said["wrong"], said["done"]) == (3, 1, False)
    assert [mistake["line"] for mistake in said["mistakes"]] == [5]
    texts = " ".join(chip["text"] for chip in said["sentences"])
    assert "One of them replaces an existing entry." in texts
    assert "example.net" in texts
    assert said["command"] == "mtaq suppress import FILE --reason 'old list'"
    assert reasons(client) == {"ann@example.com": "before"}


def test_a_file_is_brought_in_the_browser_and_taken_back(client: TestClient) -> None:
    """In two steps; undoing it brings back the entries whose place was taken."""
    bring(client, b"ann@example.com,before\n")
    assert "Preview import" in client.get("/suppressed/import").text
    page = client.post("/suppressed/import", files={"file": ("list.csv", EXCEL)}, data={"reason": "old list"})
    assert "Import 3" in page.text
    assert reasons(client) == {"ann@example.com": "before"}
    [action] = re.findall(r'action="(/suppressed/import/[^"]+)"', page.text)
    page = client.post(action)
    assert reasons(client) == {
        "ann@example.com": "verärgert", "bob@example.com": "old list", "example.net": "old list",
    }  # fmt: skip
    [undo] = re.findall(r'action="(/undo/[^"]+)"', page.text)
    client.post(undo)
    assert reasons(client) == {"ann@example.com": "before"}


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (b"name;email;mail\nAnn;ann@example.com;ann@example.com\n", "Line 1: "),
        (b"Ann,ann@example.com\n", "Line 1: "),
        ("grüße@example.com\n".encode("latin-1"), "UTF-8"),
    ],
)
def test_what_cannot_be_read_is_said_with_its_line(client: TestClient, content: bytes, said: str) -> None:
    """Nothing of it is guessed."""
    page = client.post("/suppressed/import", files={"file": ("list.csv", content)})
    assert said in page.text
    assert reasons(client) == {}


def test_the_whole_list_is_a_file_that_can_be_brought_again(client: TestClient) -> None:
    """All entries, not those of one page; no cell is a formula, and reading it again changes nothing."""
    bring(client, b"".join(b"u%d@example.com,=1+%d\n" % (number, number) for number in range(1234)))
    text = client.get("/suppressed.csv").content.decode("utf-8-sig")
    rows = {row["pattern"]: row["reason"] for row in csv.DictReader(io.StringIO(text))}
    assert len(rows) == 1234
    assert rows["u7@example.com"] == "'=1+7"
    assert bring(client, text.encode())["entries"] == 1234
    assert reasons(client)["u0@example.com"] == "=1+0"


def test_the_list_has_pages(client: TestClient) -> None:
    """Each begins behind the one before."""
    bring(client, b"".join(b"u%03d@example.com\n" % number for number in range(250)))
    found, cursor = [], ""
    while cursor is not None:
        answer = client.get("/api/v1/suppressions", params={"cursor": cursor}).json()
        found += [row["pattern"] for row in answer["rows"]]
        cursor = answer["next"]
    assert found == [f"u{number:03}@example.com" for number in range(250)]
    assert client.get("/api/v1/suppressions?cursor=nonsense").json()["field"] == "cursor"


def test_programs_suppress_one_by_one(client: TestClient) -> None:
    """Added, found by an address, removed."""
    new = {"pattern": ["ann@example.com", "*.example.org"], "sender_domain": "", "reason": "asked for it"}
    assert client.post("/api/v1/suppressions?dry_run=true", json=new).json()["done"] is False
    assert reasons(client) == {}
    said = client.post("/api/v1/suppressions", json=new).json()
    assert said["command"] == (
        "mtaq suppress add ann@example.com '*.example.org' --sender-domain '<>' --reason 'asked for it'"
    )
    [row] = client.get("/api/v1/suppressions?find=eve@shop.example.org").json()["rows"]
    assert (row["pattern"], row["sender_domain"]) == ("*.example.org", "<>")
    assert client.delete("/api/v1/suppressions?pattern=ann@example.com").status_code == 404  # that is another one
    assert client.delete("/api/v1/suppressions?pattern=ann@example.com&sender_domain=").json()["done"]
    assert [*reasons(client)] == ["*.example.org"]
    assert client.post("/api/v1/suppressions", json={"pattern": "no address"}).json()["field"] == "pattern"
