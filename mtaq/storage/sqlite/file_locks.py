# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Byte-range file locks that the kernel releases when their holder dies.

These are open file description (OFD) locks. Unlike POSIX locks, they also conflict within a process and survive
unrelated closes of the file. A forked child shares them, so open them after forking. They require Linux and a local
file system.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
from pathlib import Path
from typing import Final

#: The 64-bit ``struct flock``: type, whence, start, length, pid.
_FLOCK: Final = struct.Struct("@hhqqi")


def open_private(path: Path) -> int:
    """Open *path* read-write and close-on-exec, creating it with mode 0600 regardless of the umask.

    A file created by root is given to the directory's owner, so that the daemon can still use it.
    """
    try:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except FileExistsError:
        return os.open(path, os.O_RDWR | os.O_CLOEXEC)
    os.fchmod(fd, 0o600)
    if os.geteuid() == 0:
        directory_stat = path.parent.stat()
        os.fchown(fd, directory_stat.st_uid, directory_stat.st_gid)
    return fd


def try_flock(fd: int) -> bool:
    """Try to lock the whole file with ``flock``, which ignores byte-range locks; return whether it succeeded."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def try_lock_shared(fd: int, offset: int, size: int) -> bool:
    """Try to take a shared lock on *size* bytes; return whether it succeeded."""
    return _try_lock(fd, fcntl.F_RDLCK, offset, size)


def unlock_all(fd: int) -> None:
    """Release all locks held through *fd*."""
    fcntl.fcntl(fd, fcntl.F_OFD_SETLK, _FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, 0, 0, 0))


def _try_lock(fd: int, lock_type: int, offset: int, size: int) -> bool:
    try:
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, _FLOCK.pack(lock_type, os.SEEK_SET, offset, size, 0))
    except OSError as error:
        if error.errno in (errno.EAGAIN, errno.EACCES):
            return False
        raise
    return True


class RangeLocks:
    """The byte-range locks held through one open file descriptor. Not thread-safe."""

    def __init__(self, path: Path) -> None:
        self._fd = open_private(path)

    def try_lock(self, offset: int) -> bool:
        """Try to lock the byte at *offset* (0 to 2^63 - 2), which may be beyond the end of the file.

        Locking a byte that this object already holds succeeds.
        """
        return _try_lock(self._fd, fcntl.F_WRLCK, offset, 1)

    def unlock(self, offset: int) -> None:
        """Unlock the byte at *offset*, if it is held."""
        fcntl.fcntl(self._fd, fcntl.F_OFD_SETLK, _FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, offset, 1, 0))

    def is_locked(self, offset: int) -> bool:
        """Return whether another holder has locked the byte at *offset*."""
        request = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, offset, 1, 0)
        response = fcntl.fcntl(self._fd, fcntl.F_OFD_GETLK, request)
        return bool(_FLOCK.unpack(response)[0] != fcntl.F_UNLCK)

    def close(self) -> None:
        """Release all locks."""
        os.close(self._fd)
