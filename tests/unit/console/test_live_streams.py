"""Live updates of the console."""

from __future__ import annotations

import contextlib

from mtaq.console.live import LiveStreams
from mtaq.runtime.tasks import BackgroundTasks


class BugLog(list):
    bug = list.append


async def test_rendering_error_is_logged_and_freezes_no_stream():
    bugs, updates = BugLog(), [b"first", KeyError("order"), b"recovered"]
    streams = LiveStreams(bugs)

    async def render_flaky():
        update = updates.pop(0)
        if isinstance(update, Exception):
            raise update
        return update

    async def render_steady():
        return b"steady"

    async with (
        BackgroundTasks() as tasks,
        contextlib.aclosing(streams.subscribe("flaky", render_flaky)) as flaky,
        contextlib.aclosing(streams.subscribe("steady", render_steady)) as steady,
    ):
        assert [await anext(flaky), await anext(steady)] == [b"first", b"steady"]
        tasks.start(streams.run())
        assert [await anext(steady), await anext(flaky)] == [b"steady", b"recovered"]
    assert [type(bug) for bug in bugs] == [KeyError]
