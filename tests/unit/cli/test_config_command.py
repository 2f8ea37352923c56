"""The ``mtaq config`` command."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from mtaq.cli.main import main
from mtaq.config.render import render_example, render_reference
from mtaq.runtime import exits


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch, tmp_path):
    """Remove the ``MTAQ_*`` variables from the environment."""
    for name in [name for name in os.environ if name.startswith("MTAQ_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("MTAQ_DATA_DIRECTORY", str(tmp_path))
    monkeypatch.setenv("MTAQ_RUN_DIRECTORY", str(tmp_path / "run"))


def test_check_exits_0_for_valid_configuration(capsys):
    assert main(["config", "check", "--config", os.devnull]) == exits.OK
    assert capsys.readouterr().err == ""


def test_check_prints_every_error_and_exits_78(capsys, tmp_path):
    path = tmp_path / "mtaq.conf"
    path.write_text("smtp-prot: 25\nsmtp-timeout: x\nlicense: x\n")
    status = main(["config", "check", "--config", str(path), "--smtp-rnge=10.0.0.0/8", "--smtp-maxsize"])
    assert status == exits.CONFIG == 78
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 5
    assert lines[0].startswith(f"warning: {path}:3: license")
    assert lines[1].startswith(f"{path}:1: smtp-prot: unknown key")
    assert "did you mean smtp-range" in "".join(lines)


def test_check_prints_warnings_to_stderr(capsys, monkeypatch):
    monkeypatch.setenv("MTAQ_LICENSE", "x")
    assert main(["config", "check", "--config", os.devnull]) == exits.OK
    assert "warning: environment: MTAQ_LICENSE: has no effect" in capsys.readouterr().err


def test_show_prints_effective_values_and_masks_passwords(capsys):
    arguments = ["--rabbitmq-address=amqp://u:hunter2@h/", "--smtp-range@25=10.0.0.0/8", "--delivery-allow-private"]
    assert main(["config", "show", "--config", os.devnull, *arguments]) == exits.OK
    out = capsys.readouterr().out
    assert "hunter2" not in out
    assert "amqp://u:***@h/" in out
    assert "smtp-range@25: 10.0.0.0/8" in out
    assert "delivery-allow-private: true" in out


def test_example_and_docs_print_generated_files(capsys):
    assert main(["config", "example"]) == exits.OK
    assert capsys.readouterr().out == render_example()
    assert main(["config", "docs"]) == exits.OK
    assert capsys.readouterr().out == render_reference()


def test_check_warns_if_tls_reports_have_no_dkim_key(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Receivers ignore unsigned TLS reports."""
    where = f"--data-directory={tmp_path}"
    reports = ["--rabbitmq-tls-reports=outbox", "--tls-report-from=tls@example.com"]
    check = ["config", "check", "--config", os.devnull, where, *reports]
    assert main(check) == exits.OK
    assert "mtaq dkim generate example.com" in capsys.readouterr().err
    settings = ["--config", os.devnull, where]
    assert main(["dkim", "generate", "example.com", "s1", "--algorithm", "ed25519", *settings]) == exits.OK
    capsys.readouterr()
    assert main(check) == exits.OK
    assert capsys.readouterr().err == ""
