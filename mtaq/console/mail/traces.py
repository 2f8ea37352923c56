"""Message traces and SMTP transcripts for the console, with the time spent in each stage."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from mtaq.console.auth.domain_filter import filter_trace
from mtaq.console.auth.viewer import Viewer
from mtaq.console.mail.index import MailIndex
from mtaq.console.mail.indexing import REFUSED
from mtaq.console.mail.status import build_message_row, get_last_change_time
from mtaq.console.mail.visibility import find_visible_message, is_limited_to_own_mail
from mtaq.console.schemas.common import Headline, Tone
from mtaq.console.schemas.mail import TimeSpan, TraceDetails, TraceRow, Transcript, TranscriptLine
from mtaq.feedback.tokens import mask_return_paths
from mtaq.storage.history.files import HistorySearch
from mtaq.storage.history.lookup import find_unverified_links
from mtaq.storage.history.pending import SYNTHETIC_ID_PREFIX
from mtaq.telemetry.message_trace import build_traces, get_transaction_id
from mtaq.telemetry.trace_types import MessageTrace, TraceStep

#: Results and bounces are logged within this time after a message's last attempt.
LOG_DELAY_MARGIN = timedelta(seconds=10)
SEARCH_TIMEOUT_S = 8.0

_NO_TRACE_REASONS = (
    "The history of this message has expired.",
    "The message has no message-id, so its history cannot be found.",
)

#: The suffix of a message whose ID was later reused.
_ARCHIVE_SUFFIX = re.compile(r"\.0[0-9]+$")

_TRANSCRIPT_SIDES: dict[str, Any] = {">": "ours", "<": "theirs", "=": "note"}


def find_trace(
    index: MailIndex,
    directory: Path,
    id: str,
    caller: Viewer,
    now: datetime,
    *,
    has_archive: bool = False,
    inbox: str | None = None,
) -> tuple[TraceDetails, list[TraceStep]] | None:
    """Return the trace of message *id* and its raw steps, or ``None`` if it is not visible to *caller*."""
    row, domains = find_visible_message(index, id, caller), caller.domains
    if row is None:
        return None
    last_event_at = max(get_last_change_time(row), row["reported"] or 0)
    started_at, ended_at = (datetime.fromtimestamp(at, UTC) for at in (row["at"], last_event_at))
    history = HistorySearch(directory, timeout_s=SEARCH_TIMEOUT_S, time_range=(started_at, ended_at + LOG_DELAY_MARGIN))
    records = history.find([get_transaction_id(id) for id in (row["id"], row["copy_id"], row["parent_id"]) if id])
    records += find_unverified_links(history, records)
    if is_limited_to_own_mail(caller):  # other mail may have the same ID, or one that contains it
        records = [record for record in records if str(record.get("forward_path")).lower() == row["recipient"]]
    traces = build_traces(records if domains is None else filter_trace(records, domains, row["sender"]))
    ids = (row["id"], _ARCHIVE_SUFFIX.sub("", row["id"]))
    if row["copy_id"]:
        candidates = [trace for trace in traces if trace.copy_id == row["copy_id"]]
    else:
        candidates = [trace for id in ids for trace in traces if trace.message_id == id]
        candidates.sort(key=lambda trace: trace.recipient.lower() != row["recipient"])
    matching_trace = next(iter(candidates), None)
    if matching_trace is None and row["state"] == REFUSED and traces:
        matching_trace = traces[-1]
    message = build_message_row(row, now, has_archive=has_archive, inbox=inbox)
    if matching_trace is None:
        note = Headline(
            text=f"{message.answer}.",
            more=_NO_TRACE_REASONS[message.copy_id.startswith(SYNTHETIC_ID_PREFIX)],
            tone=message.tone,
        )
        return TraceDetails(headline=note, message=message, spans=[], steps=[]), []
    response = TraceDetails(
        headline=Headline(text=matching_trace.headline, tone=message.tone), message=message,
        spans=_sum_time_per_stage(matching_trace), steps=[_convert_step(step) for step in matching_trace.steps],
    )  # fmt: skip
    return response, list(matching_trace.steps)


def _convert_step(step: TraceStep) -> TraceRow:
    # None means removed, but the history also omits the values of headers and structured properties.
    changes = {
        change.name: f"({change.what})" if change.after is None and change.what != "removed" else change.after
        for change in step.changed
    } or None
    return TraceRow(
        at=step.at, title=step.title, text=step.text, tone=step.tone or "plain", attempt=step.attempt, changes=changes
    )


_WAIT_LABELS: dict[str, tuple[str, Tone]] = {
    "later": ("Deferred by the remote server", "later"),
    "held": ("Held by mtaq", "held"),
}


def _sum_time_per_stage(trace: MessageTrace) -> list[TimeSpan]:
    """Sum the time spent in each stage. Each interval is attributed to the step that precedes it."""
    spans: dict[str, TimeSpan] = {}
    for previous_step, next_step in zip(trace.steps, trace.steps[1:], strict=False):
        text, tone = _WAIT_LABELS.get(previous_step.tone, ("Processing", "plain"))
        seconds = (next_step.at - previous_step.at).total_seconds()
        previous_span = spans.get(text)
        spans[text] = TimeSpan(
            text=text, seconds=seconds + (previous_span.seconds if previous_span else 0.0), tone=tone
        )
    return [span for span in spans.values() if span.seconds > 0]


def _find_deciding_line_index(step: TraceStep) -> int:
    """Return the position of the reply that determined an attempt's result. With pipelining, it may not be last."""
    quoted_positions = [
        position
        for position, (_, direction, text) in enumerate(step.dialogue)
        if direction == "<" and text[:3].isdecimal() and f": {text[:3]} {text[4:]}" in step.text
    ]
    return quoted_positions[-1] if quoted_positions else len(step.dialogue) - 1


def find_transcript(id: str, attempt: int, steps: Sequence[TraceStep]) -> Transcript | None:
    """Return the SMTP transcript of an attempt, or ``None`` if there is no such attempt."""
    step = next((step for step in steps if step.attempt == attempt), None)
    if step is None:
        return None
    deciding_line_index = _find_deciding_line_index(step)
    lines = [
        TranscriptLine(
            ms=ms,
            side=_TRANSCRIPT_SIDES[direction],
            text=mask_return_paths(text),
            is_deciding=position == deciding_line_index,
        )
        for position, (ms, direction, text) in enumerate(step.dialogue)
    ]
    note = "" if lines else "The transcript was not recorded or has expired. `history-dialogues` sets its retention."
    return Transcript(id=id, attempt=attempt, lines=lines, note=note)
