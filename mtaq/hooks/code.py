"""The interface and types shared by all hook backends."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

HookPoint = Literal["sender", "recipient", "message", "pipeline", "ehlo", "helo", "noop", "quit", "rset", "vrfy"]
"""The stages at which hooks are called. The last six are SMTP commands, used only by aiosmtpd handlers."""

HookVerdict = Literal["accept", "reject", "drop"]

HOOK_POINTS: tuple[HookPoint, ...] = ("sender", "recipient", "message")
COMMAND_POINTS: tuple[HookPoint, ...] = ("ehlo", "helo", "noop", "quit", "rset", "vrfy")
CONTENT_POINTS: tuple[HookPoint, ...] = ("message", "pipeline")
"""The points at which a message can be changed or dropped."""


class HookFailure(Exception):
    """A hook gave no usable response. ``str()`` is the reason to log.

    Attributes:
        detail: Extra output such as stderr, limited to a few hundred characters.
    """

    def __init__(self, reason: str, detail: str | None = None) -> None:
        super().__init__(reason)
        self.detail = detail


@dataclass(frozen=True, slots=True)
class HookResponse:
    """A hook's unvalidated response.

    Attributes:
        verdict: The result implied by the exit status, HTTP status or return value.
        value: The returned Python or JSON value, if any.
    """

    verdict: HookVerdict
    value: Any = None


class HookBackend:
    """Base class of hooks and pipeline steps.

    Attributes:
        label: The name used in logs and metrics.
        points: The points that the hook handles.
        needs_body: Whether the hook needs the whole message, even one large enough for the message store.
    """

    label: str
    points: frozenset[HookPoint]
    needs_body = False

    async def call(self, point: HookPoint, data: Mapping[str, Any]) -> HookResponse:
        """Call the hook with *data*, which must not be modified. The caller enforces the timeout by cancelling.

        Raises:
            HookFailure: The response is unusable.
            Exception: Anything raised by the hook itself.
        """
        raise NotImplementedError

    def for_session(self) -> HookBackend:
        """Return the backend for one SMTP session. Stateful backends return a new object."""
        return self

    async def close(self) -> None:
        """Release resources at worker shutdown."""
