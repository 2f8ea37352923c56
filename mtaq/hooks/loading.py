"""Create a worker's hooks and pipelines from ``smtp-hook`` and ``smtp-pipeline``.

Each URL is loaded once, so a hook keeps its state across ports and reloads. Concurrency is limited per worker, and
waiting for a slot counts toward ``smtp-hook-timeout``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from mtaq.config.hooks import Executable, HookTarget, ParseFull, PythonCode, SanitizeHtml, Step
from mtaq.hooks.builtin import BuiltinStep
from mtaq.hooks.call import Call
from mtaq.hooks.code import HookCode
from mtaq.hooks.executable import ExecutableHook
from mtaq.hooks.hook import Hook
from mtaq.hooks.pipeline import Pipeline
from mtaq.hooks.python import open_python
from mtaq.hooks.threads import Threads
from mtaq.hooks.web import WebHook
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.vocabulary import HOOK_FAILED

#: Maximum concurrent calls per worker for each type of hook.
AT_ONCE = 32

#: How long to wait for the hooks' ``close`` methods.
CLOSING_S = 2.0


class Hooks:
    """Creates and caches a worker's hooks and pipelines. Requires a running event loop."""

    def __init__(self, *, events: EventLog, at_once: int = AT_ONCE) -> None:
        self._events = events
        self._python = Threads(at_once)
        self._programs = Threads(at_once)
        self._builtin = Threads(at_once)
        self._requests = asyncio.Semaphore(at_once)
        self._known: dict[tuple[Step, bool], HookCode] = {}

    def hook(self, target: HookTarget | None, *, timeout_s: float) -> Hook | None:
        """Return the hook for *target*, if any. Raises ``ConfigError`` if its Python code cannot be loaded."""
        return None if target is None else Hook(self._call(target, timeout_s, pipeline=False))

    def pipeline(self, steps: Sequence[Step], *, timeout_s: float) -> Pipeline | None:
        """Return the pipeline for *steps*, if any. Raises ``ConfigError`` if a Python step cannot be loaded."""
        return Pipeline([self._call(step, timeout_s, pipeline=True) for step in steps]) if steps else None

    async def close(self) -> None:
        """Close all hooks, waiting at most ``CLOSE_TIMEOUT_S``."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSING_S):
                endings = await asyncio.gather(*(code.close() for code in self._known.values()), return_exceptions=True)
                for code, error in zip(self._known.values(), endings, strict=True):
                    if isinstance(error, Exception):
                        self._events.write(HOOK_FAILED, hook=code.label, reason=f"close: {error}")

    def _call(self, step: Step, timeout_s: float, *, pipeline: bool) -> Call:
        code = self._known.get((step, pipeline))
        if code is None:
            code = self._known[step, pipeline] = self._open(step, pipeline=pipeline)
        return Call(code, events=self._events, timeout_s=timeout_s)

    def _open(self, step: Step, *, pipeline: bool) -> HookCode:
        if isinstance(step, PythonCode):
            return open_python(step, pipeline=pipeline, threads=self._python)
        if isinstance(step, Executable):
            return ExecutableHook(step, pipeline=pipeline, threads=self._programs)
        if isinstance(step, SanitizeHtml | ParseFull):
            return BuiltinStep(step, threads=self._builtin)
        return WebHook(step, pipeline=pipeline, places=self._requests)
