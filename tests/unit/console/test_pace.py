"""Polling slows down while the console is idle, without serving stale data afterwards."""

import asyncio

import pytest

from mtaq.console.pace import Pace


@pytest.fixture
def pace(monkeypatch):
    """A console that is idle unless it is serving a request."""
    monkeypatch.setattr("mtaq.console.pace.IDLE_AFTER_S", 0)
    monkeypatch.setattr("mtaq.console.pace.IDLE_PAUSE_S", 3600)
    monkeypatch.setattr("mtaq.console.pace.CATCH_UP_TIMEOUT_S", 3600)
    return Pace()


async def test_page_request_wakes_idle_console_polling_but_health_probe_does_not(pace):
    log = []

    async def poll():
        await asyncio.sleep(0.01)
        log.append("poll")

    async def app(scope, receive, send):
        log.append(scope["path"])

    pace.every(3600, poll)
    await asyncio.sleep(0.05)
    for path in ("/live", "/queues"):
        await pace.wrap_app(app)({"path": path}, None, None)
    await pace.stop()
    assert log == ["/live", "poll", "/queues"]


async def test_polling_continues_while_a_live_stream_is_open(pace):
    polls = []

    async def stream(scope, receive, send):
        async with pace.poll():
            polls.append(scope["path"])

    await pace.wrap_app(stream)({"path": "/api/v1/live"}, None, None)
    assert polls == ["/api/v1/live"]


async def test_idle_console_still_polls_occasionally(pace, monkeypatch):
    monkeypatch.setattr("mtaq.console.pace.IDLE_PAUSE_S", 0.01)
    with pytest.raises(TimeoutError, match="the poll's own"):
        async with pace.poll():
            raise TimeoutError("the poll's own")
