"""The selection of messages for a bulk action."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

#: Maximum number of messages per action.
MAX_SELECTED_MESSAGES = 500


class MessageSelection(NamedTuple):
    """The messages with *ids*, or else those that match *query* and *outcome*."""

    ids: Sequence[str] = ()
    query: str = ""
    outcome: str = "all"
