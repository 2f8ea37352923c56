"""Settings per port, across processes and across a reload."""

from __future__ import annotations

import json
import os

import pytest

from mtaq.config import ConfigErrors, Settings, changed_keys, check_merged, load, merge_live, split_cpus_between_roles
from mtaq.config.table import SECTION_OPTIONS


def loaded(*overrides: str) -> Settings:
    """Load the defaults with command-line overrides."""
    return load(path=os.devnull, environ={}, overrides=[f"--{override}" for override in overrides])


def test_port_inherits_values_that_it_does_not_override():
    settings = loaded("smtp-port=25,587", "smtp-maxsize=1MB", "smtp-maxsize@587=2MB", "smtp-timeout@587=9")
    assert settings.receive(25) is settings.reception
    assert settings.receive(587).smtp_maxsize == 2 * 1024 * 1024
    assert settings.receive(587).smtp_timeout == 9
    assert settings.receive(587).smtp_max_recipients == settings.reception.smtp_max_recipients


def test_settings_round_trip_through_json():
    settings = loaded(
        "smtp-port=25,587", "smtp-range@587=10.0.0.0/8", "rabbitmq-address=amqp://u:p@h/", "delivery-timeouts=dot=9",
        "smtp-defaultips=192.0.2.1",
    )  # fmt: skip
    again = Settings.from_raw(json.loads(json.dumps(settings.to_raw())))
    assert again == settings
    assert again.origins == settings.origins
    assert again.warnings


def test_equivalent_configurations_have_no_changed_keys():
    assert changed_keys(loaded(), loaded("smtp-timeout=300", "smtp-port=25")) == ((), ())
    assert changed_keys(loaded(), loaded("smtp-timeout@25=300")) == ((), ())


def test_changed_keys_are_classified_as_reloadable_or_needing_restart():
    new = loaded("smtp-range=10.0.0.0/8", "smtp-port=26", "smtp-timeout@26=5", "log-level=debug", "max-attempts=3")
    changed = changed_keys(loaded(), new)
    assert changed.live == ("smtp-range", "max-attempts", "log-level", "smtp-timeout@26")
    assert changed.restart == ("smtp-port",)


def test_removed_port_override_is_a_change():
    assert changed_keys(loaded("smtp-timeout@25=5"), loaded()).live == ("smtp-timeout@25",)


def test_reload_applies_reloadable_keys_and_keeps_those_that_need_restart():
    running = loaded("smtp-port=25,26", "smtp-timeout@26=5", "smtp-timeout=10", "data-directory=/srv/old")
    new = loaded("smtp-port=25,27", "smtp-timeout=20", "smtp-range=10.0.0.0/8", "data-directory=/srv/new")
    merged = merge_live(running, new)
    assert merged.receive(26).smtp_timeout == 20
    assert merged.receive(25).smtp_range.contains("10.0.0.1")
    assert merged.listen.smtp_port == (25, 26)
    assert merged.process.data_directory == "/srv/old"
    assert changed_keys(merged, new) == ((), ("smtp-port", "data-directory"))
    assert changed_keys(running, merged).restart == ()


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (["rabbitmq-inbox=outbox", "smtp-range=10.0.0.0/8"], ["rabbitmq-inbox=inbox", "smtp-range=0.0.0.0/0"]),
        (["rabbitmq-inbox=outbox", "smtp-port=25"], ["rabbitmq-inbox=outbox", "smtp-port=26", "smtp-range=::/0",
                                                     "smtp-relay@26=none"]),
        (["rabbitmq-inbox=outbox"], ["rabbitmq-inbox=outbox", "smtp-enabled=false", "smtp-range=0.0.0.0/0"]),
    ],
    ids=["another inbox", "another port", "a closed port"],
)  # fmt: skip
def test_partial_reload_cannot_create_open_relay(before, after):
    merged = merge_live(loaded(*before), loaded(*after))
    with pytest.raises(ConfigErrors, match="open relay on port 25"):
        check_merged(merged)
    check_merged(merge_live(loaded(*before), loaded(*before)))


def test_only_listed_smtp_and_delivery_keys_need_restart():
    rows = (*SECTION_OPTIONS["reception"], *SECTION_OPTIONS["deliver"])
    assert {row.key for row in rows if not row.reload} == {
        "smtp-certificate", "smtp-key", "smtp-enabled", "smtp-archive", "smtp-ip",
    }  # fmt: skip


def test_cpus_are_split_between_receive_and_deliver_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mtaq.config.settings.limit_workers", lambda count: count)
    for processors, each in ((1, 1), (2, 1), (5, 2), (16, 8)):
        monkeypatch.setattr("mtaq.config.settings.cpu_count", lambda processors=processors: processors)
        shared = split_cpus_between_roles(loaded())
        assert shared.process.smtp_threads == each
        assert Settings.from_raw(shared.to_raw()).process.smtp_threads == each
        assert shared.origins["smtp-threads"] == "default"
    assert split_cpus_between_roles(loaded("smtp-threads=1")).origins["smtp-threads"] == "command line"
