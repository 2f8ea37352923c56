"""Background tasks have an owner that logs their failures and stops them."""

from __future__ import annotations

import asyncio
import contextlib
import logging

import pytest

from mtaq.model.times import utc_now
from mtaq.runtime import tasks as tasks_module
from mtaq.runtime.tasks import BackgroundTasks
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.libraries import BUG_LOGGER, LibraryHandler
from tests.support.waiting import until

pytestmark = pytest.mark.compiled


class ListSink(list):
    def write(self, level, record):
        self.append((record["event"], record["error"]))


@pytest.fixture
def logged():
    return ListSink()


@pytest.fixture
def events(logged):
    return EventLog(logged, node="test", clock=utc_now)


async def fail():
    raise KeyError("order")


async def test_background_task_failure_is_logged_and_other_tasks_keep_running(events, logged):
    async with BackgroundTasks(events) as tasks:
        other = tasks.start(asyncio.Event().wait())
        tasks.start(fail())
        await until(lambda: logged)
        assert len(tasks) == 1
    assert other.cancelled()
    assert logged == [("bug", "KeyError: 'order'")]


async def test_background_task_failure_falls_back_to_python_logging_without_event_log(events, logged, monkeypatch):
    monkeypatch.setattr(logging.getLogger(BUG_LOGGER), "handlers", [LibraryHandler(events)])
    monkeypatch.setattr(logging.getLogger(BUG_LOGGER), "propagate", False)
    tasks = BackgroundTasks()
    tasks.start(fail())
    await tasks.wait()
    assert logged == [("bug", "KeyError: 'order'")]


async def test_periodic_action_survives_failures_and_logs_each_streak_once(events, logged):
    outcomes = [KeyError(1), KeyError(2), TimeoutError(), None, KeyError(3)]

    async def action():
        if outcomes and (error := outcomes.pop(0)):
            raise error

    async with BackgroundTasks(events) as tasks:
        tasks.every(0, action, ignore=(TimeoutError,))
        await until(lambda: not outcomes)
    assert logged == [("bug", "KeyError: 1"), ("bug", "KeyError: 3")]


async def test_crashed_background_task_is_restarted_until_it_returns(events, logged, monkeypatch):
    monkeypatch.setattr(tasks_module, "RESTART_DELAY_S", 0)
    errors = [KeyError(1), KeyError(2)]

    async def run():
        if errors:
            raise errors.pop(0)

    tasks = BackgroundTasks(events)
    tasks.keep_running(run)
    await tasks.wait()
    assert logged == [("bug", "KeyError: 1"), ("bug", "KeyError: 2")]


async def test_stop_ends_task_that_swallows_a_cancellation(monkeypatch):
    monkeypatch.setattr(tasks_module, "CANCEL_AGAIN_S", 0.01)

    async def run():
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    async with BackgroundTasks() as tasks:
        task = tasks.start(run())
        await asyncio.sleep(0)
    assert task.cancelled()
