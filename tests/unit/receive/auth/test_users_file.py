"""The password file backend."""

from __future__ import annotations

import os

import pytest

from mtaq.model.login import AuthVerdict
from mtaq.receive.auth import users_file
from mtaq.receive.auth.users_file import PasswordFileBackend, check_password_file, parse_password_file

ACCEPTED, REFUSED = AuthVerdict.ACCEPTED, AuthVerdict.REFUSED

# The password is "password".
HASH = "$6$devsalt0$y0WlqTqRTWjxwy/m9kVJgfwVbQX1I6cZr5lD4xDLWGzyfDSUZrVGqazZL8I6nVDlowjnooIE6NP2nPWlExs1a0"
OTHER = "$5$devs0$EEfrdCwg3IWD3m6G./8P8Oq.VLQLOQfs3rhpi/qNV9B"
IP = "192.0.2.1"


@pytest.fixture
async def users(tmp_path):
    """A password file with the user ada and one user without a password."""
    path = tmp_path / "users"
    path.write_text(f"ada:{HASH}\nlocked:!{HASH}\n")
    backend = PasswordFileBackend(str(path))
    yield backend, path
    await backend.close()


@pytest.mark.parametrize(
    ("user", "password", "verdict"),
    [("ada", "password", ACCEPTED), ("ada", "Password", REFUSED), ("eve", "password", REFUSED),
     ("locked", "password", REFUSED), ("ada:", "password", REFUSED), (HASH, "x", REFUSED)],
)  # fmt: skip
async def test_accepts_only_listed_user_with_matching_password(users, user, password, verdict):
    assert await users[0].check(user, password, IP) is verdict


async def test_file_is_reloaded_when_modified_or_replaced(users):
    backend, path = users
    assert await backend.check("bob", "password", IP) is REFUSED
    path.write_text(f"ada:{HASH}\nbob:{OTHER}\n")
    assert await backend.check("bob", "password", IP) is ACCEPTED
    times = path.stat()
    replacement = path.with_suffix(".new")
    replacement.write_text(f"ada:{HASH}\neve:{OTHER}\n")
    os.utime(replacement, ns=(times.st_atime_ns, times.st_mtime_ns))
    replacement.rename(path)
    assert await backend.check("bob", "password", IP) is REFUSED
    assert await backend.check("eve", "password", IP) is ACCEPTED


async def test_unreadable_file_raises_until_it_is_restored(users):
    backend, path = users
    assert await backend.check("ada", "password", IP) is ACCEPTED
    path.rename(path.with_suffix(".away"))
    with pytest.raises(OSError, match="No such file"):
        await backend.check("ada", "password", IP)
    path.with_suffix(".away").rename(path)
    assert await backend.check("ada", "password", IP) is ACCEPTED


@pytest.mark.parametrize("content", [f"ada:{HASH}\n", "locked:!\n", ""])
async def test_hash_is_computed_for_unknown_user(tmp_path, monkeypatch, content):
    """Timing therefore does not reveal whether a user exists."""
    computed = []
    monkeypatch.setattr(users_file, "verify_password", lambda password, hash_text: computed.append(hash_text))
    path = tmp_path / "users"
    path.write_text(content)
    backend = PasswordFileBackend(str(path))
    assert await backend.check("eve", "x", IP) is REFUSED
    assert len(computed) == 1
    assert computed[0].startswith("$6$")
    await backend.close()


async def test_dummy_hash_for_unknown_users_never_matches(tmp_path):
    path = tmp_path / "users"
    path.write_text("")
    backend = PasswordFileBackend(str(path))
    assert await backend.check("eve", "", IP) is REFUSED
    await backend.close()


def test_parser_tolerates_comments_shadow_fields_crlf_and_invalid_bytes():
    content = f"# users\n\nada:{HASH}:19000:0:99999:7:::\r\n bob:{OTHER} \nada:{OTHER}\nnobody\n:x\n".encode()
    assert parse_password_file(content + b"\x81\x8d:x\n#eve:x\n") == {"ada": HASH, "bob": OTHER, "\ufffd\ufffd": "x"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "cp1252"])
def test_file_encoding_is_detected(encoding):
    assert parse_password_file(f"jürgen:{HASH}\r\nada:{OTHER}\r\n".encode(encoding)) == {"jürgen": HASH, "ada": OTHER}


@pytest.mark.parametrize(
    "line",
    [f"ada: {HASH} ", f"ada:{{SHA512-CRYPT}}{HASH}:1000:1000::/home/ada::", f"ada:{{crypt}}{HASH}", f"ada :{HASH}"],
)
def test_parser_accepts_whitespace_and_dovecot_scheme_prefixes(line):
    assert parse_password_file(line.encode()) == {"ada": HASH}


MD5 = "$apr1$gW5aeVQD$UibKL4FGP9O2Z2nGi1UAd."


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (f"ada:{HASH}", "wrong password"),
        (f"grace:{HASH}", "no such user"),
        (f"ada:{MD5}", "MD5"),
        ("ada:{SSHA}c2VjcmV0", "digest"),
        ("ada:{PLAIN}secret", "plaintext"),
        ("ada:secret", "unknown format"),
        (f"ada:{HASH[:-1]}", "truncated"),
        (f"ada:!{HASH}", "locked"),
        ("ada:", "missing"),
    ],
)
async def test_password_file_explains_failed_login_without_revealing_password_hash(tmp_path, line, reason):
    path = tmp_path / "users"
    path.write_text(f"# users\n{line}\n")
    backend = PasswordFileBackend(str(path))
    assert await backend.check("ada", "wrong", IP) is REFUSED
    reported = backend.rejection_reason("ada")
    assert reason in reported
    assert "secret" not in reported
    await backend.close()
    found = check_password_file(str(path))
    works = HASH in line and "!" not in line
    assert (found.usable, [number for number, _ in found.unusable]) == ((1, []) if works else (0, [2]))


async def test_hash_is_computed_for_user_with_unsupported_hash(tmp_path, monkeypatch):
    """Timing therefore does not reveal such users."""
    computed = []
    monkeypatch.setattr(users_file, "verify_password", lambda password, hash_text: computed.append(hash_text))
    path = tmp_path / "users"
    path.write_text(f"eve:{MD5}\nada:{HASH}\n")
    backend = PasswordFileBackend(str(path))
    assert await backend.check("eve", "x", IP) is REFUSED
    assert computed == [HASH]
    await backend.close()


def test_unusable_lines_are_reported_by_line_number(tmp_path):
    path = tmp_path / "users"
    path.write_text(f"ada:{HASH}\n\nada:{OTHER}\nbob\neve:{MD5}\n")
    assert check_password_file(str(path)).usable == 1
    assert [number for number, _ in check_password_file(str(path)).unusable] == [3, 4, 5]


async def test_oversized_file_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setattr(users_file, "_MAX_FILE_BYTES", 10)
    path = tmp_path / "users"
    path.write_text(f"ada:{HASH}\n")
    backend = PasswordFileBackend(str(path))
    with pytest.raises(OSError, match="larger than 10 bytes"):
        await backend.check("ada", "password", IP)
    await backend.close()
