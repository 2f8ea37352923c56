"""The types of the entries in ``mtaq.storage.catalogue``."""

from __future__ import annotations

import re
from dataclasses import KW_ONLY, dataclass
from enum import Enum
from pathlib import Path

SCHEMA_DIRECTORY = Path(__file__).with_name("schema")

#: Matches a statement without its leading comments. Semicolons in comments and between ``$$`` do not end it.
_STATEMENT = re.compile(r"(?>(?:\s|--[^\n]*)*)((?>(?:\$\$.*?\$\$|--[^\n]*|[^;])*));?", re.DOTALL)


class Location(Enum):
    """A place for files, and the configuration key that names it."""

    DATA = "data-directory"
    RUN = "run-directory"
    EMBEDDED_QUEUE = "rabbitmq-address"
    MESSAGE_STORE = "storage-address"
    SPOOL = "spool-directory"
    FAILED_SPOOL = "spool-fail-directory"
    TRIAL = "smtp-sink-directory"
    LOG = "application-log"


@dataclass(frozen=True)
class StoredItem:
    """Something that mtaq stores. The texts are Markdown, in which hyphenated code spans are configuration keys.

    Attributes:
        name: A ``{placeholder}`` stands for the value of the configuration key of that name, or else for any text.
        content: What it holds.
        bound: What limits its size or age. If nothing does, it says so.
        loss: What is lost without a backup; empty if it needs no backup.
        personal_data: Empty if it has none. That of a database is listed with its tables.
    """

    name: str
    content: str
    bound: str
    _: KW_ONLY
    loss: str = ""
    personal_data: str = ""


@dataclass(frozen=True, kw_only=True)
class StoredFile(StoredItem):
    """A file or directory. ``parent_path / file`` is its path.

    Attributes:
        suffixes: Those of the files that accompany it, appended to its name.
    """

    parent: Location | StoredFile
    format: str
    suffixes: tuple[str, ...] = ()

    def __fspath__(self) -> str:
        return self.name

    @property
    def location(self) -> Location:
        """The configured place that contains it."""
        return self.parent if isinstance(self.parent, Location) else self.parent.location

    @property
    def relative_path(self) -> str:
        """Its path within ``location``."""
        return self.name if isinstance(self.parent, Location) else f"{self.parent.relative_path}/{self.name}"


@dataclass(frozen=True)
class StoredTable(StoredItem):
    """A table in SQLite or PostgreSQL."""


class SchemaFile:
    """A file in ``schema/``, and the tables that it creates.

    It is read when the catalogue is imported, so that it matches the running code even if mtaq is upgraded meanwhile.
    """

    def __init__(self, name: str, *tables: StoredTable) -> None:
        self.name = name
        self.tables = tables
        self.script = (SCHEMA_DIRECTORY / name).read_text(encoding="utf-8")

    @property
    def statements(self) -> tuple[str, ...]:
        """The separate statements, for drivers that run one at a time."""
        return tuple(filter(None, _STATEMENT.findall(self.script)))


@dataclass(frozen=True, kw_only=True)
class SqliteDatabase(StoredFile):
    """A SQLite file.

    Attributes:
        schema: Creates a new database.
        additions: Applied later, by migrations or on first use.
        format_version: The newest format that this version of mtaq reads.
    """

    schema: SchemaFile
    additions: tuple[SchemaFile, ...] = ()
    format_version: int
    format: str = "SQLite"
    suffixes: tuple[str, ...] = ("-wal", "-shm", "-journal")


@dataclass(frozen=True, kw_only=True)
class StoredQueue(StoredItem):
    """A queue or an exchange in RabbitMQ.

    Attributes:
        is_embedded: Whether the embedded queue has a queue of this name too.
    """

    format: str
    is_exchange: bool = False
    is_embedded: bool = False
