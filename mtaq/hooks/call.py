"""Call a hook with a timeout, metrics and error handling.

Any failure is logged and defers the mail; the client sees no details.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from mtaq.hooks.code import HookBackend, HookFailure, HookPoint
from mtaq.hooks.json_text import estimate_content_size, offload_if_large
from mtaq.hooks.response import parse_response
from mtaq.model.decision import Decision, defer
from mtaq.telemetry.event_types import HOOK_FAILED, MESSAGE_CHANGED, Fields
from mtaq.telemetry.events import EventLog, exception_fields
from mtaq.telemetry.metrics import counter, histogram

HOOK_CALLS = counter(
    "mtaq_hook_calls",
    "Hook and pipeline step calls, by outcome.",
    ("hook", "point", "outcome"),
)
HOOK_DURATION = histogram(
    "mtaq_hook_seconds", "Duration of hook and pipeline step calls, in seconds.", ("hook", "point")
)

FAILURE_DECISION = defer()
"""The generic reply sent to the client when a hook fails."""


class HookRunner:
    """Calls one hook and converts its responses to decisions."""

    def __init__(self, backend: HookBackend, *, events: EventLog, timeout_s: float) -> None:
        """Wrap *backend*. *timeout_s* applies to each call and includes waiting for a free slot."""
        self.backend = backend
        self._events = events
        self._timeout_s = timeout_s

    def with_backend(self, backend: HookBackend) -> HookRunner:
        """Return a copy of this runner that calls *backend*."""
        return HookRunner(backend, events=self._events, timeout_s=self._timeout_s)

    async def __call__(self, point: HookPoint, data: Mapping[str, Any]) -> Decision:
        """Call the hook and return its decision; accept without calling it if it does not handle *point*."""
        if point not in self.backend.points:
            return Decision("accept")
        started_at = time.perf_counter()
        decision, outcome = await self._run(point, data, started_at)
        HOOK_CALLS.labels(self.backend.label, point, outcome).inc()
        HOOK_DURATION.labels(self.backend.label, point).observe(time.perf_counter() - started_at)
        if outcome == "changed":
            self._events.write(MESSAGE_CHANGED, **self._log_fields(point, data, started_at))
        return replace(decision, decided_by=self.backend.label)

    async def _run(self, point: HookPoint, data: Mapping[str, Any], started_at: float) -> tuple[Decision, str]:
        try:
            async with asyncio.timeout(self._timeout_s) as timeout:
                response = await self.backend.call(point, data)
                decision = await offload_if_large(
                    estimate_content_size(data), lambda: parse_response(response, point, data)
                )
        except Exception as error:  # user code can raise anything; the sender will retry
            failure = error
            if isinstance(error, TimeoutError) and timeout.expired():
                failure = HookFailure(f"no answer within {self._timeout_s:g} s")
        else:
            return decision, _describe_outcome(decision)
        fields: Fields = {**self._log_fields(point, data, started_at), **_build_failure_log_fields(failure)}
        self._events.write(HOOK_FAILED, **fields)
        return FAILURE_DECISION, "failed"

    def _log_fields(self, point: HookPoint, data: Mapping[str, Any], started_at: float) -> Fields:
        connection = data.get("connection") or {}
        client = data.get("client") or {}
        return {
            "hook": self.backend.label,
            "point": point,
            "message_id": data.get("message-id"),
            "peer_ip": connection.get("remote-ip") or client.get("ip"),
            "reverse_path": data.get("envelope"),
            "forward_path": data.get("recipient") or " ".join(data.get("recipients") or ()) or None,
            "duration_ms": int((time.perf_counter() - started_at) * 1000),
        }


def _describe_outcome(decision: Decision) -> str:
    if decision.action == "accept":
        return "accepted" if decision.message is None else "changed"
    return {"reject": "rejected", "defer": "deferred", "drop": "dropped"}[decision.action]


def _build_failure_log_fields(failure: Exception) -> Fields:
    if isinstance(failure, HookFailure):
        return {"reason": str(failure), "error": failure.detail}
    return {"reason": "the hook raised an exception", **exception_fields(failure)}
