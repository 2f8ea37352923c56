"""The catalogue agrees with the schemas, the configuration and the limits in the code."""

from __future__ import annotations

import ast
import re
from datetime import timedelta

import pytest

from mtaq.cli.sink import record
from mtaq.config.table import OPTIONS
from mtaq.console.auth import sessions
from mtaq.console.stats import report_counts, site_hours
from mtaq.deliver.tls import mta_sts_store, reports, session_counts
from mtaq.feedback import service
from mtaq.rules import audit_log, cancellations, refresh_tokens, store
from mtaq.storage import catalogue
from mtaq.storage.api_requests import local as api_requests
from mtaq.storage.items import SCHEMA_DIRECTORY, Location, SchemaFile
from mtaq.storage.journal import file as journal
from mtaq.storage.journal import gaps as journal_gaps
from mtaq.storage.postgresql import ip_owners
from mtaq.storage.quotas import tables as quota_tables
from tests.support.catalogue import DATABASES
from tests.support.sources import SOURCES, parse_file

SQLITE_SCHEMAS = [schema for database in DATABASES for schema in (database.schema, *database.additions)]
SCHEMAS = list(dict.fromkeys([*SQLITE_SCHEMAS, *catalogue.POSTGRESQL]))
TABLES = [table for schema in SCHEMAS for table in schema.tables]
ITEMS = [*catalogue.FILES, *TABLES, catalogue.LEGACY_CANCELLATIONS, *catalogue.QUEUES]

CREATE_TABLE = re.compile(r"\bCREATE\s+(?:\w+\s+)?TABLE\s+(?:IF NOT EXISTS\s+)?(\w*)")


def test_every_schema_file_belongs_to_a_database():
    assert sorted(schema.name for schema in SCHEMAS) == sorted(path.name for path in SCHEMA_DIRECTORY.iterdir())


@pytest.mark.parametrize("schema", SCHEMAS, ids=lambda schema: schema.name)
def test_schema_lists_the_tables_that_it_creates(schema):
    assert CREATE_TABLE.findall(";".join(schema.statements)) == [table.name for table in schema.tables]


@pytest.mark.slow
def test_no_table_is_created_outside_the_schema_directory():
    offenders = [
        f"{path}:{node.lineno}"
        for path in SOURCES
        if path.parent.name != "examples"  # those tables belong to the user
        for node in ast.walk(parse_file(path))
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and CREATE_TABLE.search(node.value)
    ]
    assert offenders == []


def test_statements_do_not_end_inside_comments_or_function_bodies():
    schema = SchemaFile("rules_3.sql")
    schema.script = "-- a; b\n\nONE (x, -- c; d\n y);\n-- e\nDO $$ f; g; $$;\n-- h; i\n"
    assert schema.statements == ("ONE (x, -- c; d\n y)", "DO $$ f; g; $$")


def test_named_configuration_keys_exist():
    texts = " ".join(f"{item.name} {item.content} {item.bound} {item.loss} {item.personal_data}" for item in ITEMS)
    keys = {*re.findall(r"[`{]([a-z]+(?:-[a-z]+)+)[`}]", texts), *(location.value for location in Location)}
    assert {"feedback-age", "rabbitmq-outbox"} <= keys <= OPTIONS.keys()


def test_database_needs_a_backup_if_one_of_its_tables_does():
    for database in DATABASES:
        tables = [table for schema in (database.schema, *database.additions) for table in schema.tables]
        assert bool(database.loss) == any(table.loss for table in tables), database.name


def days(duration: float | timedelta) -> str:
    return f"{duration.days if isinstance(duration, timedelta) else duration / 86_400:g} days"


@pytest.mark.parametrize(
    ("name", "limit"),
    [
        ("entries", f"{days(journal.RETENTION_S)}, or {days(journal.UNSETTLED_RETENTION_S)}"),
        ("requests", f"{api_requests.MAX_REQUESTS:,} requests"),
        ("site_hours", days(site_hours.RETENTION_S)),
        ("report_counts", f"{days(report_counts.RETENTION_S)}, and at most {report_counts.MAX_STORED_ROWS:,} rows"),
        ("mtaq_cancel_requests", days(cancellations.LIFETIME)),
        ("mtaq_change_log", f"{audit_log.MAX_RECORDS:,} changes"),
        ("mtaq_control", f"{store.MAX_RULES:,} manual and {store.MAX_AUTOMATIC_RULES:,} automatic"),
        ("mtaq_control", days(refresh_tokens.LIFETIME)),
        ("mtaq_feedback", f"{service.PUBLISHED_TTL_S // (365 * 86_400)} years"),
        ("mtaq_journal_gaps", f"{journal_gaps.GAP_RETENTION_S / 60:g} minutes"),
        ("mtaq_quota_readers", f"{quota_tables.GONE_AFTER_S / 60:g} minutes"),
        ("mtaq_source_ips", f"{ip_owners.RETENTION_DAYS} days"),
        (catalogue.CONSOLE_LOGOUT.name, f"{sessions.SESSION_TTL_S // 3600} hours"),
        (catalogue.MTA_STS_POLICY.name, f"{mta_sts_store.MAX_FILES:,} files"),
        (catalogue.TLS_SESSION_COUNTS.name, f"{days(reports.GIVE_UP_AFTER)}; {session_counts.MAX_POLICIES:,} policies"),
        (catalogue.TRIAL_MAIL.name, f"{record.MAX_TRIAL_MESSAGES:,} messages"),
    ],
)
def test_bound_states_the_limit_that_the_code_enforces(name, limit):
    assert any(re.search(rf"(?<![\d,]){limit}", item.bound) for item in ITEMS if item.name == name)
