# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""A memory-mapped file shared by an instance's processes, with byte-range locks.

Writes go to the page cache, so they never block and outlive the writer. The kernel releases the POSIX record locks
(fcntl(2)) when a process dies. A locked byte need not exist. Space is preallocated, so a full disk causes an error on
open rather than a crash later.

POSIX locks are per process: they never conflict within one, and closing *any* descriptor of the file releases them all.
Each process must therefore open the file only once.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import struct
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

#: Retry limits for ``lock``. Locks are held for microseconds unless the holder is suspended.
MAX_LOCK_ATTEMPTS: Final = 50
LOCK_RETRY_S: Final = 0.0002

#: The 64-bit ``struct flock``: type, whence, start, length, pid.
_FLOCK: Final = struct.Struct("@hhqqi")


class SharedFile:
    """A zero-initialized shared file of *size* bytes. Not thread-safe.

    Args:
        path: Created with owner-only permissions if missing; never shrunk.
        used_ranges: The ``(offset, length)`` ranges to preallocate.

    Attributes:
        memory: The mapped contents.

    Raises:
        OSError: The file is not writable, or the disk is full.
    """

    def __init__(self, path: Path, size: int, *, used_ranges: Iterable[tuple[int, int]]) -> None:
        self.fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            if os.fstat(self.fd).st_size < size:
                os.ftruncate(self.fd, size)
            for offset, length in used_ranges:
                os.posix_fallocate(self.fd, offset, length)
            self.memory = mmap.mmap(self.fd, size)
        except OSError as error:
            os.close(self.fd)
            raise OSError(error.errno, error.strerror, str(path)) from error

    def try_lock(self, offset: int) -> bool:
        """Try to lock the byte at *offset*. Also succeeds if this process already holds it."""
        try:
            fcntl.lockf(self.fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, offset)
        except (BlockingIOError, PermissionError):  # EAGAIN or EACCES: another process has it
            return False
        return True

    def lock(self, offset: int) -> bool:
        """Lock the byte at *offset*, waiting up to about 10 ms; return whether it was acquired."""
        for _ in range(MAX_LOCK_ATTEMPTS):
            if self.try_lock(offset):
                return True
            time.sleep(LOCK_RETRY_S)  # blocks the event loop, but only briefly
        return False

    def unlock(self, offset: int) -> None:
        """Unlock the byte at *offset*."""
        fcntl.lockf(self.fd, fcntl.LOCK_UN, 1, offset)

    def is_locked(self, offset: int) -> bool:
        """Return whether another process has locked the byte at *offset*."""
        request = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, offset, 1, 0)
        return bool(_FLOCK.unpack(fcntl.fcntl(self.fd, fcntl.F_GETLK, request))[0] != fcntl.F_UNLCK)

    def close(self) -> None:
        """Close the file, releasing all locks. Idempotent."""
        if self.fd >= 0:
            self.memory.close()
            os.close(self.fd)
            self.fd = -1
