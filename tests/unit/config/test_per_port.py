"""Per-port overrides (``key@port``)."""

from __future__ import annotations

from typing import Any

import pytest

from mtaq.config import ReceiveOptions
from mtaq.config.errors import ConfigProblems
from mtaq.config.option import list_section_options
from mtaq.config.reader import read_environment
from mtaq.config.settings import RawValue, build_settings
from mtaq.config.table import OPTIONS

#: SMTP server keys documented as accepting ``@port``. Keys that don't exist yet are skipped.
PROMISED = """
    smtp-archive smtp-auth smtp-auth-results smtp-certificate smtp-check smtp-check-reject smtp-ciphers
    smtp-connections-per-ip smtp-enabled smtp-extract smtp-extract-range smtp-hook smtp-hostname smtp-key
    smtp-max-recipients smtp-maxsize smtp-parse smtp-pipeline smtp-protection smtp-range smtp-rate-per-ip
    smtp-recipient-domain smtp-relay smtp-sender-domain smtp-session-timeout smtp-tags smtp-timeout smtp-tls-client-ca
    smtp-tls-min smtp-validate-address
"""

#: SMTP server keys that apply to all ports.
COMMON = """
    dsn-advertise rspamd-address smtp-auth-failures smtp-authserv-id smtp-mappable-ips smtp-max-hops
    smtp-probe-senders smtp-proxy smtp-recipient-delimiter smtp-unmappable-ips spamassassin-host spamassassin-port
"""

PER_PORT = [row for row in list_section_options(ReceiveOptions) if row.per_port]

#: Non-default values for options that have no example.
VALUES = {
    "smtp-auth-required": "true",
    "smtp-connections-per-ip": "7", "smtp-enabled": "false", "smtp-hook-timeout": "7", "smtp-max-recipients": "7",
    "smtp-maxsize": "7", "smtp-parse": "none", "smtp-protection": "false", "smtp-received-spf": "true",
    "smtp-recipient-domain": "any",
    "smtp-relay": "none", "smtp-sender-domain": "any", "smtp-session-timeout": "7", "smtp-timeout": "7",
    "smtp-tls-min": "1.3", "smtp-validate-address": "loose",
}  # fmt: skip


@pytest.mark.parametrize("key", PROMISED.split())
def test_documented_keys_accept_port_suffix(key: str) -> None:
    if key in OPTIONS:
        assert OPTIONS[key].per_port


def test_only_listed_smtp_keys_lack_per_port_support() -> None:
    assert sorted(row.key for row in list_section_options(ReceiveOptions) if not row.per_port) == COMMON.split()


@pytest.mark.parametrize("row", PER_PORT, ids=lambda row: row.key)
def test_per_port_value_affects_only_that_port(row: Any) -> None:
    text = row.example or VALUES[row.key]
    settings = build_settings({f"{row.key}@587": RawValue(text, "command line")})
    plain = build_settings({})
    assert getattr(settings.receive(587), row.attribute) == row.parser(text)
    assert getattr(plain.reception, row.attribute) != row.parser(text)
    assert settings.receive(25) == settings.receive(465) == plain.reception


@pytest.mark.parametrize("row", PER_PORT, ids=lambda row: row.key)
def test_per_port_keys_can_be_set_from_environment(row: Any) -> None:
    text = row.example or VALUES[row.key]
    findings = ConfigProblems()
    [entry] = read_environment({f"MTAQ_{row.attribute.upper()}__587": text}, findings)
    assert (entry.name, entry.text, findings.errors) == (f"{row.key}@587", text, [])
