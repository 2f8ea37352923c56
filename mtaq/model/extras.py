"""The error message for a missing optional dependency."""

from __future__ import annotations

import shlex
import sys


def describe_missing_extra(extra: str) -> str:
    """Explain how to install *extra*.

    mtaq is not on PyPI, so installing it by package name could fetch someone else's code. The suggested command uses a
    path instead.
    """
    command = f"{shlex.quote(sys.executable)} -m pip install '.[{extra}]'"
    return f'the "{extra}" extra is not installed; in the mtaq source directory, run: {command}'
