"""Find the message traces that match a query.

One scan finds the matching messages, and a second collects all their events by message and trace ID. The time is
proportional to the size of the history, so run this in a thread or a CLI command.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from pathlib import Path
from typing import NamedTuple

from mtaq.telemetry.events import Record
from mtaq.telemetry.history_files import Search
from mtaq.telemetry.query import Query
from mtaq.telemetry.story import Story, tell, transaction_of

#: Maximum message traces per search.
MOST_MESSAGES = 100
#: Filters to search by, most selective first. The remaining filters only narrow the results.
_TELLING = ("id", "address", "to", "from", "text", "ip", "tag", "site", "event")


#: Filters that select recipients within a transaction.
_ABOUT_ONE = ("id", "address", "to", "from")


class FoundStories(NamedTuple):
    """The result of a trace search.

    Attributes:
        traces: The message traces, newest last.
        records: The underlying events.
        is_truncated: Whether there may be older matches.
    """

    stories: Sequence[Story]
    records: Sequence[Record]
    is_cut: bool


def find_stories(folder: Path, query: Query, *, most: int = MOST_MESSAGES) -> FoundStories:
    """Return the traces of the newest messages that match *query* in the history *directory*."""
    search = Search(folder)
    hits = [record for record in search.find(needles(query)) if "event" in record and query.matches(record)]
    wanted, ids = newest_messages(hits, most)
    traces = {str(record["traceparent"])[3:35] for record in hits if record.get("traceparent")}
    refused = [record for record in hits if not record.get("message_id")][-most:]
    records = [*refused, *search.find([*ids, *traces])]
    about = Query(tuple(term for term in query.terms if term.kind in _ABOUT_ONE))
    stories = [story for story in tell(records) if not story.message_id or _is_wanted(story, wanted, about)]
    return FoundStories(stories[-most:], records, search.is_cut or len(stories) > most)


def needles(query: Query) -> list[str]:
    """Return strings such that every event matching *query* contains at least one."""
    for kind in _TELLING:
        values = [term.value for term in query.terms if term.kind == kind and not term.hides]
        if kind in ("id", "address"):
            values = [transaction_of(value) for value in values]
        values = [max(value.split("*"), key=len).strip("<>") for value in values]
        if values and all(values):
            return values
    return ['"event":']


def newest_messages(hits: Sequence[Record], most: int) -> tuple[set[str], list[str]]:
    """Return the message IDs and transaction IDs of the newest messages in *hits*."""
    named = list(dict.fromkeys(str(record["message_id"]) for record in reversed(hits) if record.get("message_id")))
    return set(named[:most]), list(dict.fromkeys(map(transaction_of, named[:most])))


def _is_wanted(story: Story, ids: Container[str], about: Query) -> bool:
    """Return whether *trace* belongs to a matched message or transaction and satisfies *recipient_query*."""
    if story.message_id not in ids and transaction_of(story.message_id) not in ids:
        return False
    renamed = [change.before or "" for step in story.steps for change in step.changed if change.name == "recipient"]
    ends = {"forward_path": " ".join([story.recipient, *renamed]), "reverse_path": story.sender}
    return about.matches({**ends, "message_id": story.message_id})
