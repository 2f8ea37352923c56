"""Parsing of ``database-address``."""

from __future__ import annotations

import os

import pytest

from mtaq.config import load
from mtaq.config.state import mask_database, validate_database_address


@pytest.mark.parametrize(
    "text",
    [
        "sqlite:///var/lib/mtaq/state.db",
        "sqlite:////var/lib/mtaq/state.db",
        "postgresql://mtaq:secret@db.example.com:5432/mtaq",
        "postgresql://mtaq@db1,db2:5433/mtaq?target_session_attrs=read-write",
        "postgres:///mtaq?host=/var/run/postgresql",
    ],
)
def test_sqlite_and_postgresql_addresses_are_accepted(text):
    assert validate_database_address(text) == text


@pytest.mark.parametrize(
    "text",
    [
        "",
        "mtaq.db",
        "/var/lib/mtaq.db",
        "sqlite://mtaq.db",
        "sqlite:///",
        "sqlite:mtaq.db",
        "sqlite:///x.db?mode=ro",
        "mysql://mtaq:secret@db/mtaq",
        "postgresql:secret",
        "postgresql://mtaq:sec ret@db/mtaq",
        "postgresql://mtaq:secret@db/mtaq\nx",
        "postgresql://[secret/mtaq",
    ],
)
def test_invalid_database_address_error_does_not_leak_password(text):
    with pytest.raises(ValueError, match="expected") as refused:
        validate_database_address(text)
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("postgresql://mtaq:secret@db/mtaq", "postgresql://mtaq:***@db/mtaq"),
        ("postgresql://mtaq:se@cret@db1,db2/mtaq", "postgresql://mtaq:***@db1,db2/mtaq"),
        ("postgresql://db/mtaq?user=mtaq&password=secret", "postgresql://db/mtaq?user=mtaq&password=***"),
        ("postgresql://db/mtaq?password=a@secret&x=1", "postgresql://db/mtaq?password=***&x=1"),
        ("postgresql://db/mtaq?sslpassword=secret", "postgresql://db/mtaq?sslpassword=***"),
        ("sqlite:///var/lib/mtaq.db", "sqlite:///var/lib/mtaq.db"),
        ("secret", "***"),
        ("", ""),
    ],
)
def test_password_in_database_address_is_masked(text, masked):
    assert mask_database(text) == masked


def test_default_database_is_in_data_directory():
    settings = load(path=os.devnull, environ={}, overrides=["--data-directory=/srv/a b"])
    assert settings.database_address == "sqlite:///srv/a%20b/mtaq.db"
    settings = load(path=os.devnull, environ={}, overrides=["--database-address=postgresql:///mtaq"])
    assert settings.database_address == "postgresql:///mtaq"
