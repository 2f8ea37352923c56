"""``file://``: lines of ``user:hash`` in a file, read again when it changed.

Fields behind the hash do not count, so that files in the form of /etc/shadow and those of Dovecot work as they are;
neither do empty lines and lines that start with ``#``. Of two lines for a user the first counts. A file that cannot be
read is nobody's no: it raises ``OSError``.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import BinaryIO, NamedTuple

from mtaq.model.login import LoginVerdict
from mtaq.model.table import decode
from mtaq.smtpauth.crypt import fits, is_usable, unusable_because

_MAX_FILE_BYTES = 64 * 1024 * 1024
#: Compared against for users that do not exist where no user exists; nobody knows the password.
_NOBODY = "$6$mtaq$" + "." * 86
#: How Dovecot names the schemes of crypt(3) in front of a hash.
_match_scheme = re.compile(r"\{(?:SHA512-CRYPT|SHA256-CRYPT|BLF-CRYPT|CRYPT)\}", re.IGNORECASE).match


class _Stamp(NamedTuple):
    mtime_ns: int
    ctime_ns: int
    inode: int
    size_bytes: int


class UsersFile:
    """The users of one file."""

    at_once = 1000  # the threads are the bound

    def __init__(self, path: str) -> None:
        self._path = path
        self._stamp: _Stamp | None = None
        self._hashes: dict[str, str] = {}
        self._threads = ThreadPoolExecutor(max_workers=4, thread_name_prefix="users-file")

    @property
    def name(self) -> str:
        """The form."""
        return f"file://{self._path}"

    async def check(self, user: str, password: str, client_ip: str) -> LoginVerdict:
        """Look up and compare in a thread, because a hash is made to be slow."""
        accepted = await asyncio.get_running_loop().run_in_executor(self._threads, self._accepts, user, password)
        return LoginVerdict.ACCEPTED if accepted else LoginVerdict.REFUSED

    async def close(self) -> None:
        """Let the threads end."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _accepts(self, user: str, password: str) -> bool:
        hashes = self.read_hashes()
        if is_usable(hashes.get(user, "")):
            return fits(password, hashes[user])
        # As slow as for a user that can log in, so that time does not tell who can.
        fits(password, next(filter(is_usable, hashes.values()), _NOBODY))
        return False

    def why_refused(self, user: str) -> str:
        """Say to the operator, and to nobody else, why a login was refused that ``check`` has just refused.

        Raises:
            OSError: The file cannot be read any more.
        """
        hashes = self.read_hashes()
        if user not in hashes:
            return "no such user"
        reason = unusable_because(hashes[user])
        return f"the hash of this user is {reason}" if reason else "wrong password"

    def read_hashes(self) -> dict[str, str]:
        """Return the password hashes by user, parsing the file again only if it has changed."""
        with open(self._path, "rb") as file:
            status = os.fstat(file.fileno())
            stamp = _Stamp(status.st_mtime_ns, status.st_ctime_ns, status.st_ino, status.st_size)
            if stamp != self._stamp:
                self._hashes, self._stamp = parse(_read(file, self._path)), stamp
        return self._hashes


def _read(file: BinaryIO, path: str) -> bytes:
    content = file.read(_MAX_FILE_BYTES + 1)
    if len(content) > _MAX_FILE_BYTES:
        raise OSError(errno.EFBIG, f"{path} is larger than {_MAX_FILE_BYTES} bytes")
    return content


def parse(content: bytes) -> dict[str, str]:
    """Return the hash of each user; what is no such line is left out."""
    found: dict[str, str] = {}
    for _, user, hash_text in _lines(content):
        if user:
            found.setdefault(user, hash_text)
    return found


def _lines(content: bytes) -> Iterator[tuple[int, str, str]]:
    """Give out number, user and hash of each line; no user where a line has none."""
    for number, line in enumerate(re.split("\r\n|\r|\n", decode(content)), 1):
        user, colon, rest = line.strip().partition(":")
        if user and not user.startswith("#"):
            hash_text = rest.partition(":")[0].strip()
            scheme = _match_scheme(hash_text)
            yield number, user.strip() if colon else "", hash_text[scheme.end() :] if scheme else hash_text


class Examined(NamedTuple):
    """What an operator should know of a file.

    Attributes:
        usable: How many users can log in.
        unusable: Line number and reason of what lets nobody in; without names and hashes.
    """

    usable: int
    unusable: list[tuple[int, str]]


def examine(path: str) -> Examined:
    """Look for lines that let nobody in.

    Raises:
        OSError: The file cannot be read.
    """
    with open(path, "rb") as file:
        content = _read(file, path)
    usable: set[str] = set()
    seen: set[str] = set()
    unusable = []
    for number, user, hash_text in _lines(content):
        if not user:
            unusable.append((number, "expected user:hash"))
        elif user in seen:
            unusable.append((number, "this user stands above already, and the first line counts"))
        elif reason := unusable_because(hash_text):
            unusable.append((number, f"the hash is {reason}"))
        else:
            usable.add(user)
        seen.add(user)
    return Examined(len(usable), unusable)
