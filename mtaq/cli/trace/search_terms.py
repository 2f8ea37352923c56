"""Command-line search terms for ``mtaq trace`` and ``mtaq tail``. A leading ``-`` negates a term."""

from __future__ import annotations

import argparse
import re
from collections.abc import Sequence
from datetime import datetime

from mtaq.cli.helpers import add_command, exit_with_usage_error
from mtaq.cli.parser import CommandHandler, Subparsers
from mtaq.telemetry.query import FILTERS, Query, QueryError, parse_query

#: Options whose value is a separate argument.
_OPTIONS_WITH_VALUE = ("--config", "--log", "--id")


def add_search_command(
    subparsers: Subparsers[argparse.ArgumentParser], name: str, func: CommandHandler
) -> argparse.ArgumentParser:
    """Register a command that accepts settings, ``--json`` and search terms."""
    return add_command(subparsers, name, func, rewrite=move_terms_last)


def move_terms_last(arguments: Sequence[str]) -> list[str]:
    """Move search terms after ``--``, so that argparse does not mistake ``-site:google`` for an option."""
    options: list[str] = []
    terms: list[str] = []
    remaining_arguments = iter(arguments)
    for argument in remaining_arguments:
        if argument == "--":
            terms += remaining_arguments
        elif argument.startswith("--") or argument == "-h":
            options.append(argument)
            if argument in _OPTIONS_WITH_VALUE:
                options += [value for value in [next(remaining_arguments, None)] if value is not None]
        else:
            terms.append(argument)
    return [*options, "--", *terms] if terms else options


def parse_query_or_exit(command: str, terms: Sequence[str], *, now: datetime) -> Query:
    """Parse search terms, or exit with a usage error."""
    try:
        return parse_query(" ".join(_restore_quotes(term) for term in terms), now=now)
    except QueryError as error:
        exit_with_usage_error(command, error)


def _restore_quotes(term: str) -> str:
    """Restore the quotes that the shell removed from ``"two words"`` or ``tag:"two words"``.

    An argument that contains several terms is returned unchanged.
    """
    if '"' in term or " " not in term or re.search(rf"\s-?({'|'.join(FILTERS)}):", term):
        return term
    field_name, colon, value = term.partition(":")
    return f'{field_name}:"{value}"' if colon and field_name.replace("-", "").isalpha() else f'"{term}"'
