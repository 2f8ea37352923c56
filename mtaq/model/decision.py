"""A hook's decision about a session, recipient or message.

Decisions come from user code, so ``mtaq.hooks`` validates them before they are applied.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal

from mtaq.model.reply import Reply

Action = Literal["accept", "reject", "defer", "drop"]
"""Accept, reject permanently, reject temporarily, or accept and discard."""

READ_ONLY_PROPERTIES = (
    "message-id", "received", "hostname", "connection", "spool", "size", "body", "smtputf8", "requiretls", "checks",
)  # fmt: skip
"""Properties that hooks cannot change, because they record the session and the check results."""


@dataclass(frozen=True, slots=True)
class Decision:
    """A hook's decision and the resulting SMTP reply. Create it with ``accept``, ``reject``, ``defer`` or ``drop``.

    Attributes:
        action: What to do with the message.
        code: The reply code; 250 unless rejected or deferred.
        status: The matching enhanced status code (RFC 3463).
        text: The reply text.
        message: The complete modified JSON, or ``None`` if unchanged.
        decided_by: The hook's name for logs; filled in by mtaq.
    """

    action: Action
    code: int = 250
    status: str = "2.0.0"
    text: str = "ok"
    message: dict[str, Any] | None = field(default=None, repr=False)
    decided_by: str = field(default="", compare=False)

    @property
    def reply(self) -> Reply:
        """The SMTP reply for this decision."""
        return Reply(self.code, self.status, (self.text,))


def accept(message: dict[str, Any] | None = None) -> Decision:
    """Return a decision to accept. If *message* is given, it replaces the message's JSON."""
    return Decision("accept", message=message)


def reject(text: str = "rejected by local policy", *, code: int = 550, status: str | None = None) -> Decision:
    """Return a decision to reject permanently (RFC 5321 §4.2.1). A pipeline step may not return it.

    Args:
        text: The reply text. It is cut to one line of 400 ASCII characters.
        code: The reply code, from 500 to 559.
        status: The enhanced status code, of the same class as *code*; by default 5.7.1.
    """
    return Decision("reject", code, status or f"{code // 100}.7.1", text)


def defer(
    text: str = "temporarily rejected, try again later", *, code: int = 451, status: str | None = None
) -> Decision:
    """Return a decision to reject temporarily, so that the client retries later.

    Args:
        text: The reply text. It is cut to one line of 400 ASCII characters.
        code: The reply code, from 400 to 459, except 421.
        status: The enhanced status code, of the same class as *code*; by default 4.7.1.
    """
    return Decision("defer", code, status or f"{code // 100}.7.1", text)


def drop() -> Decision:
    """Return a decision to reply 250 but discard the message. It is not allowed for a sender or a recipient."""
    return Decision("drop")
