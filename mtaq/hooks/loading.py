"""Create a worker's hooks and pipelines from ``smtp-hook`` and ``smtp-pipeline``.

Each URL is loaded once, so a hook keeps its state across ports and reloads. Concurrency is limited per worker, and
waiting for a slot counts toward ``smtp-hook-timeout``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from mtaq.config.hooks import ExecTarget, HookTarget, ParseFull, PythonTarget, SanitizeHtml, Step
from mtaq.hooks.builtin import BuiltinStep
from mtaq.hooks.call import HookRunner
from mtaq.hooks.code import HookBackend
from mtaq.hooks.executable import ExecutableHook
from mtaq.hooks.hook import Hook
from mtaq.hooks.pipeline import Pipeline
from mtaq.hooks.python import load_python_hook
from mtaq.hooks.threads import HookThreadPool
from mtaq.hooks.web import WebHook
from mtaq.telemetry.event_types import HOOK_FAILED
from mtaq.telemetry.events import EventLog

#: Maximum concurrent calls per worker for each type of hook.
MAX_CONCURRENT_CALLS = 32

#: How long to wait for the hooks' ``close`` methods.
CLOSE_TIMEOUT_S = 2.0


class HookRegistry:
    """Creates and caches a worker's hooks and pipelines. Requires a running event loop."""

    def __init__(self, *, events: EventLog, max_concurrency: int = MAX_CONCURRENT_CALLS) -> None:
        self._events = events
        self._python_threads = HookThreadPool(max_concurrency)
        self._program_threads = HookThreadPool(max_concurrency)
        self._builtin_threads = HookThreadPool(max_concurrency)
        self._http_slots = asyncio.Semaphore(max_concurrency)
        self._backends: dict[tuple[Step, bool], HookBackend] = {}

    def hook(self, target: HookTarget | None, *, timeout_s: float) -> Hook | None:
        """Return the hook for *target*, if any. Raises ``ConfigError`` if its Python code cannot be loaded."""
        return None if target is None else Hook(self._make_runner(target, timeout_s, pipeline=False))

    def pipeline(self, steps: Sequence[Step], *, timeout_s: float) -> Pipeline | None:
        """Return the pipeline for *steps*, if any. Raises ``ConfigError`` if a Python step cannot be loaded."""
        return Pipeline([self._make_runner(step, timeout_s, pipeline=True) for step in steps]) if steps else None

    async def close(self) -> None:
        """Close all hooks, waiting at most ``CLOSE_TIMEOUT_S``."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                results = await asyncio.gather(
                    *(backend.close() for backend in self._backends.values()), return_exceptions=True
                )
                for backend, error in zip(self._backends.values(), results, strict=True):
                    if isinstance(error, Exception):
                        self._events.write(HOOK_FAILED, hook=backend.label, reason=f"close: {error}")

    def _make_runner(self, step: Step, timeout_s: float, *, pipeline: bool) -> HookRunner:
        backend = self._backends.get((step, pipeline))
        if backend is None:
            backend = self._backends[step, pipeline] = self._create_backend(step, pipeline=pipeline)
        return HookRunner(backend, events=self._events, timeout_s=timeout_s)

    def _create_backend(self, step: Step, *, pipeline: bool) -> HookBackend:
        if isinstance(step, PythonTarget):
            return load_python_hook(step, pipeline=pipeline, threads=self._python_threads)
        if isinstance(step, ExecTarget):
            return ExecutableHook(step, pipeline=pipeline, threads=self._program_threads)
        if isinstance(step, SanitizeHtml | ParseFull):
            return BuiltinStep(step, threads=self._builtin_threads)
        return WebHook(step, pipeline=pipeline, slots=self._http_slots)
