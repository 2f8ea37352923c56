"""Finding a message in log files."""

from __future__ import annotations

import gzip
import json
import os
from pathlib import Path

import pytest

from mtaq.cli.trace import log_search
from mtaq.cli.trace.log_search import belongs_to, list_rotated_files, search


def write(path: Path, *records: object, age_s: int = 0) -> None:
    data = "".join(f"{record if isinstance(record, str) else json.dumps(record)}\n" for record in records).encode()
    path.write_bytes(gzip.compress(data) if path.suffix == ".gz" else data)
    os.utime(path, (1_000_000 - age_s, 1_000_000 - age_s))


@pytest.mark.parametrize(
    ("named", "search_id", "is_found"),
    [
        ("t.1", "t.1", True),
        ("t.1", "t", True),
        ("t", "t.1", True),
        ("t.10", "t.1", False),
        ("t.2", "t.1", False),
        ("tt", "t", False),
        ("", "t", False),
        (None, "t", False),
        (5, "5", False),
    ],
)
def test_log_line_matches_by_message_id_or_transaction_id(named: object, search_id: str, is_found: bool) -> None:
    assert belongs_to({"message_id": named}, [search_id]) is is_found


def test_rotated_logs_are_searched_in_time_order(tmp_path: Path) -> None:
    log = tmp_path / "mtaq.log"
    write(log, {"at": "3", "message_id": "t.1"}, "no json t.1", '["t.1"]', {"at": "9", "message_id": "other"})
    write(tmp_path / "mtaq.log.1", {"at": "2", "message_id": "t"}, age_s=10)
    write(tmp_path / "mtaq.log.2.gz", {"at": "1", "message_id": "t.1"}, age_s=20)
    write(tmp_path / "mtaq.logs", {"at": "0", "message_id": "t.1"})
    found = search(list_rotated_files(log), ["t.1"])
    assert [line.record["at"] for line in found.lines] == ["1", "2", "3"]
    assert not found.problems


def test_unreadable_log_is_reported_and_others_are_searched(tmp_path: Path) -> None:
    write(tmp_path / "a.log", {"at": "1", "message_id": "t"})
    (tmp_path / "a.log.1.gz").write_bytes(b"no gzip")
    (tmp_path / "a.log.2.gz").write_bytes(gzip.compress(bytes(range(256)) * 4)[:40])
    found = search(list_rotated_files(tmp_path / "a.log"), ["t"])
    assert len(found.lines) == 1
    assert len(found.problems) == 2
    assert list_rotated_files(tmp_path / "missing" / "a.log") == []


def test_search_stops_at_match_and_line_size_limits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_search, "MAX_MATCHES", 3)
    write(tmp_path / "a.log", *({"at": str(number), "message_id": "t"} for number in range(10)))
    found = search(list_rotated_files(tmp_path / "a.log"), ["t"])
    assert len(found.lines) == 3
    assert "not read to the end" in found.problems[0]
    monkeypatch.setattr(log_search, "MAX_LINE_BYTES", 10)
    assert search(list_rotated_files(tmp_path / "a.log"), ["t"]).lines == []
