"""The selection of messages for a bulk action."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from mtaq.console.problems import FieldError
from mtaq.telemetry.query import Query, parse_query

#: Maximum number of messages per action.
MAX_SELECTED_MESSAGES = 500


class MessageSelection(NamedTuple):
    """The messages that a bulk action applies to, selected either by ID or by search query and outcome."""

    ids: Sequence[str] = ()
    query: str = ""
    outcome: str = "all"
    cutoff: datetime | None = None  #: from the preview of a cancellation

    def parse(self, now: datetime) -> Query | None:
        """Return the parsed query, or ``None`` if messages are selected by ID.

        Raises:
            FieldError: There are both IDs and search terms, or neither.
            QueryError: The query is invalid.
        """
        query = parse_query(self.query, now=now)
        if bool(self.ids) == bool(query.terms):
            raise FieldError("ids", "Specify either message IDs or a query.")
        return None if self.ids else query
