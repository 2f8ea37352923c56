"""Who did what: noted in the transaction that does it, without secrets, and no more than fits."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from mtaq.state import audit_log
from mtaq.state.audit_log import Author
from mtaq.state.database import Database
from mtaq.state.rules.dkim import DkimKey, generate, parse_key_fields
from mtaq.state.rules.source import Source
from mtaq.state.suppression_store import SuppressionStore
from mtaq.state.suppressions import Suppression

pytestmark = pytest.mark.extended

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
ANN = Author("ann", "console")


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.peers)])
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Database]:
    """A database that ann changes."""
    address = f"sqlite://{tmp_path}/state.db"
    if request.param == "postgresql":
        address = request.getfixturevalue("postgresql").create_database()
    opened = Database(address, author=ANN)
    opened.open()
    yield opened
    opened.close()


def source(name: str) -> Source:
    """Return the entry of one address, which calls itself *name*."""
    return Source(ip="192.0.2.1", ehlo_name=name, created_at=NOW)


def test_old_and_new_are_noted(database: Database) -> None:
    """Of what was added, changed and removed; the newest first."""
    database.put([source("one.example.com")], now=NOW)
    database.put([source("two.example.com")], now=NOW)
    database.remove("sources", ["192.0.2.1"], now=NOW)
    found = database.read_audit_log()
    assert {change.author for change in found} == {ANN}
    names = [tuple(said and said["ehlo_name"] for said in (change.before, change.after)) for change in found]
    one, two = "one.example.com", "two.example.com"
    assert names == [(two, None), (one, two), (None, one)]
    assert [change.id for change in database.read_audit_log(before_id=found[0].id)] == [
        change.id for change in found[1:]
    ]


def test_suppressions_are_noted_and_many_are_counted(database: Database) -> None:
    """An import of a million lines is not a million notes."""
    store = SuppressionStore(database)
    store.put([Suppression(pattern="ann@example.com", reason="asked", created_at=NOW)], now=NOW)
    store.remove([Suppression(pattern="ann@example.com")], now=NOW)
    store.put([Suppression(pattern=f"{number}@example.com", created_at=NOW) for number in range(100)], now=NOW)
    many, removed, added = database.read_audit_log()
    assert added.after is not None
    assert added.after["reason"] == "asked"
    assert removed.before is not None
    assert removed.before["reason"] == "asked"
    assert many.after is not None
    assert many.after["entries"] == 100


def test_no_secret_is_noted(database: Database) -> None:
    """The key that signs mail stays where it is."""
    facts = parse_key_fields(generate("ed25519-sha256"))
    database.put([DkimKey(domain="example.com", selector="s", signs=(), created_at=NOW, **facts)], now=NOW)
    [change] = database.read_audit_log()
    assert "PRIVATE" not in json.dumps(change.after)
    assert change.after is not None
    assert change.after["pem"] == "(hidden)"


def test_the_oldest_go(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    """However much programs change."""
    monkeypatch.setattr(audit_log, "MAX_RECORDS", 3)
    for number in range(5):
        database.audit_operation(f"deed {number}")
    assert [change.what for change in database.read_audit_log()] == ["deed 4", "deed 3", "deed 2"]


def test_what_mtaq_does_by_itself_is_not_noted(database: Database) -> None:
    """That is in its log."""
    database.author = None
    database.put([source("one.example.com")], now=NOW)
    assert database.read_audit_log() == []


def test_verbs_are_noted(tmp_path: Path) -> None:
    """Those that change entries, and those that do something with messages, but no dry run."""
    options = [
        f"--data-directory={tmp_path}",
        f"--run-directory={tmp_path}",
        f"--rabbitmq-address=embedded://{tmp_path}/q",
    ]

    def mtaq(*words: str, told: bytes = b"") -> Any:
        return subprocess.run(
            [sys.executable, "-m", "mtaq", *words, *options], input=told, check=True, capture_output=True
        )

    mtaq("source", "set", "192.0.2.1", "one.example.com")
    mtaq("inject", "-", told=b'{"recipient": "ann@example.com", "mime": "Subject: x"}')  # makes the queues
    mtaq("flush", "--all")
    mtaq("requeue", "--dry-run")
    opened = Database(f"sqlite://{tmp_path}/mtaq.db")
    opened.open()
    flushed, added = opened.read_audit_log()
    opened.close()
    assert flushed.what == "mtaq flush --all"
    assert (added.kind, added.author.way) == ("sources", "command line")
    assert added.author.name
