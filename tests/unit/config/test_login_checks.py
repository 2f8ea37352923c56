"""Configuration checks for ``smtp-auth``: certificates, files and permissions."""

from __future__ import annotations

import os

import pytest

from mtaq.config import file_checks
from tests.unit.config.test_checks import certificate, load_errors, loaded

__all__ = ["certificate"]  # a fixture

CERTIFIED_ONLY = (
    "port {} has no certificate, and SMTP AUTH requires TLS; expected smtp-certificate too, or "
    "smtp-auth-plaintext-range for legacy devices"
)


def test_smtp_auth_requires_a_certificate(certificate):
    assert load_errors("smtp-port=25,587", "smtp-auth@587=hardcoded://a:b") == [
        f"smtp-auth@587: {CERTIFIED_ONLY.format(587)}"
    ]
    assert load_errors("smtp-auth=hardcoded://a:b") == [f"smtp-auth: {CERTIFIED_ONLY.format(25)}"]
    assert loaded("smtp-auth=hardcoded://a:b", *certificate)
    assert loaded("smtp-auth=hardcoded://a:b", "smtp-enabled=false")


def test_auth_file_or_program_must_exist(certificate, tmp_path):
    assert (
        "cannot be read; expected a file of user:hash" in load_errors(f"smtp-auth=file://{tmp_path}/x", *certificate)[0]
    )
    assert "cannot be read" in load_errors(f"smtp-auth=file://{tmp_path}", *certificate)[0]
    assert "cannot be run; expected a program" in load_errors(f"smtp-auth=exec://{tmp_path}/x", *certificate)[0]
    (tmp_path / "x").write_text("")
    assert loaded(f"smtp-auth=file://{tmp_path}/x", *certificate)
    assert "cannot be run" in load_errors(f"smtp-auth=exec://{tmp_path}/x", *certificate)[0]
    (tmp_path / "x").chmod(0o755)
    assert loaded(f"smtp-auth=exec://{tmp_path}/x", *certificate)


@pytest.mark.skipif(os.geteuid() != 0, reason="becoming another user needs root")
def test_auth_files_must_be_readable_by_configured_user(certificate, tmp_path, monkeypatch):
    users = tmp_path / "users"
    users.write_text("")
    users.chmod(0o600)
    shadow = tmp_path / "shadow"
    monkeypatch.setattr(file_checks, "SHADOW_FILE", str(shadow))
    message = "".join(load_errors(f"smtp-auth=file://{users} users://a", "user=nobody", *certificate))
    assert f"{users} cannot be read by user nobody" in message
    assert "users:// needs" not in message  # without a shadow file, PAM uses other sources
    shadow.write_text("")
    shadow.chmod(0o600)
    assert "cannot be read by user nobody" in "".join(load_errors("smtp-auth=users://a", "user=nobody", *certificate))
