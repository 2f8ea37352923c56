"""The example file, the reference and the effective values."""

from __future__ import annotations

import os
import re

from mtaq.config import load
from mtaq.config.render import COMMON_KEYS, render_effective, render_example, render_reference
from mtaq.config.table import IGNORED_KEYS, OPTIONS


def test_example_file_lists_every_effective_key_once_with_common_keys_first():
    keys = re.findall(r"^#([a-z0-9-]+):", render_example(), re.MULTILINE)
    assert sorted(keys) == sorted(row.key for row in OPTIONS.values() if not row.obsolete)
    assert tuple(keys[: len(COMMON_KEYS)]) == COMMON_KEYS


def test_unedited_example_file_yields_defaults(tmp_path):
    path = tmp_path / "mtaq.conf"
    path.write_text(render_example())
    assert load(path=str(path), environ={}, overrides=()).raw_values == {}


def test_example_file_is_valid_when_uncommented(tmp_path):
    text = re.sub(r"^#(?=[a-z0-9-]+:)", "", render_example(), flags=re.MULTILINE)
    elsewhere = (
        "smtp-cert", "smtp-key", "smtp-secure", "user", "smtp-tls-client-ca", "smtp-auth:", "smtp-hook:", "spool-dir",
        "spool-fail", "smarthost-oauth2",  # the latter excludes smarthost-password
    )  # fmt: skip
    kept = [line for line in text.splitlines() if not line.startswith(elsewhere)]
    path = tmp_path / "mtaq.conf"
    path.write_text("\n".join(kept))
    settings = load(path=str(path), environ={}, overrides=())
    assert settings.reception.smtp_range.contains("192.168.1.1")


def test_configuration_reference_lists_every_key_and_alias():
    text = render_reference()
    for row in OPTIONS.values():
        assert re.search(rf"^\| (@ )?`{row.key}` \|", text, re.MULTILINE)
        assert all(f"`{alias}`" in text for alias in row.aliases)
    assert all(f"| `{key}` |" in text for key in IGNORED_KEYS)


def test_generated_configuration_docs_do_not_depend_on_cpu_count_or_hostname(monkeypatch):
    before = render_reference(), render_example()
    monkeypatch.setattr("mtaq.config.process.cpu_count", lambda: 128)
    monkeypatch.setattr("os.uname", lambda: type("Uname", (), {"nodename": "another"}))
    assert (render_reference(), render_example()) == before


def test_effective_values_mask_passwords_and_show_origins():
    settings = load(
        path=os.devnull,
        environ={"MTAQ_RABBITMQ_ADDRESS": "amqp://mtaq:hunter2@host/"},
        overrides=["--smtp-timeout@25=5"],
    )
    text = render_effective(settings)
    assert "hunter2" not in text
    assert re.search(r"^rabbitmq-address: amqp://mtaq:\*\*\*@host/ +# environment$", text, re.MULTILINE)
    assert re.search(r"^smtp-timeout: 300 +# default$", text, re.MULTILINE)
    assert re.search(r"^smtp-timeout@25: 5 +# command line$", text, re.MULTILINE)
    assert re.search(r"^smtp-threads: [0-9]+ +# default$", text, re.MULTILINE)


def test_effective_values_can_be_loaded_as_configuration(tmp_path):
    settings = load(path=os.devnull, environ={}, overrides=["--rabbitmq-inbox=", "--smtp-range@25=10.0.0.0/8"])
    path = tmp_path / "mtaq.conf"
    path.write_text(render_effective(settings).replace("***", "guest"))
    again = load(path=str(path), environ={}, overrides=())
    assert again.ports == settings.ports
    assert again.queues == settings.queues
