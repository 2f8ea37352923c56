"""Locates the external programs that tests run."""

from __future__ import annotations

import os
import shutil


def program_path(name: str) -> str:
    """Return the path of a program on PATH or in an sbin directory; if it is missing, a path that does not exist."""
    return shutil.which(name) or shutil.which(name, path="/usr/local/sbin") or f"/usr/sbin/{name}"


def has_program(name: str) -> bool:
    """Return whether a program is installed."""
    return os.path.exists(program_path(name))
