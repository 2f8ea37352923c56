"""Find the message traces that match a query.

One scan finds the matching messages, and a second collects all their events by message and trace ID. The time is
proportional to the size of the history, so run this in a thread or a CLI command.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from mtaq.storage.history.files import MAX_RESULTS, HistorySearch
from mtaq.telemetry.copy_events import get_copy_id
from mtaq.telemetry.events import Record
from mtaq.telemetry.message_trace import build_traces, get_transaction_id
from mtaq.telemetry.query import Query
from mtaq.telemetry.trace_types import MessageTrace

#: Maximum message traces per search.
MAX_MESSAGES = 100
_EVENTS_PER_COPY = 20
#: Filters to search by, most selective first. The remaining filters only narrow the results.
_FILTERS_BY_SELECTIVITY = ("id", "message-id", "address", "to", "from", "subject", "text", "ip", "tag", "site", "event")


#: Filters that select recipients within a transaction.
_RECIPIENT_FILTERS = ("id", "address", "to", "from")


class TraceSearchResult(NamedTuple):
    """The result of a trace search.

    Attributes:
        traces: The message traces, newest last.
        records: The underlying events.
        is_truncated: Whether there may be older matches.
    """

    traces: Sequence[MessageTrace]
    records: Sequence[Record]
    is_truncated: bool


def find_traces(directory: Path, query: Query, *, limit: int = MAX_MESSAGES) -> TraceSearchResult:
    """Search the history files and return the traces of the newest messages that match the query."""
    search = HistorySearch(directory)
    hits = search.find(
        list_prefilter_strings(query),
        matches=lambda record: "event" in record and query.matches(record),
    )
    copy_ids, ids = select_newest_ids(hits, limit)
    newest_records = [record for record in hits if get_copy_id(record) in copy_ids]
    trace_ids = {str(record["traceparent"])[3:35] for record in newest_records if record.get("traceparent")}
    rejection_records = [record for record in hits if not get_copy_id(record)][-limit:]
    records = [*rejection_records, *search.find([*ids, *trace_ids], limit=max(MAX_RESULTS, _EVENTS_PER_COPY * limit))]
    records += find_unverified_links(search, records)
    recipient_query = Query(tuple(term for term in query.terms if term.kind in _RECIPIENT_FILTERS))
    header_ids = {get_copy_id(record): record["header_id"] for record in records if "header_id" in record}
    # An event without a copy ID stands for every copy of its message.
    message_ids = {get_copy_id(record) for record in newest_records if not record.get("copy_id")}
    message_traces = [
        trace
        for trace in build_traces(records)
        if not trace.copy_id
        or (
            (trace.copy_id in copy_ids or not message_ids.isdisjoint(_list_message_ids(trace)))
            and _is_match(trace, recipient_query, header_ids)
        )
    ]
    is_truncated = (
        search.is_truncated or len(message_traces) > limit or len(newest_records) + len(rejection_records) < len(hits)
    )
    return TraceSearchResult(message_traces[-limit:], records, is_truncated)


def find_unverified_links(search: HistorySearch, records: Sequence[Record]) -> list[Record]:
    """Return the events of the unverified reports that quote the messages in *records*."""
    ids = {record.get("header_id") for record in records} - {None}
    ids |= {get_transaction_id(str(record.get("message_id"))) for record in records}

    def is_link(event: Record) -> bool:
        return event.get("event") == "report.linked" and not ids.isdisjoint(
            map(event.get, ("header_id", "original_id"))
        )

    return search.find(["report.linked"], shares=("mail",), matches=is_link, limit=MAX_MESSAGES) if records else []


def list_prefilter_strings(query: Query) -> list[str]:
    """Return substrings for a fast text search that narrows down the history before the query is applied.

    Every matching event either contains one of them or has non-ASCII text.
    """
    for kind in _FILTERS_BY_SELECTIVITY:
        values = [term.value for term in query.terms if term.kind == kind and not term.negated]
        if kind in ("id", "address"):
            values = [get_transaction_id(value) for value in values]
        values = [max(value.split("*"), key=len).strip("<>") for value in values]
        if values and all(values) and not (kind == "event" and "waiting" in values):
            return values
    return [""]


def select_newest_ids(hits: Sequence[Record], limit: int) -> tuple[set[str], list[str]]:
    """Return the IDs of the newest copies in *hits*, and the IDs under which all their events can be found."""
    copy_ids = set(list(dict.fromkeys(filter(None, map(get_copy_id, reversed(hits)))))[:limit])
    ids = (
        record.get(name)
        for record in hits
        if get_copy_id(record) in copy_ids
        for name in ("message_id" if record.get("message_id") else "copy_id", "parent_copy_id")
    )
    return copy_ids, list(dict.fromkeys(get_transaction_id(str(id)) for id in ids if id))


def _list_message_ids(trace: MessageTrace) -> tuple[str, str]:
    return trace.message_id, get_transaction_id(trace.message_id)


def _is_match(trace: MessageTrace, recipient_query: Query, header_ids: Mapping[str, str]) -> bool:
    """Return whether a trace matches the recipient query."""
    previous_recipients = [
        change.before or "" for step in trace.steps for change in step.changed if change.name == "recipient"
    ]
    envelope = {"forward_path": " ".join([trace.recipient, *previous_recipients]), "reverse_path": trace.sender}
    header_id = next((header_ids[id] for id in (trace.copy_id, *_list_message_ids(trace)) if id in header_ids), None)
    ids = {"message_id": trace.message_id, "copy_id": trace.copy_id, "header_id": header_id}
    return recipient_query.matches(envelope | ids)
