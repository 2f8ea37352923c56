"""Render ``docs/reference/storage.md`` and the tables of ``docs/guide/backup.md`` from the storage catalogue."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from mtaq.config.table import OPTIONS
from mtaq.storage import catalogue
from mtaq.storage.items import Location, SchemaFile, SqliteDatabase, StoredFile, StoredItem, StoredQueue, StoredTable

GUIDE = Path(__file__).resolve().parents[3] / "docs" / "guide" / "backup.md"

_HEAD = """\
# Stored data

This page lists every file, table and queue that mtaq creates, apart from temporary files.
[Backups and data retention](../guide/backup.md) has the procedures.
An entry with nothing under "Lost without a backup" needs no backup.
A name in angle brackets stands for the value of that configuration key, or else for a part that varies.
Only the [compatibility policy](compatibility.md) says which formats are public.
"""
_COLUMNS = ("Content", "Size limit or retention", "Lost without a backup", "Personal data")
_POSTGRESQL = "PostgreSQL"
_LOCATION_NAMES = {
    Location.DATA: "Data directory",
    Location.RUN: "Run directory",
    Location.EMBEDDED_QUEUE: "Embedded queue",
    Location.MESSAGE_STORE: "Message store",
    Location.SPOOL: "Spool directory",
    Location.FAILED_SPOOL: "Spool failure directory",
    Location.TRIAL: "Trial mode volume",
    Location.LOG: "Log files",
}
_QUEUE_NAMES = {"smtp-archive": "archive", "storage-queues": "your own"}


def render_backup_guide() -> str:
    """Return the guide with fresh tables between its ``<!-- generated: NAME -->`` and ``<!-- end -->`` lines."""
    tables = {"backups": _render_backups(), "personal data": _render_personal_data()}
    return re.sub(
        r"(<!-- generated: (.*?) -->\n).*?(<!-- end -->)",
        lambda match: f"{match[1]}\n{tables[match[2]]}\n{match[3]}",
        GUIDE.read_text(encoding="utf-8"),
        flags=re.DOTALL,
    )


def _render_backups() -> str:
    rows = _merge_places((_name_place(item), item.loss) for item in (*catalogue.FILES, *catalogue.QUEUES) if item.loss)
    return _render_table(("Location", "Lost without a backup"), rows)


def _render_personal_data() -> str:
    items: list[tuple[str, StoredItem]] = [(_name_place(item), item) for item in (*catalogue.QUEUES, *catalogue.FILES)]
    items += [(place, table) for table, _, places in _list_tables() for place in places]
    rows = _merge_places((place, item.personal_data, item.bound) for place, item in items if item.personal_data)
    return _render_table(("Location", "Personal data", "Retention"), rows)


def _name_place(item: StoredItem) -> str:
    """Return the short name by which an operator knows the place of *item*."""
    if isinstance(item, StoredQueue):
        key = item.name[1:].partition("}")[0]
        return f"Queues: {_QUEUE_NAMES.get(key, key.removeprefix('rabbitmq-'))}"
    assert isinstance(item, StoredFile)
    if item.location is Location.DATA:
        return f"`{item.relative_path.partition('{')[0]}`"
    return _LOCATION_NAMES[item.location]


def _merge_places(rows: Iterable[tuple[str, ...]]) -> list[tuple[str, ...]]:
    """Merge the rows that differ only in their first column."""
    places: dict[tuple[str, ...], dict[str, None]] = {}
    for place, *cells in rows:
        places.setdefault(tuple(cells), {})[place] = None
    return [(", ".join(names).replace(", Queues: ", ", "), *cells) for cells, names in places.items()]


def _list_tables() -> Iterator[tuple[StoredTable, SchemaFile | None, list[str]]]:
    """Yield each table with its schema and the databases that can have it."""
    places: dict[SchemaFile, list[str]] = {}
    for file in catalogue.FILES:
        for schema in (file.schema, *file.additions) if isinstance(file, SqliteDatabase) else ():
            places[schema] = [_name_place(file)]
    for schema in catalogue.POSTGRESQL:
        places.setdefault(schema, []).append(_POSTGRESQL)
    for schema, names in places.items():
        yield from ((table, schema, names) for table in schema.tables)
    yield catalogue.LEGACY_CANCELLATIONS, None, places[catalogue.CANCELLATIONS]


def render_storage() -> str:
    """Return the reference of all files, tables and queues."""
    parts = [_HEAD, "## Files\n"]
    for location, title in _LOCATION_NAMES.items():
        files = sorted((file for file in catalogue.FILES if file.location is location), key=lambda f: f.relative_path)
        rows = [(_format_path(file), file.format, *_describe(file)) for file in files]
        parts += [f"### {title}\n\nSet by `{location.value}`.\n", _render_table(("Path", "Format", *_COLUMNS), rows)]
    rows = [
        (f"`{table.name}`", ", ".join(places), _link_schema(schema), *_describe(table))
        for table, schema, places in _list_tables()
    ]
    parts += ["## Tables\n", _render_table(("Table", "Database", "Schema", *_COLUMNS), rows)]
    rows = [
        (_format_name(queue.name), "Both" if queue.is_embedded else "RabbitMQ", queue.format, *_describe(queue))
        for queue in catalogue.QUEUES
        if not queue.is_exchange
    ]
    parts += ["## Queues\n", _render_table(("Queue", "RabbitMQ or embedded", "Format", *_COLUMNS), rows)]
    rows = [(_format_name(queue.name), queue.format, queue.content) for queue in catalogue.QUEUES if queue.is_exchange]
    parts += ["## Exchanges\n\nOnly RabbitMQ has exchanges, and they store nothing.\n"]
    return "\n".join([*parts, _render_table(("Exchange", "Type", "Purpose"), rows)])


def _describe(item: StoredItem) -> tuple[str, ...]:
    return item.content, item.bound, item.loss, item.personal_data


def _format_name(name: str) -> str:
    return f"`{name.replace('{', '<').replace('}', '>')}`"


def _format_path(file: StoredFile) -> str:
    suffixes = ", ".join(f"`{suffix}`" for suffix in file.suffixes)
    return _format_name(file.relative_path) + (f" ({suffixes})" if suffixes else "")


def _link_schema(schema: SchemaFile | None) -> str:
    return f"[{schema.name}](../../mtaq/storage/schema/{schema.name})" if schema else ""


def _render_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a Markdown table without its empty columns."""
    columns = [index for index in range(len(header)) if any(row[index] for row in rows)]
    lines = [" | ".join(_add_defaults(row[index]) for index in columns) for row in (header, *rows)]
    return "".join([f"| {lines[0]} |\n", "|---" * len(columns) + "|\n", *(f"| {line} |\n" for line in lines[1:])])


def _add_defaults(text: str) -> str:
    """Follow each configuration key for a duration with its default."""

    def add_default(match: re.Match[str]) -> str:
        option = OPTIONS.get(match[1])
        if option is None or option.unit != "seconds":
            return match[0]
        seconds = int(option.default_text)
        count, unit = (seconds / 3600, "hour") if seconds % 86_400 else (seconds / 86_400, "day")
        return f"{match[0]} ({count:g} {unit}{'' if count == 1 else 's'} by default)"

    return re.sub(r"`([a-z-]+)`", add_default, text)
