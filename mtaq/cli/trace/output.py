"""Terminal output for message traces: a summary line for each trace, then the newest trace in full.

The last line is the non-technical explanation for customers.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence

from mtaq.cli.terminal import sanitize_text
from mtaq.telemetry.status_text import shorten_subject
from mtaq.telemetry.trace_types import MessageTrace, TraceStep

_SYMBOLS = {"delivered": "✓", "deferred": "…", "waiting": "…"} | dict.fromkeys(
    ("failed", "refused", "dropped", "purged", "discarded"), "✗"
)
_WIDTH = 110
_INDENT_WIDTH = 14


def print_traces(traces: Sequence[MessageTrace], notes: Sequence[str]) -> None:
    """Print a summary of each message trace, then the newest one in full with notes on its current state."""
    for line in format_traces(traces, notes):
        print(sanitize_text(line))


def format_traces(traces: Sequence[MessageTrace], notes: Sequence[str]) -> Iterator[str]:
    """Yield the lines that ``print_traces`` prints."""
    if len(traces) > 1:
        for trace in traces:
            yield _format_summary(trace)
        yield ""
    if traces:
        yield from _format_full_trace(traces[-1])
    for note in notes:
        yield f"now: {note}"
    if traces:
        yield ""
        yield traces[-1].answer


def _format_summary(trace: MessageTrace) -> str:
    timestamp = f"{trace.steps[0].at:%Y-%m-%d %H:%M:%S}"
    subject = f"“{shorten_subject(trace.subject)}” " if trace.subject else ""
    addresses = f"{trace.sender or '<>'} to {trace.recipient or '?'}"
    ids = "  ".join(filter(None, dict.fromkeys((trace.message_id, trace.copy_id))))
    return f"{_SYMBOLS.get(trace.outcome, ' ')} {timestamp}  {trace.outcome:<9}  {subject}{addresses}  {ids}".rstrip()


def _format_full_trace(trace: MessageTrace) -> Iterator[str]:
    yield trace.subject or "(subject unknown)"
    yield f"from {trace.sender or '<>'} to {trace.recipient or '?'}  {trace.message_id}".rstrip()
    if trace.parent_copy_id or trace.copy_id != trace.message_id:
        yield f"copy ID {trace.copy_id}" + (f", made from {trace.parent_copy_id}" if trace.parent_copy_id else "")
    yield trace.headline
    yield ""
    for step in trace.steps:
        yield from _format_step(step)


def _format_step(step: TraceStep) -> Iterator[str]:
    yield f"{step.at:%H:%M:%S.%f}"[:12].ljust(_INDENT_WIDTH) + step.title
    for line in textwrap.wrap(step.text, _WIDTH - _INDENT_WIDTH):
        yield " " * _INDENT_WIDTH + line
    for elapsed_ms, direction, text in step.dialogue:
        yield f"{elapsed_ms:>{_INDENT_WIDTH + 6}} {direction} {text}"
