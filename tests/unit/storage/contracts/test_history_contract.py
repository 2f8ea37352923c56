"""The message history, on a single host and in a cluster."""

import asyncio

from mtaq.admin.history import record_events
from mtaq.model.times import utc_now
from mtaq.storage.history.files import HistorySearch
from mtaq.telemetry.event_types import MESSAGE_INJECTED
from tests.support.waiting import MAX_WAIT_S, until


async def test_console_sees_the_history_of_a_process_that_has_stopped(new_process, monkeypatch):
    monkeypatch.setattr("mtaq.storage.history.shared.SETTLE_S", 1.0)
    monkeypatch.setattr("mtaq.storage.history.shared.SYNC_INTERVAL_S", 0.1)
    supervisor, console = new_process(), new_process()
    writer = supervisor.stores.open_history_exchange(supervisor.events)
    reader = console.stores.open_history_exchange(console.events, is_console=True)
    writer.start()
    reader.start()
    console.stack.push_async_callback(asyncio.to_thread, reader.close)
    record_events(supervisor.settings, MESSAGE_INJECTED, [{"message_id": "last"}], at=utc_now())
    await asyncio.to_thread(writer.close)
    assert await reader.catch_up(MAX_WAIT_S)
    events = HistorySearch(console.directory / "history").find(["last"], limit=10)
    assert [event["message_id"] for event in events] == ["last"]
    await until(lambda: reader.is_settled and reader.is_watcher)
