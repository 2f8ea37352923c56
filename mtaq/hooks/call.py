"""Call a hook with a timeout, metrics and error handling.

Any failure is logged and defers the mail; the client sees no details.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from mtaq.hooks.answer import judge
from mtaq.hooks.code import HookCode, HookFailure, Point
from mtaq.hooks.json_text import aside, size_of
from mtaq.model.decision import Decision, defer
from mtaq.telemetry.events import EventLog, told_by
from mtaq.telemetry.metrics import counter, histogram
from mtaq.telemetry.vocabulary import HOOK_FAILED, MESSAGE_CHANGED, Fields

CALLS = counter(
    "mtaq_hook_calls",
    "Hook and pipeline step calls, by outcome.",
    ("hook", "point", "outcome"),
)
SECONDS = histogram("mtaq_hook_seconds", "Duration of hook and pipeline step calls, in seconds.", ("hook", "point"))

NOT_DECIDED = defer()
"""The generic reply sent to the client when a hook fails."""


class Call:
    """Calls one hook and converts its responses to decisions."""

    def __init__(self, code: HookCode, *, events: EventLog, timeout_s: float) -> None:
        """Wrap *backend*. *timeout_s* applies to each call and includes waiting for a free slot."""
        self.code = code
        self._events = events
        self._timeout_s = timeout_s

    def asking(self, code: HookCode) -> Call:
        """Return a copy of this runner that calls *backend*."""
        return Call(code, events=self._events, timeout_s=self._timeout_s)

    async def __call__(self, point: Point, data: Mapping[str, Any]) -> Decision:
        """Return the hook's decision at *point*, or accept if it does not handle that point."""
        if point not in self.code.points:
            return Decision("accept")
        began = time.perf_counter()
        decision, outcome = await self._ask(point, data, began)
        CALLS.labels(self.code.label, point, outcome).inc()
        SECONDS.labels(self.code.label, point).observe(time.perf_counter() - began)
        if outcome == "changed":
            self._events.write(MESSAGE_CHANGED, **self._facts(point, data, began))
        return replace(decision, decided_by=self.code.label)

    async def _ask(self, point: Point, data: Mapping[str, Any], began: float) -> tuple[Decision, str]:
        try:
            async with asyncio.timeout(self._timeout_s) as clock:
                said = await self.code.ask(point, data)
                decision = await aside(size_of(data), lambda: judge(said, point, data))
        except Exception as error:  # user code can raise anything; the sender will retry
            failure = error
            if isinstance(error, TimeoutError) and clock.expired():
                failure = HookFailure(f"no answer within {self._timeout_s:g} s")
        else:
            return decision, _outcome(decision)
        facts: Fields = {**self._facts(point, data, began), **_told(failure)}
        self._events.write(HOOK_FAILED, **facts)
        return NOT_DECIDED, "failed"

    def _facts(self, point: Point, data: Mapping[str, Any], began: float) -> Fields:
        connection = data.get("connection") or {}
        client = data.get("client") or {}
        return {
            "hook": self.code.label,
            "point": point,
            "message_id": data.get("message-id"),
            "peer_ip": connection.get("remote-ip") or client.get("ip"),
            "reverse_path": data.get("envelope"),
            "forward_path": data.get("recipient") or " ".join(data.get("recipients") or ()) or None,
            "duration_ms": int((time.perf_counter() - began) * 1000),
        }


def _outcome(decision: Decision) -> str:
    if decision.action == "accept":
        return "accepted" if decision.message is None else "changed"
    return {"reject": "rejected", "defer": "deferred", "drop": "dropped"}[decision.action]


def _told(failure: Exception) -> Fields:
    if isinstance(failure, HookFailure):
        return {"reason": str(failure), "error": failure.detail}
    return {"reason": "the hook raised an exception", **told_by(failure)}
