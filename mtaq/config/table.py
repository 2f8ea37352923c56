"""The registry of all configuration sections, keys and aliases.

Unsupported MailerQ keys are listed with their replacements, so that an existing MailerQ configuration can be reused.
"""

from __future__ import annotations

from difflib import get_close_matches
from fnmatch import fnmatchcase
from typing import Any

from mtaq.config.alerts import AlertOptions
from mtaq.config.console import ConsoleOptions
from mtaq.config.delivery import DeliverOptions, DnsOptions
from mtaq.config.feedback import FeedbackOptions
from mtaq.config.inbound import ListenOptions, ReceiveOptions
from mtaq.config.option import Option, list_section_options
from mtaq.config.process import LogOptions, ProcessOptions
from mtaq.config.queues import QueueOptions
from mtaq.config.spool import SpoolOptions
from mtaq.config.state import StateOptions
from mtaq.config.storage import StorageOptions

SECTIONS: dict[str, type[Any]] = {
    "listen": ListenOptions,
    "reception": ReceiveOptions,
    "spool": SpoolOptions,
    "queues": QueueOptions,
    "storage": StorageOptions,
    "deliver": DeliverOptions,
    "feedback": FeedbackOptions,
    "dns": DnsOptions,
    "state": StateOptions,
    "process": ProcessOptions,
    "log": LogOptions,
    "alerts": AlertOptions,
    "console": ConsoleOptions,
}
"""The section class for each ``Settings`` attribute, in documentation order."""

SECTION_OPTIONS: dict[str, tuple[Option, ...]] = {
    name: list_section_options(section) for name, section in SECTIONS.items()
}

OPTIONS: dict[str, Option] = {row.key: row for rows in SECTION_OPTIONS.values() for row in rows}
"""All options by key."""

ALIASES: dict[str, str] = {alias: row.key for row in OPTIONS.values() for alias in row.aliases}
"""Deprecated spelling → canonical key."""

IGNORED_KEYS: dict[str, str] = {
    "license": "none; mtaq needs no license",
    "fetch-license": "none; mtaq needs no license",
    "lock": "the processes of an instance share `run-directory`",
    "heartbeat": "none; mtaq sends no usage reports (for AMQP heartbeats, see `rabbitmq-heartbeat`)",
    "heartbeat-enabled": "none; mtaq sends no usage reports (for AMQP heartbeats, see `rabbitmq-heartbeat`)",
    "daemon": "start `mtaq run` from a service manager",
    "disable-crash-*": "none; mtaq sends no crash reports",
    "render-useragent": "none; mtaq does not render pages",
    "temporary-*": "deferred mail is kept in the outbox's delay queues; `rabbitmq-type` and `rabbitmq-declare` apply",
    "rabbitmq-flush-qos": "`rabbitmq-qos`",
    "cluster-address": "`rabbitmq-address`",
    "cluster-verify": "`rabbitmq-verify`",
    "cluster-timeout": "none; instances communicate only through `rabbitmq-address`",
    "plugin-directory": "consumer scripts between the inbox and the outbox",
    "proxy-server": "none; mtaq does not download message content",
    "dns-sockets": "none; each query uses a random source port",
    "dns-buffersize": "`dns-capacity` limits concurrent lookups",
    "dns-threads": "`dns-capacity`",
    "dns-getaddrinfo": "`dns-nameserver`",
    "dns-expire": "`dns-min-ttl`",
    "dns-spread": "`dns-rotate`",
    "database-threads": "none; message processing does not query the database",
    "database-validate": "none; message processing does not query the database",
    "error-log": "`application-log`",
    "*-log-format": "`log-format`; the events are described in docs/reference/events.md",
    "*-bin-log-file": "`application-log`",
    "*-log-directory": "`application-log`",
    "*-log-prefix": "`application-log`",
    "*-log-maxsize": "logrotate; rotated files are reopened automatically",
    "*-log-maxage": "logrotate; rotated files are reopened automatically",
    "*-log-history": "logrotate; rotated files are reopened automatically",
    "*-log-compression": "logrotate; rotated files are reopened automatically",
    "log-directory": "`application-log`",
    "log-history": "logrotate; rotated files are reopened automatically",
    "*-log-file": "`application-log`",
    "www-password": "`www-auth: hardcoded://user:password`; without it the console listens only on loopback",
    "www-*": "none; the web console does not need this setting",
    "storage": "`storage-address`",
    "rabbitmq-minqos": "`rabbitmq-qos`",
    "rabbitmq-retries": "deferred mail is kept in the outbox's delay queues",
    "smtp-sink-username": "`smarthost-username`; the test sink does not use authentication",
    "smtp-sink-password": "`smarthost-password`; the test sink does not use authentication",
    "dsn-mta": "`smtp-hostname`",
    "domain-max*": "`mtaq throttle`",
    "ip-max*": "`mtaq throttle`",
    "connection-max*": "`mtaq throttle`",
    "connection-secure": "`delivery-security`",
    "max-connections": "`smtp-connections`",
    "max-messages": "`rabbitmq-qos`",
    "dns-force": "`dns-nameserver`",
    "dns-helofile": "`mtaq source`",
    "repair-database": "none; the tables are migrated at startup",
    "notify-cluster": "none; changes propagate automatically",
    "spool-threads": "none; one process handles the spool",
    "spool-open-files": "none; one process handles the spool",
    "download-*": "download content in a consumer script",
    "max-threads": "`smtp-threads`",
    "max-memory": "the memory limit of the service manager or container",
}
"""Ignored MailerQ keys or key patterns, mapped to their replacements."""

_BROKER_URL_ADVICE = "`rabbitmq-address: amqp://user:password@host/vhost`"
_SMTP_AUTH_ADVICE = "`smtp-auth: hardcoded://user:password`; without it clients are not authenticated"

REJECTED_KEYS: dict[str, str] = {
    "rabbitmq-host": _BROKER_URL_ADVICE,
    "rabbitmq-user": _BROKER_URL_ADVICE,
    "rabbitmq-password": _BROKER_URL_ADVICE,
    "rabbitmq-vhost": _BROKER_URL_ADVICE,
    "smtp-username": _SMTP_AUTH_ADVICE,
    "smtp-password": _SMTP_AUTH_ADVICE,
    "paused": "`mtaq pause`, run before mail reaches the outbox",
    "purge-database": "a configuration without this key; mtaq never purges the database at startup",
}
"""MailerQ keys that are unsafe to ignore (misrouted mail, missing authentication), mapped to their replacements."""


def find_replacement(key: str) -> str | None:
    """Return the replacement for an ignored MailerQ key, or ``None`` for any other key."""
    return next((advice for pattern, advice in IGNORED_KEYS.items() if fnmatchcase(key, pattern)), None)


def is_key(name: str) -> bool:
    """Return whether *name* is a key, an alias or a known MailerQ key."""
    return name in OPTIONS or name in ALIASES or name in REJECTED_KEYS or find_replacement(name) is not None


def suggest_key(key: str) -> str | None:
    """Return the closest known key to a misspelled *key*, if any."""
    matches = get_close_matches(key.lower().replace("_", "-"), [*OPTIONS, *ALIASES], n=1, cutoff=0.6)
    return ALIASES.get(matches[0], matches[0]) if matches else None
