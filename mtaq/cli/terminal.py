"""Terminal output: error messages, and safe display of untrusted text."""

from __future__ import annotations

import sys
from typing import NoReturn

from mtaq.runtime import exits


def print_error(command: str, problem: object, status: int = exits.OK) -> int:
    """Print ``mtaq COMMAND: PROBLEM`` to standard error and return the exit *status*."""
    print(f"mtaq {command}: {problem}", file=sys.stderr)
    return status


def sanitize_text(text: str) -> str:
    """Return *text* on one line, with control and bidirectional formatting characters replaced."""
    return "".join(
        char if char.isprintable() else " " if char.isspace() else "\N{REPLACEMENT CHARACTER}" for char in text
    )


def exit_with_error(problem: object, status: int) -> NoReturn:
    """Print ``mtaq: PROBLEM`` to standard error and exit with *status*."""
    print(f"mtaq: {problem}", file=sys.stderr)
    sys.exit(status)
