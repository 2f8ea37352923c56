"""A message trace and its steps."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Literal, NamedTuple

from mtaq.telemetry.shape import Difference
from mtaq.telemetry.transcript import Line

Tone = Literal["", "gone", "later", "held", "lost"]
"""The display style of a step: neutral, delivered, deferred by the remote server, held by mtaq, or failed."""


class TraceStep(NamedTuple):
    """One step in a message trace.

    Attributes:
        event: The log event name, or ``script`` for processing by the consumer script.
        title: A short heading.
        text: Details in full sentences; may be empty.
        attempt: The attempt number, for delivery attempts.
        dialogue: The SMTP transcript, if recorded.
        changed: The changes made by the consumer script.
    """

    at: datetime
    event: str
    title: str
    text: str = ""
    tone: Tone = ""
    attempt: int | None = None
    dialogue: Sequence[Line] = ()
    changed: Sequence[Difference] = ()


class MessageTrace(NamedTuple):
    """The history of one copy of a message.

    Attributes:
        message_id: Empty for a rejected message, and for one that was published without an ID.
        outcome: ``delivered``, ``deferred``, ``failed``, ``refused``, ``dropped``, ``purged``, ``consumed``,
            ``discarded``, ``unknown`` or ``waiting``.
        headline: The delivery status in one sentence.
        answer: A non-technical explanation of the status, for the sender or recipient.
        steps: The steps in chronological order.
        copy_id: The message ID if no copy ID was recorded.
        parent_copy_id: The copy that a script or a resend made this one from; empty if there is none.
        status: A more precise *outcome*; see ``MessageStatus``.
    """

    message_id: str
    subject: str
    sender: str
    recipient: str
    outcome: str
    headline: str
    answer: str
    steps: Sequence[TraceStep]
    copy_id: str = ""
    parent_copy_id: str = ""
    status: str = "refused"
