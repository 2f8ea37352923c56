"""When a release that bounces dead letters first used the data directory. Older dead letters never bounce."""

from __future__ import annotations

import contextlib
import os
import time
from datetime import UTC, datetime
from pathlib import Path

from mtaq.storage import catalogue
from mtaq.storage.sqlite.file_locks import open_private


def read_first_start(data_directory: Path) -> datetime:
    """Return the recorded time. If it is missing or unreadable, record the present time.

    Raises:
        OSError: The file cannot be opened or written.
    """
    fd = open_private(data_directory / catalogue.FIRST_START)
    try:
        with contextlib.suppress(ValueError, OverflowError):
            return datetime.fromtimestamp(float(os.pread(fd, 100, 0)), UTC)
        now_s = time.time()
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{now_s:.3f}\n".encode(), 0)
        os.fsync(fd)
        return datetime.fromtimestamp(now_s, UTC)
    finally:
        os.close(fd)
