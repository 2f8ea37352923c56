"""Message traces and SMTP transcripts for the console, with the time spent in each stage."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from mtaq.console.answers import Dialogue, DialogueLine, Headline, MessageStory, StoryStep, TimeSpan, Tone
from mtaq.console.domain_filter import filter_trace
from mtaq.console.fates import message_row
from mtaq.console.mail_index import NAMELESS, MailIndex
from mtaq.console.mail_query import conditions
from mtaq.console.messages import search
from mtaq.telemetry.history_files import Search
from mtaq.telemetry.query import Query, Term
from mtaq.telemetry.story import Step, Story, tell, transaction_of

#: Results and bounces are logged within this time after a message's last attempt.
SLACK = timedelta(seconds=10)
SEARCH_S = 8.0

_UNTOLD = ("The history of this message has expired.", "The message has no message-id, so its history cannot be found.")

_SIDES: dict[str, Any] = {">": "ours", "<": "theirs", "=": "note"}


def find_story(
    index: MailIndex, folder: Path, id: str, domains: Sequence[str] | None, now: datetime
) -> tuple[MessageStory, list[Step]] | None:
    """Return the trace of message *id* and its raw steps, or ``None`` if it is not found."""
    rows, _, _ = search(index, conditions(Query((Term("id", id.lower()),)), domains))
    if not rows:
        return None
    row = rows[0]
    began, ended = (datetime.fromtimestamp(row[name], UTC) for name in ("at", "last"))
    history = Search(folder, most_seconds=SEARCH_S, between=(began, ended + SLACK))
    records = history.find([transaction_of(row["id"])])
    stories = tell(records if domains is None else filter_trace(records, domains, row["sender"]))
    told = next((story for story in stories if story.message_id == row["id"]), stories[-1] if stories else None)
    message = message_row(row, now)
    if told is None:
        note = Headline(text=f"{message.answer}.", more=_UNTOLD[row["id"].startswith(NAMELESS)], tone=message.tone)
        return MessageStory(headline=note, message=message, spans=[], steps=[]), []
    answer = MessageStory(
        headline=Headline(text=told.headline, tone=message.tone), message=message, spans=_spans(told),
        steps=[_step(step) for step in told.steps],
    )  # fmt: skip
    return answer, list(told.steps)


def _step(step: Step) -> StoryStep:
    changes = {change.name: change.after for change in step.changed} or None
    return StoryStep(
        at=step.at, title=step.title, text=step.text, tone=step.tone or "plain", attempt=step.attempt, changes=changes
    )


_WAITS: dict[str, tuple[str, Tone]] = {
    "later": ("Deferred by the remote server", "later"),
    "held": ("Held by mtaq", "held"),
}


def _spans(story: Story) -> list[TimeSpan]:
    """Total the time per stage. Each interval is attributed to the step that precedes it."""
    found: dict[str, TimeSpan] = {}
    for before, after in zip(story.steps, story.steps[1:], strict=False):
        text, tone = _WAITS.get(before.tone, ("Processing", "plain"))
        seconds = (after.at - before.at).total_seconds()
        known = found.get(text)
        found[text] = TimeSpan(text=text, seconds=seconds + (known.seconds if known else 0.0), tone=tone)
    return [span for span in found.values() if span.seconds > 0]


def dialogue_of(id: str, attempt: int, steps: Sequence[Step]) -> Dialogue | None:
    """Return the SMTP transcript of an attempt, or ``None`` if there is no such attempt."""
    step = next((step for step in steps if step.attempt == attempt), None)
    if step is None:
        return None
    lines = [DialogueLine(ms=ms, side=_SIDES[mark], text=text) for ms, mark, text in step.dialogue]
    note = "" if lines else "The transcript was not recorded or has expired. `history-dialogues` sets its retention."
    return Dialogue(id=id, attempt=attempt, lines=lines, note=note)
