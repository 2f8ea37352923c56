"""The SMTP AUTH examples in docs/guide/access-control.md; only directories and hosts are replaced."""

from __future__ import annotations

import hashlib
import os
import re
import sqlite3
import ssl
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import trustme

from mtaq.runtime import exits
from tests.support import login_servers
from tests.support.guide import blocks, commands, section
from tests.support.login_servers import (
    FREERADIUS,
    PASSWORD,
    SLAPD,
    running_freeradius,
    running_slapd,
    running_web_server,
    system_account,
)

TEXT = section("access-control.md", "SMTP AUTH")
PAM_SERVICE = Path("/etc/pam.d/mtaq")

Check = Callable[..., int]


def backend_config(scheme: str) -> str:
    """Return the guide's configuration block for an authentication backend."""
    (block,) = [block for block in blocks(TEXT) if re.fullmatch(rf"smtp-auth: {scheme}://\S+\n", block)]
    return block


@pytest.fixture
def authority(tmp_path: Path) -> trustme.CA:
    """The CA for the certificates of the relay and of the test servers."""
    authority = trustme.CA()
    issued = authority.issue_cert("mail.example.com", "localhost")
    issued.cert_chain_pems[0].write_to_path(tmp_path / "mail.example.com.pem")
    issued.private_key_pem.write_to_path(tmp_path / "mail.example.com.key")
    authority.cert_pem.write_to_path(tmp_path / "authority.pem")
    return authority


@pytest.fixture
def environment(tmp_path: Path, authority: trustme.CA) -> dict[str, str]:
    """The environment for the guide's commands, without the configuration."""
    return {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "SSL_CERT_FILE": str(tmp_path / "authority.pem"),
        "LANG": "C.UTF-8",
    }


def to_environment(configuration: str, directory: Path) -> dict[str, str]:
    """Convert a configuration to environment variables, replacing /etc/mtaq with *directory*."""
    pairs = (line.split(": ", 1) for line in configuration.replace("/etc/mtaq", str(directory)).splitlines())
    return {"MTAQ_" + key.upper().replace("-", "_").replace("@", "__"): value for key, value in pairs}


@pytest.fixture
def check(tmp_path: Path, environment: dict[str, str]) -> Check:
    """Try a login with a configuration; return the exit status."""

    def run(configuration: str, password: str, user: str = "ada") -> int:
        certificate = "smtp-certificate: /etc/mtaq/mail.example.com.pem\nsmtp-key: /etc/mtaq/mail.example.com.key\n"
        result = subprocess.run(
            [sys.executable, "-m", "mtaq", "check-auth", user, "--password-stdin"],
            input=f"{password}\n".encode(), check=False, capture_output=True,
            env={**environment, **to_environment(certificate + configuration, tmp_path)},
        )  # fmt: skip
        assert result.stderr == b""
        return result.returncode

    return run


@pytest.mark.peers("openssl")
def test_smtp_auth_guide_commands_print_documented_output(tmp_path: Path, environment: dict[str, str]) -> None:
    environment |= to_environment(blocks(TEXT)[0], tmp_path)
    found = commands(TEXT)
    assert len(found) == 3
    (tmp_path / "users").touch()
    for command, output in ((part.replace("/etc/mtaq", str(tmp_path)) for part in pair) for pair in found):
        result = subprocess.run(
            ["bash", "-c", command], env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            check=False,
        )  # fmt: skip
        assert result.stdout == output, command


def test_guide_hardcoded_auth_backend_accepts_both_listed_users(check: Check) -> None:
    assert check(backend_config("hardcoded"), "correct horse") == exits.OK
    assert check(backend_config("hardcoded"), "x,y", "grace@example.com") == exits.OK
    assert check(backend_config("hardcoded"), "x,y") == exits.NO_PERMISSION


@pytest.mark.peers("openssl")
@pytest.mark.parametrize("method", ["-6", "-5"])
def test_guide_file_auth_backend_checks_sha_crypt_hashes(check: Check, tmp_path: Path, method: str) -> None:
    hashed = subprocess.run(["openssl", "passwd", method, "x"], check=True, capture_output=True, text=True)
    (tmp_path / "users").write_text(f"# users\nada:{hashed.stdout.strip()}:more\n")
    assert check(backend_config("file"), "x") == exits.OK
    assert check(backend_config("file"), "y") == exits.NO_PERMISSION


