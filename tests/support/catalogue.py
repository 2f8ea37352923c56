"""Compares what a relay has stored with ``mtaq.storage.catalogue``."""

from __future__ import annotations

import contextlib
import re
import sqlite3
from collections.abc import Iterable, Mapping
from pathlib import Path

from mtaq.config.table import OPTIONS
from mtaq.storage import catalogue
from mtaq.storage.items import Location, SchemaFile, SqliteDatabase, StoredFile

DATABASES = [file for file in catalogue.FILES if isinstance(file, SqliteDatabase)]


def matches(template: str, name: str, options: Mapping[str, object]) -> bool:
    """Return whether *name* fits a name from the catalogue, given the values of the configuration keys."""

    def to_pattern(placeholder: str) -> str:
        if placeholder in OPTIONS:
            return re.escape(str(options[placeholder]))
        return {"path": ".+", "n": "[0-9]+", "id": r"[\w-]{16,}"}.get(placeholder, "[^/.][^/]*")

    parts = re.split(r"\{(.*?)\}", template)
    pattern = "".join(to_pattern(part) if index % 2 else re.escape(part) for index, part in enumerate(parts))
    return re.fullmatch(pattern, name) is not None


def find_file(location: Location, path: str) -> StoredFile | None:
    """Return the entry for a path within *location*. An exact name is preferred to one with placeholders."""
    found = [
        file
        for file in catalogue.FILES
        if file.location is location
        and any(matches(file.relative_path + suffix, path, {}) for suffix in ("", *file.suffixes))
    ]
    return min(found, key=lambda file: "{" in file.name, default=None)


def name_tables(schemas: Iterable[SchemaFile]) -> set[str]:
    return {table.name for schema in schemas for table in schema.tables}


def read_sqlite_tables(path: Path) -> set[str]:
    with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, timeout=60)) as connection:
        return {name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
