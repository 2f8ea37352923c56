"""Import, preview, export and removal of suppressions in the console and the API."""

from __future__ import annotations

import csv
import io
import re
from typing import Any

import pytest
from starlette.testclient import TestClient

#: A German spreadsheet export: semicolons, UTF-16, and a title above the header row.
EXCEL = (
    "Abmeldungen\r\n\r\nE-Mail;Grund\r\n"
    "ann@example.com;verärgert\r\nno address;\r\nbob@example.com;\r\nexample.net;\r\n"
).encode("utf-16")


def reasons(client: TestClient) -> dict[str, str]:
    """Return the reason for each suppressed pattern."""
    return {row["pattern"]: row["reason"] for row in client.get("/api/v1/suppressions").json()["rows"]}


def import_file(client: TestClient, content: bytes, **params: str) -> Any:
    """Import a file through the API."""
    return client.post("/api/v1/suppressions/import", content=content, params=params).json()


def test_dry_run_import_reports_effect_and_invalid_lines_without_saving(client: TestClient) -> None:
    import_file(client, b"ann@example.com,before\n")
    preview = import_file(client, EXCEL, dry_run="true", reason="old list")
    assert (preview["entries"], preview["wrong"], preview["done"]) == (3, 1, False)
    assert [error["line"] for error in preview["mistakes"]] == [5]
    texts = " ".join(chip["text"] for chip in preview["sentences"])
    assert "One of them replaces an existing entry." in texts
    assert "example.net" in texts
    assert preview["command"] == "mtaq suppress import FILE --reason 'old list'"
    assert reasons(client) == {"ann@example.com": "before"}


def test_import_reports_entries_that_are_restricted_to_a_tag(client: TestClient) -> None:
    content = b"address,tag,tags\nann@example.com,*,a\nbob@example.com,spring,b\n"
    assert "1 entry is restricted to a tag" in import_file(client, content)["notes"][-1]
    page = client.post("/suppressed/import", files={"file": ("list.csv", content)})
    assert "1 entry is restricted to a tag" in page.text


def test_browser_import_can_be_previewed_and_undone(client: TestClient) -> None:
    import_file(client, b"ann@example.com,before\n")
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
    ("content", "expected_text"),
    [
        (b"name;email;mail\nAnn;ann@example.com;ann@example.com\n", "Line 1: "),
        (b"Ann,ann@example.com\n", "Line 1: "),
        ("grüße@example.com\n".encode("latin-1"), "UTF-8"),
    ],
)
def test_unreadable_import_file_is_rejected_with_explanation(
    client: TestClient, content: bytes, expected_text: str
) -> None:
    page = client.post("/suppressed/import", files={"file": ("list.csv", content)})
    assert expected_text in page.text
    assert reasons(client) == {}


def test_csv_export_is_complete_formula_safe_and_reimportable(client: TestClient) -> None:
    import_file(client, b"".join(b"u%d@example.com,=1+%d\n" % (number, number) for number in range(1234)))
    text = client.get("/suppressed.csv").content.decode("utf-8-sig")
    rows = {row["pattern"]: row["reason"] for row in csv.DictReader(io.StringIO(text))}
    assert len(rows) == 1234
    assert rows["u7@example.com"] == "'=1+7"
    assert import_file(client, text.encode())["entries"] == 1234
    assert reasons(client)["u0@example.com"] == "=1+0"


def test_suppression_list_is_paginated(client: TestClient) -> None:
    import_file(client, b"".join(b"u%03d@example.com\n" % number for number in range(250)))
    found, cursor = [], ""
    while cursor is not None:
        answer = client.get("/api/v1/suppressions", params={"cursor": cursor}).json()
        found += [row["pattern"] for row in answer["rows"]]
        cursor = answer["next"]
    assert found == [f"u{number:03}@example.com" for number in range(250)]
    assert client.get("/api/v1/suppressions?cursor=nonsense").json()["field"] == "cursor"


def test_api_adds_finds_and_removes_suppressions(client: TestClient) -> None:
    new = {"pattern": ["ann@example.com", "*.example.org"], "sender_domain": "", "reason": "asked for it"}
    assert client.post("/api/v1/suppressions?dry_run=true", json=new).json()["done"] is False
    assert reasons(client) == {}
    preview = client.post("/api/v1/suppressions", json=new).json()
    assert preview["command"] == (
        "mtaq suppress add ann@example.com '*.example.org' --sender-domain '<>' --reason 'asked for it'"
    )
    [row] = client.get("/api/v1/suppressions?find=eve@shop.example.org").json()["rows"]
    assert (row["pattern"], row["sender_domain"]) == ("*.example.org", "<>")
    assert client.delete("/api/v1/suppressions?pattern=ann@example.com").status_code == 404  # a different entry
    assert client.delete("/api/v1/suppressions?pattern=ann@example.com&sender_domain=").json()["done"]
    assert [*reasons(client)] == ["*.example.org"]
    assert client.post("/api/v1/suppressions", json={"pattern": "no address"}).json()["field"] == "pattern"