def test_guide_exec_auth_backend_checks_password_and_defers_without_database(check: Check, tmp_path: Path) -> None:
    (script,) = blocks(TEXT, "python")
    (tmp_path / "login").write_text(script.replace("/var/lib/accounts", str(tmp_path)))
    (tmp_path / "login").chmod(0o755)
    assert check(backend_config("exec"), "x") == exits.TEMPORARY
    with sqlite3.connect(tmp_path / "accounts.db") as database:
        database.execute("CREATE TABLE users (name, salt, hash)")
        hashed = hashlib.scrypt(PASSWORD.encode(), salt=b"salt", n=16384, r=8, p=1)
        database.execute("INSERT INTO users VALUES ('ada', ?, ?)", (b"salt", hashed))
    database.close()
    assert check(backend_config("exec"), PASSWORD) == exits.OK
    assert check(backend_config("exec"), "x") == exits.NO_PERMISSION
    assert check(backend_config("exec"), PASSWORD, "eve") == exits.NO_PERMISSION


def test_guide_https_auth_backend_accepts_only_correct_password(check: Check, authority: trustme.CA) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("localhost").configure_cert(context)
    with running_web_server(("ada",), tls=context) as web:
        configuration = backend_config("https").replace("login.example.com", f"localhost:{web.port}")
        assert check(configuration, PASSWORD) == exits.OK
        assert check(configuration, "x") == exits.NO_PERMISSION


@pytest.mark.peers
@pytest.mark.skipif(not os.path.exists(SLAPD), reason="install slapd (Debian package) to run this")
def test_guide_ldap_auth_backend_works_alone_and_after_file_backend(check: Check, tmp_path: Path) -> None:
    (tmp_path / "slapd").mkdir()
    (tmp_path / "users").touch()
    users = {"uid=ada,ou=people,dc=example,dc=com": "ada"}
    files = {"certificate": tmp_path / "mail.example.com.pem", "key": tmp_path / "mail.example.com.key"}
    (chained,) = [block for block in blocks(TEXT) if block.startswith("smtp-auth: file") and "ldaps" in block]
    with running_slapd(tmp_path / "slapd", users, **files) as directory:
        for configuration in (backend_config("ldaps"), chained):
            local_configuration = configuration.replace("directory.example.com", f"localhost:{directory.tls_port}")
            assert check(local_configuration, PASSWORD) == exits.OK
            assert check(local_configuration, "x") == exits.NO_PERMISSION


@pytest.mark.peers
@pytest.mark.skipif(not os.path.exists(FREERADIUS), reason="install freeradius (Debian package) to run this")
def test_guide_radius_auth_backend_accepts_only_correct_password(check: Check, tmp_path: Path) -> None:
    assert blocks(TEXT, "unlang") == [login_servers.SIGNING]
    with running_freeradius(tmp_path, secret="s3cr@t", users=("ada",)) as port:
        configuration = backend_config("radius").replace("radius.example.com:1812", f"127.0.0.1:{port}")
        assert check(configuration, PASSWORD) == exits.OK
        assert check(configuration, "x") == exits.NO_PERMISSION


@pytest.mark.peers
@pytest.mark.system
@pytest.mark.skipif(PAM_SERVICE.exists(), reason="would overwrite an existing PAM service")
def test_guide_pam_auth_backend_accepts_only_listed_system_accounts(check: Check) -> None:
    (service,) = blocks(TEXT, "pam")
    with system_account() as user:
        PAM_SERVICE.write_text(service)
        try:
            assert check(backend_config("users").replace("client*", f"{user[:-1]}*"), PASSWORD, user) == exits.OK
            assert check(backend_config("users").replace("client*", f"{user[:-1]}*"), "x", user) == exits.NO_PERMISSION
            assert check(backend_config("users"), PASSWORD, user) == exits.NO_PERMISSION
        finally:
            PAM_SERVICE.unlink()


def test_smtp_auth_guide_has_no_untested_code_blocks() -> None:
    assert len(blocks(TEXT)) == 10  # receive/test_legacy_devices.py covers the last one
    assert len(re.findall("^```", TEXT, flags=re.MULTILINE)) == 2 * (10 + 3 + 2 + 3)
