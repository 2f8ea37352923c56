"""A pytest plugin that runs the async unit, protocol and conformance tests on a virtual clock.

The clock advances only while the event loop is idle, so a slow or frozen process cannot make a timeout expire.
An idle loop jumps to its next timer. Once the test has used a socket, a thread or a subprocess, whose response could
still be on its way, the loop really waits instead.

Only the event loop's clock is virtual. ``time.monotonic`` and the date stay real.
For threads and subprocesses, which have no virtual clock, the plugin scales the deadlines of ``mtaq.limits.deadlines``.
"""

from __future__ import annotations

import asyncio
import os
import selectors
import sys
import threading
import time
from collections.abc import Callable, Generator, Mapping
from concurrent.futures import Executor
from pathlib import Path
from typing import TypeVar, TypeVarTuple

import pytest

from mtaq.limits.deadlines import SCALE_VARIABLE
from tests.support.waiting import DEADLINE_SCALE

_T = TypeVar("_T")
_Args = TypeVarTuple("_Args")

_TESTS = Path(__file__).resolve().parents[1]
_DIRECTORIES = (_TESTS / "unit", _TESTS / "protocol", _TESTS / "conformance")
_REAL_TIME_MARKERS = ("real_time", "rabbitmq", "peers")

#: The audit events (PEP 578) for using a socket or a subprocess. Python 3.11 has none for threads.
_EXTERNAL_EVENTS = {"socket.bind", "socket.connect", "socket.sendmsg", "socket.sendto", "subprocess.Popen", "os.fork"}
_start_thread = threading.Thread.start

#: Every iteration of the loop takes this long, so that timers also fire while a task polls with ``sleep(0)``.
_TICK_S = 1e-5
#: Real waiting is counted in steps, so that a freeze of any length counts as one step at most.
_STEP_S = 0.01


class _Test:
    """The state of the running test. It is global because fixtures may start a thread before the loop exists."""

    needs_real_time = False
    uses_external = False


class _Clock(selectors.DefaultSelector):
    """A selector that keeps the time: the loop passes it the delay until the next timer."""

    def __init__(self, now: float) -> None:
        super().__init__()
        self.now = now

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.now += _TICK_S
        if len(self.get_map()) > 1:  # the loop has one socket of its own
            _Test.uses_external = True
        if (ready := super().select(0)) or timeout == 0:
            return ready
        if timeout is not None and not _Test.uses_external:
            self.now += timeout
            return []
        step_s, started_at = _STEP_S if timeout is None else min(timeout, _STEP_S), time.monotonic()
        ready = super().select(step_s)
        self.now += min(step_s, time.monotonic() - started_at)
        return ready


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock advances only while it is idle. By default, it starts at ``time.monotonic()``."""

    def __init__(self, start_s: float | None = None) -> None:
        self._clock = _Clock(time.monotonic() if start_s is None else start_s)
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now

    def run_in_executor(
        self, executor: Executor | None, func: Callable[[*_Args], _T], *args: *_Args
    ) -> asyncio.Future[_T]:
        _Test.uses_external = True  # the executor's thread may be older than the test
        return super().run_in_executor(executor, func, *args)


def _audit(event: str, _arguments: object) -> None:
    if event in _EXTERNAL_EVENTS:
        _Test.uses_external = True


def _start_noticed_thread(thread: threading.Thread) -> None:
    _Test.uses_external = True
    _start_thread(thread)


def _new_event_loop() -> asyncio.AbstractEventLoop:
    return asyncio.new_event_loop() if _Test.needs_real_time else VirtualTimeLoop()


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "real_time: runs on the standard event loop instead of the virtual clock")
    sys.addaudithook(_audit)
    threading.Thread.start = _start_noticed_thread  # type: ignore[method-assign, assignment]
    os.environ.setdefault(SCALE_VARIABLE, str(DEADLINE_SCALE))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Choose the test's clock. This cannot happen during collection, which adds some markers late."""
    is_covered = any(item.path.is_relative_to(directory) for directory in _DIRECTORIES)
    _Test.needs_real_time = not is_covered or any(map(item.get_closest_marker, _REAL_TIME_MARKERS))
    _Test.uses_external = False


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[object]) -> Generator[None, object, object]:
    """Ignore what shared fixtures start, or the first test that uses one would get another clock than the rest."""
    used_external = _Test.uses_external
    try:
        return (yield)
    finally:
        if fixturedef.scope != "function":
            _Test.uses_external = used_external


@pytest.hookimpl(trylast=True)
def pytest_asyncio_loop_factories() -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Provide the loop of every async test for which no ``conftest.py`` chooses one."""
    return {"asyncio": _new_event_loop}
