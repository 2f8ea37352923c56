"""No setting is silently ignored or reduced."""

from __future__ import annotations

import os

import pytest

from mtaq.broker.address import parse_addresses
from mtaq.config import load
from tests.unit.config.test_checks import load_errors, loaded

EMBEDDED = "rabbitmq-address=embedded:///var/lib/mtaq/queue"
STORE = "storage-address=dir:///var/lib/mtaq/store"


def warned_keys(*overrides: str) -> list[str]:
    return [warning.split(": ")[1] for warning in loaded(*overrides).warnings]


@pytest.mark.parametrize(
    ("setting", "context", "fix"),
    [
        ("smtp-maxsize=100MB", "", STORE),
        ("smtp-maxsize=100MB", "", EMBEDDED),
        ("smtp-maxsize@25=20MB", "", "rabbitmq-maxsize=128MB"),
        ("smtp-maxsize=20MB", f"{STORE} storage-policy=out", "storage-policy=in"),
        ("storage-threshold=10MB", STORE, "rabbitmq-maxsize=128MB"),
        ("rabbitmq-maxpriority=4", "", "rabbitmq-type=classic"),
        ("rabbitmq-verify=false", "", "rabbitmq-address=amqps://rabbit.test/"),
        ("rabbitmq-exchange=mail", EMBEDDED, "rabbitmq-address=amqp://rabbit.test/"),
        ("rabbitmq-address=amqp://rabbit.test/?cafile=/ca.pem", "", "rabbitmq-address=amqps://rabbit.test/?cafile=/a"),
        ("storage-ttl=1d", "", STORE),
        ("smtp-sink-port=2526", "", "smtp-sink-address=127.0.0.1"),
        ("smarthost-port=587", "", "smarthost=relay.test"),
        ("tls-report-from=tls@example.org", "", "rabbitmq-tls-reports=outbox"),
        ("dsn-notify=FAILURE,DELAY", "rabbitmq-results=results", "rabbitmq-dsn=outbox"),
        ("www-roles=ann=admin", "", "www-auth=hardcoded://ann:secret"),
        ("history-subjects=no", "history-size=0", "history-size=1GB"),
        ("rspamd-address=http://rspamd.test", "smtp-port=25,26", "smtp-check@26=spam"),
        ("spamassassin-port=784", "smtp-check=spam rspamd-address=http://rspamd.test", "rspamd-address="),
        ("smtp-hook-timeout@26=5", "smtp-port=25,26 smtp-pipeline@25=parse-full", "smtp-pipeline@26=parse-full"),
        ("smtp-tls-min=1.3", "", "smtp-tls-min=1.2"),
        ("smarthost=" + ",".join(f"h{number}.test" for number in range(21)), "", "smarthost=h1.test"),
        ("smtp-timeout=2h", "", "smtp-session-timeout=3h"),
        ("history-dialogues=2d", "history-age=1d", "history-age=3d"),
        ("delivery-timeouts=rcpt=1600", "", "delivery-attempt-timeout=1600"),
    ],
)
def test_ignored_or_reduced_setting_causes_a_warning(setting: str, context: str, fix: str) -> None:
    assert warned_keys(setting, *context.split()) == [setting.partition("=")[0]]
    assert warned_keys(setting, *context.split(), fix) == []


def test_warning_about_reduced_message_size_names_limit_and_fixes() -> None:
    [warning] = loaded("smtp-maxsize=100MB").warnings
    assert all(text in warning for text in ("12570624", "storage-address", "rabbitmq-maxsize"))


def test_mailerq_variable_warning_names_its_equivalent_and_omits_its_value() -> None:
    environ = {"MAILERQ_RABBITMQ_ADDRESS": "amqp://u:secret@host/", "MAILERQ_PORT": "tcp://10.0.0.1:25"}
    [warning] = load(path=os.devnull, environ=environ, overrides=[]).warnings
    assert "MTAQ_RABBITMQ_ADDRESS" in warning
    assert "secret" not in warning


def test_mailerq_cluster_address_is_parsed_into_several_nodes() -> None:
    short, full = "amqp://u:p;q@one;two:5673;[::1]/v", "amqp://u:p;q@one/v,amqp://u:p;q@two:5673/v,amqp://u:p;q@[::1]/v"
    assert loaded(f"rabbitmq-address={short}").queues.rabbitmq_address == tuple(full.split(","))
    assert parse_addresses(short) == parse_addresses(full)
    assert load_errors("rabbitmq-address=amqp://one;/v")
