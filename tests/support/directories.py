"""Temporary directories for tests that run programs as another user."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def public_directory() -> Iterator[Path]:
    """Create a directory that every user can enter.

    pytest's own directories are private, and their parents are shared with other workers and other runs.
    """
    with tempfile.TemporaryDirectory(prefix="mtaq-test-", dir="/tmp", ignore_cleanup_errors=True) as name:
        Path(name).chmod(0o755)
        yield Path(name)
