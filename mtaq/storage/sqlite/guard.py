"""Keep a WAL database marked as in use even if this process loses its POSIX locks.

Opening and closing the file anywhere in a process, for example to copy it, drops all of SQLite's locks. Another process
may then delete the WAL while connections are using it, and lose their commits (https://sqlite.org/howtocorrupt.html,
2.2).

Each connection therefore also takes two OFD locks on SQLite's in-use bytes, which SQLite sees as one more reader.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from mtaq.storage.sqlite.file_locks import try_lock_shared, unlock_all

#: Lock offsets from SQLite's file format: the database's shared range and the ``-shm`` "dead man's switch".
_SHARED_LOCK_OFFSET, _SHARED_LOCK_SIZE = 2**30 + 2, 510
_IN_USE_OFFSET = 128
#: Only an external sqlite3 shell that is closing the file can conflict, and only for milliseconds.
_LOCK_TIMEOUT_S = 5.0


class SqliteGuard:
    """Marks a WAL database as in use. Create it while a connection is open."""

    def __init__(self, path: Path) -> None:
        self._fds: list[int] = []
        try:
            for file_path, offset, size in (
                (path, _SHARED_LOCK_OFFSET, _SHARED_LOCK_SIZE),
                (path.with_name(f"{path.name}-shm"), _IN_USE_OFFSET, 1),
            ):
                self._fds.append(os.open(file_path, os.O_RDWR | os.O_CLOEXEC))
                _lock(self._fds[-1], offset, size)
        except BaseException:
            self.close()
            raise

    def release(self) -> None:
        """Release the locks before closing the connection, so that the last connection can clean up."""
        for fd in self._fds:
            unlock_all(fd)

    def close(self) -> None:
        """Close the descriptors. Do this after closing the connection, because it drops the POSIX locks."""
        for fd in self._fds:
            os.close(fd)
        self._fds.clear()


def _lock(fd: int, offset: int, size: int) -> None:
    deadline = time.monotonic() + _LOCK_TIMEOUT_S
    while not try_lock_shared(fd, offset, size):
        if time.monotonic() > deadline:
            raise TimeoutError(f"another program has locked the file for {_LOCK_TIMEOUT_S:.0f} s")
        time.sleep(0.001)
