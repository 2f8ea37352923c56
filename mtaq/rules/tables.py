"""The rule database's tables, for SQLAlchemy. The SQL that creates them is in ``mtaq/storage/schema/``.

The definitions describe the latest format. Times are stored as UTC text, as in the JSON, because SQLite has no
timestamp type.
"""

from __future__ import annotations

from sqlalchemy import BigInteger, Boolean, Column, Integer, MetaData, Table, Text

from mtaq.storage import catalogue

Migration = tuple[str, ...]
"""The SQL statements that upgrade the schema by one version."""

MIGRATIONS: tuple[Migration, ...] = tuple(schema.statements for schema in catalogue.RULES_MIGRATIONS)
"""The migrations to formats 1, 2 and so on."""

INCREMENT_VERSION = (
    "INSERT INTO mtaq_changes VALUES (:name, 1) ON CONFLICT (name) DO UPDATE SET version = mtaq_changes.version + 1"
)
"""Increments a rule type's version counter, creating it if necessary."""

_metadata = MetaData()

format_table = Table("mtaq_format", _metadata, Column("format", Integer))
changes = Table("mtaq_changes", _metadata, Column("name", Text, primary_key=True), Column("version", BigInteger))
shared_rules = Table(
    "mtaq_control",
    _metadata,
    Column("kind", Text, primary_key=True),
    Column("id", Text, primary_key=True),
    Column("entry", Text),
    Column("expires_at", Text),
    Column("automatic", Boolean),
)
"""The shared table for all rule types except suppressions and those in ``DEDICATED_TABLES``.

*entry* holds the rule as JSON (see ``rows``); the other columns duplicate some of its fields.
"""

DEDICATED_TABLES = {
    "local_addresses": Table(
        "mtaq_local_addresses",
        _metadata,
        Column("kind", Text, primary_key=True),
        Column("pattern", Text, primary_key=True),
        Column("comment", Text),
        Column("created_at", Text),
    ),
    "blocks": Table(
        "mtaq_blocks",
        _metadata,
        Column("network", Text, primary_key=True),
        Column("reason", Text),
        Column("expires_at", Text),
        Column("automatic", Boolean),
        Column("created_at", Text),
    ),
    "sources": Table(
        "mtaq_sources",
        _metadata,
        Column("ip", Text, primary_key=True),
        Column("ehlo_name", Text),
        Column("created_at", Text),
    ),
}
"""Rule types that predate the shared table and have one column per field. New types use the shared table.

Fields that were added later have no column, because a migration would lock older versions out of the database. They are
kept in the shared table, under the rule's type and ID.
"""

suppressions = Table(
    "mtaq_suppressions",
    _metadata,
    Column("pattern", Text, primary_key=True),
    Column("sender_domain", Text, primary_key=True),
    Column("tag", Text, primary_key=True),
    Column("reason", Text),
    Column("expires_at", Text),
    Column("created_at", Text),
    Column("removed", Boolean),
    Column("version", BigInteger),
)
"""*version* is the table version of the row's last change. A *removed* row is a tombstone until it expires."""

change_log = Table(
    "mtaq_change_log",
    _metadata,
    Column("id", Text, primary_key=True),
    *(Column(name, Text) for name in ("at", "author", "way", "kind", "what", "entry_before", "entry_after")),
)
