"""Terminal output for message traces: a summary line for each, then the newest in full.

The last line is the reply for the customer.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence

from mtaq.cli.terminal import plain
from mtaq.telemetry.story import Step, Story
from mtaq.telemetry.story_words import short_subject

_SIGNS = {"delivered": "✓", "deferred": "…", "waiting": "…", "failed": "✗", "refused": "✗", "dropped": "✗"}
_WIDTH = 110
_INDENT = 14


def print_stories(stories: Sequence[Story], notes: Sequence[str]) -> None:
    """Print *traces*, the newest in full, with *notes* about the current state."""
    for line in lines_of_stories(stories, notes):
        print(plain(line))


def lines_of_stories(stories: Sequence[Story], notes: Sequence[str]) -> Iterator[str]:
    """Yield the lines that ``print_traces`` prints."""
    if len(stories) > 1:
        for story in stories:
            yield _row(story)
        yield ""
    if stories:
        yield from _whole(stories[-1])
    for note in notes:
        yield f"now: {note}"
    if stories:
        yield ""
        yield stories[-1].answer


def _row(story: Story) -> str:
    at = f"{story.steps[0].at:%Y-%m-%d %H:%M:%S}"
    subject = f"“{short_subject(story.subject)}” " if story.subject else ""
    way = f"{story.sender or '<>'} to {story.recipient or '?'}"
    return f"{_SIGNS.get(story.outcome, ' ')} {at}  {story.outcome:<9}  {subject}{way}  {story.message_id}".rstrip()


def _whole(story: Story) -> Iterator[str]:
    yield story.subject or "(subject unknown)"
    yield f"from {story.sender or '<>'} to {story.recipient or '?'}  {story.message_id}".rstrip()
    yield story.headline
    yield ""
    for step in story.steps:
        yield from _step(step)


def _step(step: Step) -> Iterator[str]:
    yield f"{step.at:%H:%M:%S.%f}"[:12].ljust(_INDENT) + step.title
    for line in textwrap.wrap(step.text, _WIDTH - _INDENT):
        yield " " * _INDENT + line
    for milliseconds, mark, text in step.dialogue:
        yield f"{milliseconds:>{_INDENT + 6}} {mark} {text}"
