"""Options for the rule database and change notifications."""

from __future__ import annotations

import re
from dataclasses import dataclass
from urllib.parse import urlsplit

from mtaq.config.addresses import mask_url
from mtaq.config.option import option
from mtaq.config.values import optional, parse_whole_seconds, queue_name

_FORMAT_HINT = "expected sqlite:///path/to/file, or postgresql://user:password@host:port/database"
_PASSWORD_PARAMETER = re.compile(r"password=[^&]*", re.IGNORECASE)


def validate_database_address(text: str) -> str:
    """Validate a ``sqlite:///path/to/file`` or libpq-style PostgreSQL URL.

    Raises:
        ValueError: The URL is invalid. It is not echoed, since it may contain a password.
    """
    if not text.isprintable() or " " in text:
        raise ValueError(f"the URL contains a space or control character; {_FORMAT_HINT}")
    try:
        parts = urlsplit(text)
    except ValueError:
        raise ValueError(f"not a URL; {_FORMAT_HINT}") from None
    if parts.scheme == "sqlite":
        if not text.startswith("sqlite:///") or not parts.path.strip("/") or parts.query or parts.fragment:
            raise ValueError("missing file path; expected an absolute path, as in sqlite:///var/lib/mtaq/x.db")
    elif parts.scheme not in ("postgresql", "postgres") or not re.match(r"postgres(ql)?://", text):
        raise ValueError(f"unknown scheme; {_FORMAT_HINT}")
    return text


def mask_database(text: str) -> str:
    """Mask passwords in a database URL, including its query string."""
    return text and _PASSWORD_PARAMETER.sub("password=***", mask_url(text))


# Formatting is off to keep each option compact. option() returns a dataclass field.
# fmt: off

@dataclass(frozen=True, kw_only=True)
class StateOptions:
    """Storage for rules that can be changed at runtime, such as local addresses, the blocklist and EHLO names."""

    database_address: str | None = option(
        optional(validate_database_address), "", default_doc="`mtaq.db` in `data-directory`", secret=mask_database,
        aliases=("database",),
        example="postgresql://mtaq:secret@db.example.com/mtaq",
        doc="Rule database: `sqlite:///path/to/file` for a single host, or "
            "`postgresql://user:password@host:port/database` for several instances. mtaq creates and migrates the "
            "tables.")
    database_ttl: int = option(
        parse_whole_seconds, "600", unit="seconds",
        doc="Maximum interval between full reloads of the rule database. Changes made with mtaq commands take "
            "effect within two seconds.")
    cluster_exchange: str | None = option(
        optional(queue_name), "mtaq.cluster",
        doc="RabbitMQ exchange that processes use to announce rule changes and to discover others delivering from "
            "the same outbox. If empty, or with the embedded queue, processes poll for changes.")
