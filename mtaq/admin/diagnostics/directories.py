"""Check that the run and data directories are writable."""

from __future__ import annotations

import os
import pwd
from pathlib import Path

from mtaq.config import Settings


def find_directory_problems(settings: Settings) -> list[str]:
    """Return an error message for each directory that mtaq could not use if the current user started it."""
    if os.geteuid() == 0:
        return []  # root creates the directories and hands them to ``user``
    problems = []
    for option_name, configured_path in (
        ("run-directory", settings.process.run_directory),
        ("data-directory", settings.process.data_directory),
    ):
        directory = Path(configured_path).absolute()
        existing_path = nearest_existing_path(directory)
        if existing_path.is_dir() and os.access(existing_path, os.W_OK | os.X_OK):
            continue
        action = "written to" if existing_path == directory else "created"
        problems.append(
            f"{option_name}: {directory} cannot be {action} by user {_get_current_user()}; "
            "choose a directory that this user owns, or start mtaq as root or with systemd"
        )
    return problems


def nearest_existing_path(path: Path) -> Path:
    """Return *path* if it exists, otherwise its closest existing ancestor."""
    return next(candidate for candidate in (path, *path.parents) if candidate.exists())


def _get_current_user() -> str:
    try:
        return pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:  # containers often run under a UID without an account
        return str(os.geteuid())
