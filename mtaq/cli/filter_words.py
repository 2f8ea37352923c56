"""Command-line search terms for ``mtaq trace`` and ``mtaq tail``. A leading ``-`` negates a term."""

from __future__ import annotations

import argparse
import re
from collections.abc import Sequence
from datetime import datetime

from mtaq.cli.parser import Subparsers
from mtaq.cli.state import Verb, add_verb, refuse
from mtaq.telemetry.query import WORDS, Query, QueryError, parse_query

#: Options whose value is a separate argument.
_WITH_VALUE = ("--config", "--log")


def add_filter_verb(
    subparsers: Subparsers[argparse.ArgumentParser], name: str, func: Verb, words: str
) -> argparse.ArgumentParser:
    """Register a command that accepts settings, ``--json`` and search terms."""
    return add_verb(subparsers, name, func, words, rewrite=words_last)


def words_last(arguments: Sequence[str]) -> list[str]:
    """Move search terms after ``--``, so that argparse does not mistake ``-site:google`` for an option."""
    options: list[str] = []
    words: list[str] = []
    rest = iter(arguments)
    for argument in rest:
        if argument == "--":
            words += rest
        elif argument.startswith("--") or argument == "-h":
            options.append(argument)
            if argument in _WITH_VALUE:
                options += [value for value in [next(rest, None)] if value is not None]
        else:
            words.append(argument)
    return [*options, "--", *words] if words else options


def query_of(verb: str, words: Sequence[str], *, now: datetime) -> Query:
    """Parse search terms, or exit with a usage error."""
    try:
        return parse_query(" ".join(_quoted(word) for word in words), now=now)
    except QueryError as error:
        refuse(verb, error)


def _quoted(word: str) -> str:
    """Restore the quotes that the shell removed from ``"two words"`` or ``tag:"two words"``.

    An argument that contains several terms is returned unchanged.
    """
    if '"' in word or " " not in word or re.search(rf"\s-?({'|'.join(WORDS)}):", word):
        return word
    kind, colon, value = word.partition(":")
    return f'{kind}:"{value}"' if colon and kind.lstrip("-").isalpha() else f'"{word}"'
