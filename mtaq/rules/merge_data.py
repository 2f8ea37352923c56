"""Merge the data directory of an ``mtaq receive`` instance into that of an ``mtaq deliver`` instance.

The source is only read, and an interrupted merge can be repeated. If both have a rule with the same ID, the version
from the role that enforces the rule is kept: ``receive`` for local addresses and blocks, otherwise ``deliver``.
"""

from __future__ import annotations

import itertools
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

from sqlalchemy import insert, inspect, select, text

from mtaq.model.times import utc_now
from mtaq.rules import tables
from mtaq.rules.database import Database, open_database
from mtaq.rules.suppression_store import SuppressionStore
from mtaq.rules.types import RULE_TYPES
from mtaq.storage import catalogue

_SQLITE_SUFFIXES = ("journal", "wal", "shm")
#: Rule types that only the SMTP server applies.
_INBOUND_RULES = ("local_addresses", "blocks")
_BATCH_SIZE = 2000


def merge_data_directory(source: Path, target: Path) -> list[str]:
    """Copy rules, history, stored messages and other files from *source*; return a report for the operator.

    Raises:
        OSError: A file cannot be copied.
        MtaqError: One of the databases cannot be used.
    """
    report_lines: list[str] = []
    if (source / catalogue.RULES_DB).exists():
        with tempfile.TemporaryDirectory(dir=target) as temp_directory:
            # Opening a database may recover or migrate it, so use a copy.
            for path in source.glob(f"{catalogue.RULES_DB.name}*"):
                shutil.copy(path, temp_directory)
            with (
                open_database(_make_address(Path(temp_directory))) as old_database,
                open_database(_make_address(target)) as new_database,
            ):
                report_lines += _merge_rules(old_database, new_database)
                report_lines.append(f"imported suppressions: {_merge_suppressions(old_database, new_database)}")
                _merge_change_log(old_database, new_database)
    report_lines.append(f"imported files: {_copy_missing_files(source, target)}")
    return report_lines


def _make_address(directory: Path) -> str:
    return f"sqlite://{quote(str(directory.absolute() / catalogue.RULES_DB))}"


def _merge_rules(old_database: Database, new_database: Database) -> Iterator[str]:
    now = utc_now()
    for rule_type in RULE_TYPES:
        rules = {rule.id: rule for rule in old_database.list_rules(rule_type) if not rule.is_expired(now)}
        for rule in new_database.list_rules(rule_type):
            if rule_type not in _INBOUND_RULES and rule.id in rules and not rule.is_expired(now):
                del rules[rule.id]
                yield f"{rule_type}: {rule.id} is in both databases; kept the version of deliver"
        if rules:
            new_database.put(rules.values(), now=now)
            yield f"imported {rule_type}: {len(rules)}"


def _merge_suppressions(old_database: Database, new_database: Database) -> int:
    now, store, count = utc_now(), SuppressionStore(new_database), 0
    suppressions = SuppressionStore(old_database).all(now)
    while batch := list(itertools.islice(suppressions, _BATCH_SIZE)):
        existing_keys = {
            (item.pattern, item.sender_domain, item.tag) for item in store.find_unchanged(batch, now, store.version())
        }
        count += store.put(
            (item for item in batch if (item.pattern, item.sender_domain, item.tag) not in existing_keys), now=now
        )
    return count


def _merge_change_log(old_database: Database, new_database: Database) -> None:
    with old_database.transaction() as reader, new_database.transaction(writes=True) as writer:
        if inspect(reader).has_table(tables.change_log.name):
            writer.execute(text(catalogue.AUDIT_LOG.script))
            for row in reader.execute(select(tables.change_log)).mappings():
                writer.execute(insert(tables.change_log).prefix_with("OR IGNORE"), dict(row))


def _copy_missing_files(source: Path, target: Path) -> int:
    count = 0
    for path in sorted(source.rglob("*"), reverse=True):  # a SQLite journal sorts before its database
        target_path = target / path.relative_to(source)
        database_path, _, suffix = str(target_path).rpartition("-")
        is_foreign_journal = suffix in _SQLITE_SUFFIXES and Path(database_path).is_file()
        if path.is_dir():
            target_path.mkdir(parents=True, exist_ok=True)
        elif path.is_file() and not target_path.exists() and not is_foreign_journal:
            target_path.parent.mkdir(parents=True, exist_ok=True)
            marker_path = target / ".importing"
            shutil.copy2(path, marker_path)
            with marker_path.open("rb") as file:
                os.fsync(file)
            marker_path.replace(target_path)
            count += 1
    return count
