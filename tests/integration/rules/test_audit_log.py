"""The audit log records who changed what, omits secrets, and has a bounded size."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from mtaq.rules import audit_log
from mtaq.rules.audit_log import Author
from mtaq.rules.database import Database
from mtaq.rules.suppression_store import SuppressionStore
from mtaq.rules.suppressions import Suppression
from mtaq.rules.types.dkim import DkimKey, generate, parse_key_fields
from mtaq.rules.types.source import Source

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
ANN = Author("ann", "console")


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.peers)])
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Database]:
    """A database whose changes are attributed to the user ann."""
    address = f"sqlite://{tmp_path}/state.db"
    if request.param == "postgresql":
        address = request.getfixturevalue("postgresql").create_database()
    database = Database(address, author=ANN)
    database.open()
    yield database
    database.close()


def source(name: str) -> Source:
    """Return a source IP rule with the EHLO name *name*."""
    return Source(ip="192.0.2.1", ehlo_name=name, created_at=NOW)


def test_audit_log_records_old_and_new_values_newest_first(database: Database) -> None:
    database.put([source("one.example.com")], now=NOW)
    database.put([source("two.example.com")], now=NOW)
    database.remove("sources", ["192.0.2.1"], now=NOW)
    records = database.read_audit_log()
    assert {change.author for change in records} == {ANN}
    names = [tuple(values and values["ehlo_name"] for values in (change.before, change.after)) for change in records]
    one, two = "one.example.com", "two.example.com"
    assert names == [(two, None), (one, two), (None, one)]
    assert [change.id for change in database.read_audit_log(before_id=records[0].id)] == [
        change.id for change in records[1:]
    ]


def test_audit_log_records_single_suppressions_and_only_a_count_for_bulk_import(database: Database) -> None:
    store = SuppressionStore(database)
    store.put([Suppression(pattern="ann@example.com", reason="asked", created_at=NOW)], now=NOW)
    store.remove([Suppression(pattern="ann@example.com")], now=NOW)
    store.put([Suppression(pattern=f"{number}@example.com", created_at=NOW) for number in range(100)], now=NOW)
    bulk, removed, added = database.read_audit_log()
    assert added.after is not None
    assert added.after["reason"] == "asked"
    assert removed.before is not None
    assert removed.before["reason"] == "asked"
    assert bulk.after is not None
    assert bulk.after["entries"] == 100


def test_audit_log_hides_dkim_private_key(database: Database) -> None:
    key_fields = parse_key_fields(generate("ed25519-sha256"))
    database.put([DkimKey(domain="example.com", selector="s", signs=(), created_at=NOW, **key_fields)], now=NOW)
    [change] = database.read_audit_log()
    assert "PRIVATE" not in json.dumps(change.after)
    assert change.after is not None
    assert change.after["pem"] == "(hidden)"


def test_audit_log_drops_oldest_records_over_its_limit(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_log, "MAX_RECORDS", 3)
    for number in range(5):
        database.audit_operation(f"deed {number}")
    assert [change.what for change in database.read_audit_log()] == ["deed 4", "deed 3", "deed 2"]


def test_audit_log_omits_automatic_changes_without_an_author(database: Database) -> None:
    database.author = None
    database.put([source("one.example.com")], now=NOW)
    assert database.read_audit_log() == []


def test_audit_log_records_cli_commands_except_dry_runs(tmp_path: Path) -> None:
    options = [
        f"--data-directory={tmp_path}",
        f"--run-directory={tmp_path}",
        f"--rabbitmq-address=embedded://{tmp_path}/q",
    ]

    def mtaq(*arguments: str, stdin: bytes = b"") -> Any:
        return subprocess.run(
            [sys.executable, "-m", "mtaq", *arguments, *options], input=stdin, check=True, capture_output=True
        )

    mtaq("source", "set", "192.0.2.1", "one.example.com")
    mtaq("inject", "-", stdin=b'{"recipient": "ann@example.com", "mime": "Subject: x"}')  # creates the queues
    mtaq("flush", "--all")
    mtaq("requeue", "--dry-run")
    database = Database(f"sqlite://{tmp_path}/mtaq.db")
    database.open()
    flushed, added = database.read_audit_log()
    database.close()
    assert flushed.what == "mtaq flush --all"
    assert (added.kind, added.author.way) == ("sources", "command line")
    assert added.author.name
