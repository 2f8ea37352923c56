"""The output and exit status of ``mtaq check-auth``."""

from __future__ import annotations

import io
import os
import ssl
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import trustme

from mtaq.cli.main import main
from mtaq.runtime import exits
from tests.support.login_servers import PASSWORD, free_port, running_web_server

# The password is "password".
HASH = "$6$devsalt0$y0WlqTqRTWjxwy/m9kVJgfwVbQX1I6cZr5lD4xDLWGzyfDSUZrVGqazZL8I6nVDlowjnooIE6NP2nPWlExs1a0"

Check = Callable[..., int]


@pytest.fixture
def certificate(tmp_path: Path) -> str:
    """Configuration lines for ports with TLS, which SMTP AUTH requires."""
    issued = trustme.CA().issue_cert("mail.example.com")
    issued.cert_chain_pems[0].write_to_path(tmp_path / "cert.pem")
    issued.private_key_pem.write_to_path(tmp_path / "key.pem")
    return f"smtp-port: 25,587\nsmtp-certificate: {tmp_path}/cert.pem\nsmtp-key: {tmp_path}/key.pem\n"


@pytest.fixture
def check(tmp_path: Path, certificate: str, monkeypatch: pytest.MonkeyPatch) -> Check:
    """Run ``check-auth`` with a configuration, passing the password on standard input."""
    for name in [name for name in os.environ if name.startswith("MTAQ_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("MTAQ_DATA_DIRECTORY", str(tmp_path / "data"))
    monkeypatch.setenv("MTAQ_RUN_DIRECTORY", str(tmp_path / "run"))

    def run(lines: str, *arguments: str, password: bytes = b"password\n") -> int:
        (tmp_path / "mtaq.conf").write_text(certificate + lines)
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(password)))
        return main(["check-auth", *arguments, "--password-stdin", "--config", str(tmp_path / "mtaq.conf")])

    return run


def test_check_auth_prints_result_of_each_backend_until_one_accepts(
    check: Check, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "users").write_text(f"ada:{HASH}\n")
    port = free_port()
    lines = f"smtp-auth: hardcoded://ada:other http://127.0.0.1:{port}/ file://{tmp_path}/users hardcoded://ada:never-asked\n"
    assert check(lines, "ada") == exits.OK
    output = capsys.readouterr().out.splitlines()
    assert output[0] == "hardcoded://: refused"
    assert output[1].startswith(f"http://127.0.0.1:{port}/: unavailable (")
    assert output[2:] == [f"file://{tmp_path}/users: accepted"]


def test_check_auth_and_config_check_explain_problems_in_users_file(
    check: Check, certificate: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    users, configuration = tmp_path / "users", tmp_path / "mtaq.conf"
    users.write_text(f"ada:{HASH}\ngrace:$apr1$gW5aeVQD$UibKL4FGP9O2Z2nGi1UAd.\n", "utf-16")
    for user, reason in (("ada", "wrong password"), ("bob", "no such user"), ("grace", "MD5")):
        assert check(f"smtp-auth: file://{users}\n", user, password=b"other\n") == exits.NO_PERMISSION
        assert reason in capsys.readouterr().out
    assert main(["config", "check", "--config", str(configuration)]) == exits.OK
    output = capsys.readouterr()
    assert f"{users}: 1 user can log in\n" in output.out
    assert f"{users}:2: " in output.err
    users.write_text("grace:$apr1$gW5aeVQD$UibKL4FGP9O2Z2nGi1UAd.\n")
    assert main(["config", "check", "--config", str(configuration)]) == exits.CONFIG
    output = capsys.readouterr()
    assert "no valid users" in output.err
    assert "gW5aeVQD" not in output.out + output.err


@pytest.mark.parametrize(
    ("backends", "password", "status"),
    [
        ("hardcoded://ada:password", b"password\n", exits.OK),
        ("hardcoded://ada:password", b"password", exits.OK),
        ("hardcoded://ada:password", b"password\r\n", exits.OK),
        ("hardcoded://ada:password", b"wrong\n", exits.NO_PERMISSION),
        ("hardcoded://ada:password", b"\n", exits.NO_PERMISSION),
        ("hardcoded://ada:password", b"", exits.NO_PERMISSION),
        ("hardcoded://ada:password", b"\xff\n", exits.NO_PERMISSION),
        ("hardcoded://bob:password http://127.0.0.1:{port}/", b"password\n", exits.TEMPORARY),
        ("http://127.0.0.1:{port}/ hardcoded://bob:password", b"password\n", exits.TEMPORARY),
    ],
)
def test_check_auth_exit_status_distinguishes_accepted_rejected_and_unavailable(
    check: Check, backends: str, password: bytes, status: int
) -> None:
    assert check(f"smtp-auth: {backends.format(port=free_port())}\n", "ada", password=password) == status


def test_check_auth_port_option_selects_per_port_backends(check: Check, capsys: pytest.CaptureFixture[str]) -> None:
    lines = "smtp-auth@587: hardcoded://ada:password\n"
    assert check(lines, "ada", "--port", "587") == exits.OK
    assert check(lines, "ada") == exits.CONFIG
    assert check(lines, "ada", "--port", "25") == exits.CONFIG
    assert check("", "ada") == exits.CONFIG
    assert check(lines, "ada", "--port", "x") == exits.USAGE
    output = capsys.readouterr().err.splitlines()
    assert output[0] == "mtaq check-auth: smtp-auth is set for some ports only; use --port 587"
    assert output[1] == "mtaq check-auth: smtp-auth is not set for port 25"
    assert output[2] == "mtaq check-auth: smtp-auth is not set"


def test_check_auth_prompts_for_password_and_never_prints_it(
    certificate: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "mtaq.conf").write_text(f"{certificate}smtp-auth: hardcoded://ada:password\n")
    monkeypatch.setattr("getpass.getpass", lambda _prompt: "password")
    assert main(["check-auth", "ada", "--config", str(tmp_path / "mtaq.conf")]) == exits.OK
    output = capsys.readouterr()
    assert "password" not in output.out + output.err


def test_check_auth_rejects_password_as_command_line_argument() -> None:
    assert main(["check-auth", "ada", "password"]) == exits.USAGE
    assert main(["check-auth", "ada", "--password", "x"]) == exits.USAGE


def test_https_auth_backend_trusts_private_ca_from_ssl_cert_file(certificate: str, tmp_path: Path) -> None:
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("localhost").configure_cert(context)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    with running_web_server(("ada",), tls=context) as web:
        (tmp_path / "mtaq.conf").write_text(f"{certificate}smtp-auth: https://localhost:{web.port}/\n")
        command = [sys.executable, "-m", "mtaq", "check-auth", "ada", "--password-stdin", "--config"]
        for environment, status in [({}, exits.TEMPORARY), ({"SSL_CERT_FILE": f"{tmp_path}/ca.pem"}, exits.OK)]:
            result = subprocess.run(
                [*command, str(tmp_path / "mtaq.conf")], input=PASSWORD.encode(), check=False, capture_output=True,
                env={"PATH": os.environ["PATH"], **environment},
            )  # fmt: skip
            assert result.returncode == status, result.stdout
            assert result.stderr == b""
