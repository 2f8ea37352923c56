"""``smtp-hook``: user code that accepts or rejects senders, recipients and messages."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mtaq.hooks.call import HookRunner
from mtaq.hooks.code import COMMAND_POINTS, HookPoint
from mtaq.model.decision import Decision

_COMMANDS: dict[bytes, HookPoint] = {point.upper().encode(): point for point in COMMAND_POINTS}


class Hook:
    """The ``smtp-hook`` of one SMTP port. Its methods never raise; if the hook fails, the mail is deferred."""

    def __init__(self, runner: HookRunner) -> None:
        self._runner = runner

    @property
    def points(self) -> frozenset[HookPoint]:
        """The hook points that the hook handles. At other points, mail is accepted without a call."""
        return self._runner.backend.points

    @property
    def commands(self) -> frozenset[bytes]:
        """The commands that the hook handles besides MAIL, RCPT and DATA."""
        return frozenset(verb for verb, point in _COMMANDS.items() if point in self.points)

    @property
    def needs_body(self) -> bool:
        """Whether the hook must get the whole message, however large."""
        return self._runner.backend.needs_body

    def for_session(self) -> Hook:
        """Return the hook for one SMTP session, with its own state if needed."""
        backend = self._runner.backend.for_session()
        return self if backend is self._runner.backend else Hook(self._runner.with_backend(backend))

    async def command(self, verb: bytes, session: Mapping[str, Any]) -> Decision:
        """Check an SMTP command listed in ``commands``. *session* has the keys ``client`` and ``argument``."""
        return await self._runner(_COMMANDS[verb], session)

    async def sender(self, session: Mapping[str, Any]) -> Decision:
        """Accept, reject or defer an envelope sender. *session* has the keys ``client`` and ``envelope``."""
        return await self._runner("sender", session)

    async def recipient(self, session: Mapping[str, Any]) -> Decision:
        """Accept, reject or defer a recipient. *session* has the keys ``client``, ``envelope`` and ``recipient``."""
        return await self._runner("recipient", session)

    async def message(self, message: Mapping[str, Any]) -> Decision:
        """Check a message, given as inbox JSON with ``recipients`` instead of ``recipient``."""
        return await self._runner("message", message)

    async def close(self) -> None:
        """Close the hook at worker shutdown. ``HookRegistry.close`` closes all hooks."""
        await self._runner.backend.close()
