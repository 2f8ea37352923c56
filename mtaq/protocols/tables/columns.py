"""The expected columns of a table, and the limit and error that all table formats share."""

from __future__ import annotations

import re
from typing import NamedTuple

#: Maximum line length, in characters.
MAX_LINE_LENGTH = 5000


class TableError(ValueError):
    """An error that makes the whole table unreadable; ``line`` is its line number."""

    def __init__(self, line: int, problem: str) -> None:
        super().__init__(problem)
        self.line = line


class Column(NamedTuple):
    """An expected column. Names are matched ignoring case and punctuation.

    Attributes:
        name: The canonical name, used in error messages.
        synonyms: Equivalent names.
        fallback_names: Names used only if there is no better match, best first. For example, ``address`` is a postal
            address if the file also has an ``email`` column.
        ambiguous_pattern: For the key column, a regular expression for unknown names that could be a better match than
            a fallback name. A file that has both is rejected.
    """

    name: str
    synonyms: tuple[str, ...] = ()
    fallback_names: tuple[str, ...] = ()
    ambiguous_pattern: str = "(?!)"


def normalize_name(name: str) -> str:
    """Return a column name without case and punctuation."""
    return re.sub(r"[\W_]+", "", name.casefold())
