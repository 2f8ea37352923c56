"""Registration of the supervisors and workers that share a ``run-directory``.

The processes may be in different containers, where process IDs are not unique and signals cannot be sent. They are
therefore identified by file locks, which the kernel releases when their holder dies.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import itertools
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from mtaq.storage import catalogue
from mtaq.storage.shared_file import SharedFile

MAX_WORKERS = 8192

#: The first ``mtaq deliver`` is named ``deliver``, the second ``deliver-2``, and so on.
SUPERVISOR_NAME = re.compile(r"(run|receive|deliver)(-[0-9]+)?")

_LOCK_ATTEMPTS = 5
_LOCK_RETRY_S = 0.01


class RunningSupervisor(NamedTuple):
    """A live supervisor.

    Attributes:
        pid: Its process ID in its own container, which may not be ours.
        socket: Its control socket, which appears shortly after it starts.
    """

    name: str
    pid: int
    socket: Path

    @property
    def command(self) -> str:
        """``run``, ``receive`` or ``deliver``."""
        return self.name.partition("-")[0]


@contextlib.contextmanager
def register_supervisor(run_directory: Path, command: str) -> Iterator[str]:
    """Lock the first free PID file for *command*, and yield the supervisor's name.

    Raises:
        OSError: The file cannot be written, or this would be a second ``mtaq run``.
    """
    for instance_number in itertools.count(1):
        name = command if instance_number == 1 else f"{command}-{instance_number}"
        path = run_directory / catalogue.PID_FILE.name.format(supervisor=name)
        descriptor = _lock_pid_file(path)
        if descriptor is not None:
            break
        if command == "run":
            raise OSError(errno.EAGAIN, f"another instance is running: it holds {path}")
    assert descriptor is not None
    try:
        os.ftruncate(descriptor, 0)
        os.write(descriptor, f"{os.getpid()}\n".encode())
        yield name
        path.unlink(missing_ok=True)
    finally:
        os.close(descriptor)


def _lock_pid_file(path: Path) -> int | None:
    """Return a locked descriptor, or ``None`` if another supervisor holds the file."""
    for _ in range(_LOCK_ATTEMPTS):  # find_supervisors holds the lock of a stale file for a moment
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.fstat(descriptor).st_nlink:  # the previous holder may just have deleted it
                return descriptor
        os.close(descriptor)
        time.sleep(_LOCK_RETRY_S)
    return None


def find_supervisors(run_directory: Path) -> list[RunningSupervisor]:
    """Return the live supervisors, sorted by name.

    Raises:
        PermissionError: The directory belongs to another user.
    """
    try:
        paths = [path for path in run_directory.iterdir() if path.suffix == ".pid"]
    except (FileNotFoundError, NotADirectoryError):
        return []
    supervisors = []
    for path in paths:
        if not SUPERVISOR_NAME.fullmatch(path.stem):
            continue
        with contextlib.suppress(FileNotFoundError, ValueError), path.open() as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                supervisors.append(RunningSupervisor(path.stem, int(file.read()), path.with_suffix(".sock")))
    return sorted(supervisors)


class WorkerNumbers:
    """Reserves the worker numbers of one role.

    The numbers appear in the names of history and report files, so they must be unique across supervisors.
    """

    def __init__(self, run_directory: Path, role: str) -> None:
        path = run_directory / catalogue.WORKER_NUMBERS.name.format(role=role)
        self._file = SharedFile(path, MAX_WORKERS, used_ranges=[(0, MAX_WORKERS)])

    def reserve(self, count: int) -> list[int]:
        """Reserve *count* worker numbers, choosing the lowest free ones.

        They stay reserved until ``close`` is called. Call this method once per process.
        """
        offsets = list(itertools.islice(filter(self._file.try_lock, range(MAX_WORKERS)), count))
        for offset in offsets:
            self._file.memory[offset] = 1  # tells count_reserved how far to look
        return [offset + 1 for offset in offsets]

    def count_reserved(self) -> int:
        """Return how many worker numbers are reserved by other running processes."""
        return sum(map(self._file.is_locked, range(self._file.memory.rfind(b"\1") + 1)))

    def close(self) -> None:
        """Release the reserved numbers."""
        self._file.close()
