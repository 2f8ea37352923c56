"""Support for systems without a writable temporary directory, such as a container with a read-only root."""

from __future__ import annotations

import os


def has_temp_directory() -> bool:
    """Return whether one of the directories that both SQLite and ``tempfile`` try is writable."""
    candidates = (os.environ.get("TMPDIR", ""), "/var/tmp", "/tmp")  # noqa: S108 - only checked, not used
    return any(os.path.isdir(path) and os.access(path, os.W_OK | os.X_OK) for path in candidates)


def choose_temp_store() -> str:
    """Return the pragma that keeps SQLite's statement journals and sorts in memory if it cannot write them to disk."""
    return f"temp_store = {'DEFAULT' if has_temp_directory() else 'MEMORY'}"
