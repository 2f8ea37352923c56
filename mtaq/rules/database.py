"""The rule database: SQLite on a single host, or PostgreSQL shared by several instances.

This module manages transactions; ``store`` maps rules to rows. All calls block, so services run them in a thread.

Each rule type has a version counter that is incremented in the transaction that changes its rules. Processes compare
the counters to reload only the changed types. Writers lock the counter row, so versions follow commit order.

Transient failures raise ``StateUnavailable``; those that need an operator raise ``ConfigError``.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, TypeVar

from sqlalchemy import Connection, Engine, func, insert, inspect, select, text, update
from sqlalchemy.exc import ProgrammingError, SQLAlchemyError

from mtaq.model.errors import ConfigError, MtaqError
from mtaq.model.times import utc_now
from mtaq.rules import audit_log, store, tables
from mtaq.rules.audit_log import AuditRecord, Author, RuleChange
from mtaq.rules.blocking import run_in_thread
from mtaq.rules.engine import create_sqlite_file, format_database_error, is_transient, open_engine, sqlite_path
from mtaq.rules.rule import Rule, get_rule_type
from mtaq.rules.tables import MIGRATIONS, Migration
from mtaq.rules.types import RULE_TYPES
from mtaq.storage import catalogue

T = TypeVar("T")

_MIGRATION_TIMEOUT_S = 60
_MIGRATION_LOCK = 0x6D746171  # "mtaq" in ASCII; any otherwise unused lock ID would do

Versions = Mapping[str, int]
"""Version counter by rule type. Types that have never had a rule may be missing."""


class StateUnavailable(MtaqError):
    """The database is temporarily unreachable or rejected a write."""


class Database:
    """A connection to the rule database. Not thread-safe.

    Attributes:
        author: The author recorded in the audit log.
    """

    def __init__(
        self, address: str, *, author: Author | None = None, migrations: Sequence[Migration] = MIGRATIONS
    ) -> None:
        """Initialize without connecting.

        Args:
            address: The value of ``database-address``.
            author: The author for the audit log; ``None`` for automatic changes, which are not audited.
            migrations: The schema migrations that this version supports.
        """
        self._address = address
        self.author = author
        self._path = sqlite_path(address)
        self._migrations = migrations
        self._inode = 0
        self._engine: Engine | None = None

    def __str__(self) -> str:
        return str(self._path) if self._path is not None else "the PostgreSQL database"

    def open(self) -> None:
        """Connect and migrate the schema. Several processes may do so concurrently.

        Raises:
            ConfigError: The database is unusable or was written by a newer version.
            StateUnavailable: The database is unreachable; retry later.
        """
        self.close()
        try:
            if self._path is not None:
                create_sqlite_file(self._path)
                self._inode = _get_writable_inode(self._path)
            engine = self._engine = open_engine(self._address)
            with engine.connect() as connection, connection.begin():
                version = _read_schema_version(connection)
            if version != len(self._migrations):
                self._migrate(engine)
        except (SQLAlchemyError, OSError) as error:
            self.close()
            if is_transient(error):
                raise StateUnavailable(f"{self}: {format_database_error(error)}") from error
            raise ConfigError(
                f"{self} cannot be used: {format_database_error(error)}", key="database-address"
            ) from error
        except BaseException:
            self.close()
            raise

    def clone(self) -> Database:
        """Return a new, unopened connection to the same database."""
        return Database(self._address, author=self.author, migrations=self._migrations)

    def close(self) -> None:
        """Close the connection. It can be reopened with ``open``."""
        engine, self._engine = self._engine, None
        if engine is not None:
            engine.dispose()

    def _migrate(self, engine: Engine) -> None:
        options = {"writes": True, "timeout_s": _MIGRATION_TIMEOUT_S}
        with engine.connect().execution_options(**options) as connection, connection.begin():
            if engine.dialect.name == "postgresql":
                connection.execute(select(func.pg_advisory_xact_lock(_MIGRATION_LOCK)))
            version = _read_schema_version(connection)
            if version > len(self._migrations):
                raise ConfigError(
                    f"{self} has format {version}, written by a newer mtaq; this version supports formats up to "
                    f"{len(self._migrations)}: upgrade mtaq or use another database",
                    key="database-address",
                )
            if version == 0:
                connection.execute(text(catalogue.RULES_FORMAT.script))
                connection.execute(insert(tables.format_table).values(format=0))
            if engine.dialect.name == "postgresql":
                # A published table without a key rejects updates. Only its owner may change that.
                with contextlib.suppress(ProgrammingError), connection.begin_nested():
                    connection.execute(text("ALTER TABLE mtaq_format REPLICA IDENTITY FULL"))
            for statements in self._migrations[version:]:
                for statement in statements:
                    connection.execute(text(statement))
            connection.execute(update(tables.format_table).values(format=len(self._migrations)))

    def read(
        self, rule_types: Iterable[str] = RULE_TYPES, *, known_versions: Versions | None = None
    ) -> tuple[Versions, dict[str, list[Any]]]:
        """Return the version counters and all rules of *rule_types*, including expired ones.

        Rule types that have not changed since *known_versions* are skipped.

        Raises:
            StateUnavailable: The database is unreachable.
        """
        with self.transaction() as connection:
            # Read the counters first, so that a concurrent change is loaded twice rather than missed.
            versions = {row.name: row.version for row in connection.execute(select(tables.changes))}
            changed_types = [
                rule_type
                for rule_type in rule_types
                if known_versions is None or known_versions.get(rule_type) != versions.get(rule_type)
            ]
            return versions, {rule_type: store.read(connection, RULE_TYPES[rule_type]) for rule_type in changed_types}

    def list_rules(self, rule_type: str) -> list[Any]:
        """Return all rules of one type, including expired ones."""
        return self.read([rule_type])[1][rule_type]

    def put(self, rules: Iterable[Rule], *, now: datetime) -> list[Rule]:
        """Add or replace rules by ID and return those that are new.

        An automatic rule replaces an existing one only if it expires later. Expired rules of the same types are
        deleted.

        Raises:
            TooManyRules: Nothing was written.
            StateUnavailable: Some rule types may have been written.
        """
        rules_by_type: dict[str, list[Rule]] = {}
        for rule in rules:
            rules_by_type.setdefault(get_rule_type(rule).name, []).append(rule)
        new_rules: list[Rule] = []
        for rule_type, rules_of_type in rules_by_type.items():
            with self.versioned_transaction(rule_type) as connection:
                previous_rules = self._load_rules_before_change(
                    connection, rule_type, [rule.id for rule in rules_of_type], now
                )
                new_rules += store.put(connection, RULE_TYPES[rule_type], rules_of_type, now=now)
                self.audit_changes(
                    connection,
                    rule_type,
                    [
                        RuleChange(grouped_rule.id, previous_rules.get(grouped_rule.id), grouped_rule)
                        for grouped_rule in rules_of_type
                    ],
                    now,
                )
        return new_rules

    def remove(self, rule_type: str, ids: Iterable[str], *, now: datetime) -> list[str]:
        """Remove rules and return the IDs of those that existed and had not expired.

        Raises:
            StateUnavailable: Nothing was written.
        """
        ids = list(ids)
        with self.versioned_transaction(rule_type) as connection:
            previous_rules = self._load_rules_before_change(connection, rule_type, ids, now)
            removed_ids = store.remove(connection, RULE_TYPES[rule_type], ids, now=now)
            self.audit_changes(
                connection, rule_type, [RuleChange(id, previous_rules.get(id)) for id in removed_ids], now
            )
            return removed_ids

    def _load_rules_before_change(
        self, connection: Connection, rule_type: str, ids: Iterable[str], now: datetime
    ) -> dict[str, Rule]:
        """Load the active rules that are about to change, for the audit log; empty if changes are not audited."""
        if self.author is None:
            return {}
        wanted_ids = set(ids)
        stored_rules: list[Rule] = store.read(connection, RULE_TYPES[rule_type])
        return {rule.id: rule for rule in stored_rules if rule.id in wanted_ids and not rule.is_expired(now)}

    def audit_changes(
        self, connection: Connection, rule_type: str, changes: Sequence[RuleChange], now: datetime
    ) -> None:
        """Write changes to the audit log within this transaction, if there is an author."""
        if self.author is not None:
            audit_log.record_changes(connection, self.author, rule_type, changes, now)

    def audit_operation(self, command: str) -> None:
        """Write a queue operation to the audit log, described as the equivalent command.

        Raises:
            StateUnavailable: The database is unreachable.
        """
        with self.transaction(writes=True) as connection:
            self.audit_changes(connection, "queues", [RuleChange(command)], utc_now())

    def read_audit_log(self, *, before_id: str = "", limit: int = 100) -> list[AuditRecord]:
        """Return a page of the audit log, newest first. *before_id* is the last ID of the previous page.

        Raises:
            StateUnavailable: The database is unreachable.
        """
        with self.transaction() as connection:
            return audit_log.read(connection, before_id=before_id, limit=limit)

    @contextlib.contextmanager
    def versioned_transaction(self, name: str) -> Iterator[Connection]:
        """Open a write transaction and increment the named version counter, whose row lock serializes writers.

        Raises:
            StateUnavailable: Nothing was written.
        """
        with self.transaction(writes=True) as connection:
            connection.execute(text(tables.INCREMENT_VERSION), {"name": name})
            yield connection

    @contextlib.contextmanager
    def transaction(self, *, writes: bool = False) -> Iterator[Connection]:
        """Open a transaction.

        Raises:
            StateUnavailable: The database is unreachable.
        """
        try:
            engine = self._get_current_engine()
            with engine.connect().execution_options(writes=writes) as connection, connection.begin():
                yield connection
        except (SQLAlchemyError, OSError) as error:
            raise StateUnavailable(f"{self}: {format_database_error(error)}") from error
        except ConfigError as error:  # the file was replaced at runtime and may yet be restored
            raise StateUnavailable(str(error)) from error

    def _get_current_engine(self) -> Engine:
        """Return the engine, reconnecting if it is closed or the SQLite file has been replaced."""
        if self._engine is None or (self._path is not None and _get_writable_inode(self._path) != self._inode):
            self.open()
        assert self._engine is not None
        return self._engine


def _get_writable_inode(path: Path) -> int:
    """Return the inode of *path*, or raise ``OSError`` if the file is missing or not writable.

    The file is not opened, because closing it would release SQLite's locks.
    """
    if not os.access(path, os.R_OK | os.W_OK) and path.exists():
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
    return path.stat().st_ino


def _read_schema_version(connection: Connection) -> int:
    if not inspect(connection).has_table(tables.format_table.name):
        return 0
    version: int = connection.execute(select(tables.format_table.c.format)).scalar_one()
    return version


@contextlib.contextmanager
def open_database(address: str, *, author: Author | None = None) -> Iterator[Database]:
    """Open the database for the duration of the block. The audit log attributes its changes to *author*."""
    with contextlib.closing(Database(address, author=author)) as database:
        database.open()
        yield database


async def run_with_database(
    address: str, operation: Callable[[Database], T], *, author: Author | None, timeout_s: float
) -> T:
    """Run *operation* in a thread, on a connection of its own.

    Raises:
        TimeoutError: The operation timed out. It keeps running, and its result is discarded.
    """

    def run() -> T:
        with open_database(address, author=author) as database:
            return operation(database)

    return await run_in_thread(run, timeout_s=timeout_s)
