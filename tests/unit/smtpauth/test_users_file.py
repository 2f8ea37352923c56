"""The file of users and hashes."""

from __future__ import annotations

import os

import pytest

from mtaq.model.login import AuthVerdict
from mtaq.smtpauth import users_file
from mtaq.smtpauth.users_file import PasswordFileBackend, check_password_file, parse_password_file

ACCEPTED, REFUSED = AuthVerdict.ACCEPTED, AuthVerdict.REFUSED

# The password is "password".
HASH = "$6$devsalt0$y0WlqTqRTWjxwy/m9kVJgfwVbQX1I6cZr5lD4xDLWGzyfDSUZrVGqazZL8I6nVDlowjnooIE6NP2nPWlExs1a0"
OTHER = "$5$devs0$EEfrdCwg3IWD3m6G./8P8Oq.VLQLOQfs3rhpi/qNV9B"
IP = "192.0.2.1"


@pytest.fixture
async def users(tmp_path):
    """A file with Ada and one user without a password."""
    path = tmp_path / "users"
    path.write_text(f"ada:{HASH}\nlocked:!{HASH}\n")
    form = PasswordFileBackend(str(path))
    yield form, path
    await form.close()


@pytest.mark.parametrize(
    ("user", "password", "verdict"),
    [("ada", "password", ACCEPTED), ("ada", "Password", REFUSED), ("eve", "password", REFUSED),
     ("locked", "password", REFUSED), ("ada:", "password", REFUSED), (HASH, "x", REFUSED)],
)  # fmt: skip
async def test_check(users, user, password, verdict):
    """Who stands in the file with that password's hash is accepted."""
    assert await users[0].check(user, password, IP) is verdict


async def test_the_file_is_read_again_when_it_changed(users):
    """A user added, changed or removed counts at once, whether the file was written or replaced."""
    form, path = users
    assert await form.check("bob", "password", IP) is REFUSED
    path.write_text(f"ada:{HASH}\nbob:{OTHER}\n")
    assert await form.check("bob", "password", IP) is ACCEPTED
    times = path.stat()
    replacement = path.with_suffix(".new")
    replacement.write_text(f"ada:{HASH}\neve:{OTHER}\n")
    os.utime(replacement, ns=(times.st_atime_ns, times.st_mtime_ns))
    replacement.rename(path)
    assert await form.check("bob", "password", IP) is REFUSED
    assert await form.check("eve", "password", IP) is ACCEPTED


async def test_a_file_that_cannot_be_read(users):
    """Without its file the form does not know, even of whom it knew before; when it is back, it does."""
    form, path = users
    assert await form.check("ada", "password", IP) is ACCEPTED
    path.rename(path.with_suffix(".away"))
    with pytest.raises(OSError, match="No such file"):
        await form.check("ada", "password", IP)
    path.with_suffix(".away").rename(path)
    assert await form.check("ada", "password", IP) is ACCEPTED


@pytest.mark.parametrize("content", [f"ada:{HASH}\n", "locked:!\n", ""])
async def test_unknown_users_cost_a_hash(tmp_path, monkeypatch, content):
    """For a user that does not exist a hash is computed as well, so that time does not tell who does."""
    computed = []
    monkeypatch.setattr(users_file, "verify_password", lambda password, hash_text: computed.append(hash_text))
    path = tmp_path / "users"
    path.write_text(content)
    form = PasswordFileBackend(str(path))
    assert await form.check("eve", "x", IP) is REFUSED
    assert len(computed) == 1
    assert computed[0].startswith("$6$")
    await form.close()


async def test_a_user_called_like_the_stand_in(tmp_path):
    """The hash that stands in for unknown users lets nobody in."""
    path = tmp_path / "users"
    path.write_text("")
    form = PasswordFileBackend(str(path))
    assert await form.check("eve", "", IP) is REFUSED
    await form.close()


def test_lines():
    """Comments, empty lines, fields of /etc/shadow, Windows line ends and bytes that are no text do no harm."""
    content = f"# users\n\nada:{HASH}:19000:0:99999:7:::\r\n bob:{OTHER} \nada:{OTHER}\nnobody\n:x\n".encode()
    assert parse_password_file(content + b"\x81\x8d:x\n#eve:x\n") == {"ada": HASH, "bob": OTHER, "\ufffd\ufffd": "x"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "cp1252"])
def test_encodings(encoding):
    """Names have their umlauts in whatever an editor saved."""
    assert parse_password_file(f"jürgen:{HASH}\r\nada:{OTHER}\r\n".encode(encoding)) == {"jürgen": HASH, "ada": OTHER}


@pytest.mark.parametrize(
    "line",
    [f"ada: {HASH} ", f"ada:{{SHA512-CRYPT}}{HASH}:1000:1000::/home/ada::", f"ada:{{crypt}}{HASH}", f"ada :{HASH}"],
)
def test_forms_of_other_programs(line):
    """Blanks around a hash and the names that Dovecot gives the schemes do no harm."""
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
async def test_why_a_login_is_refused(tmp_path, line, reason):
    """The operator learns the reason, never the hash, and the same is said of the line."""
    path = tmp_path / "users"
    path.write_text(f"# users\n{line}\n")
    form = PasswordFileBackend(str(path))
    assert await form.check("ada", "wrong", IP) is REFUSED
    told = form.rejection_reason("ada")
    assert reason in told
    assert "secret" not in told
    await form.close()
    found = check_password_file(str(path))
    works = HASH in line and "!" not in line
    assert (found.usable, [number for number, _ in found.unusable]) == ((1, []) if works else (0, [2]))


async def test_unusable_hashes_cost_a_hash(tmp_path, monkeypatch):
    """A user whose hash is of an unusable kind is refused as slowly as others."""
    computed = []
    monkeypatch.setattr(users_file, "verify_password", lambda password, hash_text: computed.append(hash_text))
    path = tmp_path / "users"
    path.write_text(f"eve:{MD5}\nada:{HASH}\n")
    form = PasswordFileBackend(str(path))
    assert await form.check("eve", "x", IP) is REFUSED
    assert computed == [HASH]
    await form.close()


def test_lines_that_let_nobody_in(tmp_path):
    """Each is named by its number."""
    path = tmp_path / "users"
    path.write_text(f"ada:{HASH}\n\nada:{OTHER}\nbob\neve:{MD5}\n")
    assert check_password_file(str(path)).usable == 1
    assert [number for number, _ in check_password_file(str(path)).unusable] == [3, 4, 5]


async def test_a_file_that_is_too_large(tmp_path, monkeypatch):
    """A file beyond all measure is not taken into memory."""
    monkeypatch.setattr(users_file, "_MAX_FILE_BYTES", 10)
    path = tmp_path / "users"
    path.write_text(f"ada:{HASH}\n")
    form = PasswordFileBackend(str(path))
    with pytest.raises(OSError, match="larger than 10 bytes"):
        await form.check("ada", "password", IP)
    await form.close()
