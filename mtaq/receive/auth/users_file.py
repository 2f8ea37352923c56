"""The ``file://`` backend: a file of ``user:hash`` lines, reloaded when it changes.

Fields after the hash are ignored, so /etc/shadow-style and Dovecot files work unchanged. Blank lines and ``#`` comments
are skipped, and a user's first line wins. An unreadable file raises ``OSError``, a temporary failure.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import BinaryIO, NamedTuple

from mtaq.model.login import AuthVerdict
from mtaq.model.text_file import decode
from mtaq.receive.auth.crypt import explain_unusable_hash, is_usable, verify_password

_MAX_FILE_BYTES = 64 * 1024 * 1024
#: Used to equalize timing when the file has no usable hash. No password matches it.
_DUMMY_HASH = "$6$mtaq$" + "." * 86
#: Dovecot's scheme prefixes for crypt(3) hashes.
_match_scheme = re.compile(r"\{(?:SHA512-CRYPT|SHA256-CRYPT|BLF-CRYPT|CRYPT)\}", re.IGNORECASE).match


class _FileVersion(NamedTuple):
    mtime_ns: int
    ctime_ns: int
    inode: int
    size_bytes: int


class PasswordFileBackend:
    """Authenticates against a password file."""

    max_concurrency = 1000  # the thread pool is the real limit

    def __init__(self, path: str) -> None:
        self._path = path
        self._version: _FileVersion | None = None
        self._hashes: dict[str, str] = {}
        self._threads = ThreadPoolExecutor(max_workers=4, thread_name_prefix="users-file")

    @property
    def name(self) -> str:
        """The backend URL."""
        return f"file://{self._path}"

    async def check(self, user: str, password: str, client_ip: str) -> AuthVerdict:
        """Verify the password in a thread, since hashing is deliberately slow."""
        is_accepted = await asyncio.get_running_loop().run_in_executor(self._threads, self._verify, user, password)
        return AuthVerdict.ACCEPTED if is_accepted else AuthVerdict.REFUSED

    async def close(self) -> None:
        """Shut down the thread pool."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _verify(self, user: str, password: str) -> bool:
        hashes = self.read_hashes()
        if is_usable(hashes.get(user, "")):
            return verify_password(password, hashes[user])
        # Hash anyway, so that timing does not reveal which users exist.
        verify_password(password, next(filter(is_usable, hashes.values()), _DUMMY_HASH))
        return False

    def rejection_reason(self, user: str) -> str:
        """Explain why ``check`` rejected *user*. For the operator only; never send this to a client.

        Raises:
            OSError: The file cannot be read.
        """
        hashes = self.read_hashes()
        if user not in hashes:
            return "no such user"
        reason = explain_unusable_hash(hashes[user])
        return f"this user's hash is {reason}" if reason else "wrong password"

    def read_hashes(self) -> dict[str, str]:
        """Return the password hashes by user, parsing the file again only if it has changed."""
        with open(self._path, "rb") as file:
            file_stat = os.fstat(file.fileno())
            version = _FileVersion(file_stat.st_mtime_ns, file_stat.st_ctime_ns, file_stat.st_ino, file_stat.st_size)
            if version != self._version:
                self._hashes, self._version = parse_password_file(_read_password_file(file, self._path)), version
        return self._hashes


def _read_password_file(file: BinaryIO, path: str) -> bytes:
    content = file.read(_MAX_FILE_BYTES + 1)
    if len(content) > _MAX_FILE_BYTES:
        raise OSError(errno.EFBIG, f"{path} is larger than {_MAX_FILE_BYTES} bytes")
    return content


def parse_password_file(content: bytes) -> dict[str, str]:
    """Return the hash for each user, skipping malformed lines."""
    hashes: dict[str, str] = {}
    for _, user, hash_text in _iter_entries(content):
        if user:
            hashes.setdefault(user, hash_text)
    return hashes


def _iter_entries(content: bytes) -> Iterator[tuple[int, str, str]]:
    """Yield the line number, user and hash of each entry. The user is empty for malformed lines."""
    for line_number, line in enumerate(re.split("\r\n|\r|\n", decode(content)), 1):
        user, colon, rest = line.strip().partition(":")
        if user and not user.startswith("#"):
            hash_text = rest.partition(":")[0].strip()
            scheme = _match_scheme(hash_text)
            yield line_number, user.strip() if colon else "", hash_text[scheme.end() :] if scheme else hash_text


class PasswordFileReport(NamedTuple):
    """The result of checking a password file.

    Attributes:
        usable: The number of users who can log in.
        unusable: The line number and reason for each invalid entry, without names or hashes.
    """

    usable: int
    unusable: list[tuple[int, str]]


def check_password_file(path: str) -> PasswordFileReport:
    """Find the invalid entries in a password file. Raises ``OSError`` if it cannot be read."""
    with open(path, "rb") as file:
        content = _read_password_file(file, path)
    usable: set[str] = set()
    seen_users: set[str] = set()
    unusable = []
    for line_number, user, hash_text in _iter_entries(content):
        if not user:
            unusable.append((line_number, "expected user:hash"))
        elif user in seen_users:
            unusable.append((line_number, "duplicate user; only the first line is used"))
        elif reason := explain_unusable_hash(hash_text):
            unusable.append((line_number, f"the hash is {reason}"))
        else:
            usable.add(user)
        seen_users.add(user)
    return PasswordFileReport(len(usable), unusable)
