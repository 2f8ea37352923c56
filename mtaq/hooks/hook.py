"""``smtp-hook``: user code that accepts or rejects senders, recipients and messages."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mtaq.hooks.call import Call
from mtaq.hooks.code import COMMAND_POINTS, Point
from mtaq.model.decision import Decision

_COMMANDS: dict[bytes, Point] = {point.upper().encode(): point for point in COMMAND_POINTS}


class Hook:
    """A port's hook. Its methods never raise; a failure defers the mail."""

    def __init__(self, call: Call) -> None:
        self._call = call

    @property
    def points(self) -> frozenset[Point]:
        """The points that the hook handles; all others are accepted without calling it."""
        return self._call.code.points

    @property
    def commands(self) -> frozenset[bytes]:
        """The commands that the hook handles besides MAIL, RCPT and DATA."""
        return frozenset(verb for verb, point in _COMMANDS.items() if point in self.points)

    @property
    def needs_body(self) -> bool:
        """Whether the hook must get the whole message, however large."""
        return self._call.code.needs_body

    def for_session(self) -> Hook:
        """Return the hook for one SMTP session, with its own state if needed."""
        code = self._call.code.for_session()
        return self if code is self._call.code else Hook(self._call.asking(code))

    async def command(self, verb: bytes, session: Mapping[str, Any]) -> Decision:
        """Check one of ``commands``. *session* has ``client`` and ``argument``."""
        return await self._call(_COMMANDS[verb], session)

    async def sender(self, session: Mapping[str, Any]) -> Decision:
        """Check an envelope sender. *session* has ``client`` and ``envelope``. Never returns a drop."""
        return await self._call("sender", session)

    async def recipient(self, session: Mapping[str, Any]) -> Decision:
        """Check a recipient. *session* also has ``recipient``. Never returns a drop."""
        return await self._call("recipient", session)

    async def message(self, message: Mapping[str, Any]) -> Decision:
        """Check a message, given as inbox JSON with ``recipients`` instead of ``recipient``."""
        return await self._call("message", message)

    async def close(self) -> None:
        """Close the hook at worker shutdown. ``HookRegistry.close`` closes all hooks."""
        await self._call.code.close()
