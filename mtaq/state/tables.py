"""The rule database's schema and migrations.

Migration *n* upgrades format *n* - 1 to *n*, in SQL that works on both SQLite and PostgreSQL. A released migration must
never change. The table definitions describe the latest format. Times are stored as UTC text, as in the JSON, because
SQLite has no timestamp type.
"""

from __future__ import annotations

from sqlalchemy import BigInteger, Boolean, Column, Integer, MetaData, Table, Text

Migration = tuple[str, ...]
"""The SQL statements that upgrade the schema by one version."""

MIGRATIONS: tuple[Migration, ...] = (
    (
        "CREATE TABLE mtaq_changes (name VARCHAR(40) PRIMARY KEY, version BIGINT NOT NULL)",
        "INSERT INTO mtaq_changes VALUES ('local_addresses', 0), ('blocks', 0), ('sources', 0)",
        "CREATE TABLE mtaq_local_addresses (kind VARCHAR(10) NOT NULL, pattern TEXT NOT NULL,"
        " comment TEXT NOT NULL, created_at VARCHAR(19) NOT NULL, PRIMARY KEY (kind, pattern))",
        "CREATE TABLE mtaq_blocks (network VARCHAR(49) PRIMARY KEY, reason TEXT NOT NULL,"
        " expires_at VARCHAR(19), automatic BOOLEAN NOT NULL, created_at VARCHAR(19) NOT NULL)",
        "CREATE TABLE mtaq_sources (ip VARCHAR(45) PRIMARY KEY, ehlo_name VARCHAR(255) NOT NULL,"
        " created_at VARCHAR(19) NOT NULL)",
    ),
    (
        "INSERT INTO mtaq_changes VALUES ('throttles', 0), ('pauses', 0), ('forced_errors', 0), ('rewrite_rules', 0),"
        " ('flood_patterns', 0), ('response_patterns', 0), ('warm_ups', 0), ('dkim_keys', 0), ('pools', 0),"
        " ('dns_overrides', 0), ('suppressions', 0), ('suppressions_forgotten', 0)",
        "CREATE TABLE mtaq_control (kind VARCHAR(40) NOT NULL, id VARCHAR(330) NOT NULL, entry TEXT NOT NULL,"
        " expires_at VARCHAR(19), automatic BOOLEAN NOT NULL, PRIMARY KEY (kind, id))",
        "CREATE TABLE mtaq_suppressions (pattern VARCHAR(330) NOT NULL, sender_domain VARCHAR(255) NOT NULL,"
        " tag VARCHAR(500) NOT NULL, reason TEXT NOT NULL, expires_at VARCHAR(19), created_at VARCHAR(19) NOT NULL,"
        " removed BOOLEAN NOT NULL, version BIGINT NOT NULL, PRIMARY KEY (pattern, sender_domain, tag))",
        "CREATE INDEX mtaq_suppressions_version ON mtaq_suppressions (version)",
        "CREATE INDEX mtaq_suppressions_expires_at ON mtaq_suppressions (expires_at) WHERE expires_at IS NOT NULL",
    ),
    ("INSERT INTO mtaq_changes VALUES ('tls_levels', 0)",),
)
"""The migrations to formats 1, 2 and so on."""

INCREMENT_VERSION = (
    "INSERT INTO mtaq_changes VALUES (:name, 1) ON CONFLICT (name) DO UPDATE SET version = mtaq_changes.version + 1"
)
"""Increments a rule type's version counter, creating it if necessary."""

CREATE_FORMAT = "CREATE TABLE mtaq_format (format INTEGER NOT NULL)"

CREATE_CHANGE_LOG = (
    "CREATE TABLE IF NOT EXISTS mtaq_change_log (id VARCHAR(30) PRIMARY KEY, at VARCHAR(19) NOT NULL,"
    " author VARCHAR(300) NOT NULL, way VARCHAR(20) NOT NULL, kind VARCHAR(40) NOT NULL, what TEXT NOT NULL,"
    " entry_before TEXT, entry_after TEXT)"
)
"""Creates the audit log table. It is not a migration, so that older versions can still open the database."""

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
