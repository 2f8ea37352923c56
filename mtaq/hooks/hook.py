"""``smtp-hook``: one piece of the operator's code that decides at sender, recipient and message."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mtaq.hooks.call import Call
from mtaq.hooks.code import COMMAND_POINTS, Point
from mtaq.model.decision import Decision

_COMMANDS: dict[bytes, Point] = {point.upper().encode(): point for point in COMMAND_POINTS}


class Hook:
    """The hook of a port. Its answers never raise; no answer is a transient refusal."""

    def __init__(self, call: Call) -> None:
        self._call = call

    @property
    def points(self) -> frozenset[Point]:
        """Where it has something to say; elsewhere it accepts without being asked."""
        return self._call.code.points

    @property
    def commands(self) -> frozenset[bytes]:
        """Commands beyond MAIL, RCPT and DATA that it wants to answer."""
        return frozenset(verb for verb, point in _COMMANDS.items() if point in self.points)

    @property
    def needs_body(self) -> bool:
        """Whether the hook must get the whole message, however large."""
        return self._call.code.needs_body

    def for_session(self) -> Hook:
        """Return the hook as one SMTP session has it, which may remember what the client did."""
        code = self._call.code.for_session()
        return self if code is self._call.code else Hook(self._call.asking(code))

    async def command(self, verb: bytes, session: Mapping[str, Any]) -> Decision:
        """Decide about one of ``commands``. *session* has ``client`` and ``argument``."""
        return await self._call(_COMMANDS[verb], session)

    async def sender(self, session: Mapping[str, Any]) -> Decision:
        """Decide about a reverse-path. *session* has ``client`` and ``envelope``; never a drop."""
        return await self._call("sender", session)

    async def recipient(self, session: Mapping[str, Any]) -> Decision:
        """Decide about one forward-path. *session* has ``recipient`` beside; never a drop."""
        return await self._call("recipient", session)

    async def message(self, message: Mapping[str, Any]) -> Decision:
        """Decide about a message: the inbox JSON with ``recipients`` in place of ``recipient``."""
        return await self._call("message", message)

    async def close(self) -> None:
        """The worker ends; ``mtaq.hooks.loading.Hooks.close`` does this for all."""
        await self._call.code.close()
