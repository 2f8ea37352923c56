"""What each kind of hook offers, where it is asked, and what it may say."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

Point = Literal["sender", "recipient", "message", "pipeline", "ehlo", "helo", "noop", "quit", "rset", "vrfy"]
"""Where code is asked; the last six are commands, of which only handlers written for aiosmtpd want to know."""

Verdict = Literal["accept", "reject", "drop"]

HOOK_POINTS: tuple[Point, ...] = ("sender", "recipient", "message")
COMMAND_POINTS: tuple[Point, ...] = ("ehlo", "helo", "noop", "quit", "rset", "vrfy")
CONTENT_POINTS: tuple[Point, ...] = ("message", "pipeline")
"""Where there is a message that can be changed or dropped."""


class HookFailure(Exception):
    """The operator's code gave no usable answer; ``str()`` is the reason for the log.

    Attributes:
        detail: What it said beside, such as on its standard error; a few hundred characters at most.
    """

    def __init__(self, reason: str, detail: str | None = None) -> None:
        super().__init__(reason)
        self.detail = detail


@dataclass(frozen=True, slots=True)
class Said:
    """What code said, not yet judged.

    Attributes:
        verdict: By exit status, HTTP status or return value alone.
        value: Python's value, or the JSON's; ``None`` when there is none.
    """

    verdict: Verdict
    value: Any = None


class HookCode:
    """One piece of the operator's code, or a built-in step.

    Attributes:
        label: How logs and metrics call it.
        points: Where it wants to be asked.
        needs_body: It must get the whole message, even one that is large enough for the message store.
    """

    label: str
    points: frozenset[Point]
    needs_body = False

    async def ask(self, point: Point, data: Mapping[str, Any]) -> Said:
        """
        Ask it; whoever calls bounds the wait by cancelling.

        Args:
            data: The JSON of the point; never changed.

        Raises:
            HookFailure: No usable answer.
            Exception: Anything that the code itself raised.
        """
        raise NotImplementedError

    def for_session(self) -> HookCode:
        """Return what one SMTP session asks: code that remembers what the client did is another for each."""
        return self

    async def close(self) -> None:
        """The worker ends."""
