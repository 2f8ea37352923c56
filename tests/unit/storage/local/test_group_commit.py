"""Group commit: batching, results and recovery from failures."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Sequence

import pytest

from mtaq.model.errors import BrokerUnavailable, ConfigError
from mtaq.model.queue_message import BrokerState
from mtaq.storage.sqlite import group_commit
from mtaq.storage.sqlite.group_commit import GroupCommit
from tests.support.waiting import MAX_WAIT_S

pytestmark = pytest.mark.compiled


class MemoryStore:
    """An in-memory store that waits at a gate before each batch and can be made to fail."""

    idle_timeout_s = 0.001

    def __init__(self) -> None:
        self.batches: list[list[str]] = []
        self.calls: list[str] = []
        self.reached = threading.Event()
        self.gate = threading.Event()
        self.gate.set()
        self.broken: Exception | None = None
        self.idled = threading.Event()

    def open(self) -> None:
        self.calls.append("open")
        if self.broken is not None:
            raise self.broken

    def execute_batch(self, operations: Sequence[str]) -> Sequence[str | Exception]:
        self.reached.set()
        self.gate.wait(MAX_WAIT_S)
        if self.broken is not None:
            raise self.broken
        self.batches.append(list(operations))
        return [ValueError(one) if one == "bad" else one.upper() for one in operations]

    def idle(self) -> None:
        self.idled.set()

    def close(self) -> None:
        self.calls.append("close")

    def shutdown(self) -> None:
        self.calls.append("end")


@pytest.fixture
def store() -> MemoryStore:
    return MemoryStore()


@pytest.fixture
async def engine(store: MemoryStore, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[GroupCommit[str, str]]:
    monkeypatch.setattr(group_commit, "_RETRY_INTERVAL_S", 0.01)
    engine: GroupCommit[str, str] = GroupCommit(store, name="memory", max_operations=10, max_bytes=100)
    await engine.start()
    yield engine
    store.gate.set()
    await engine.close()


async def until_down(engine: GroupCommit[str, str], store: MemoryStore) -> None:
    store.broken = OSError("disk full")
    with pytest.raises(BrokerUnavailable, match="disk full"):
        await engine.submit("lost")
    assert engine.state is BrokerState.DOWN


async def test_group_commit_puts_writes_submitted_during_a_commit_in_next_batch(
    engine: GroupCommit[str, str], store: MemoryStore
) -> None:
    store.gate.clear()
    first = engine.submit("first")
    await asyncio.to_thread(store.reached.wait, MAX_WAIT_S)
    others = [engine.submit(name) for name in "abc"]
    store.gate.set()
    assert await asyncio.gather(first, *others) == ["FIRST", "A", "B", "C"]
    assert store.batches == [["first"], ["a", "b", "c"]]


async def test_batch_is_limited_by_operation_count_and_size(engine: GroupCommit[str, str], store: MemoryStore) -> None:
    store.gate.clear()
    first = engine.submit("first")
    await asyncio.to_thread(store.reached.wait, MAX_WAIT_S)
    many = [engine.submit(f"{number}") for number in range(12)]
    large = [engine.submit(name, size_bytes=60) for name in ("x", "y", "z")]
    store.gate.set()
    await asyncio.gather(first, *many, *large)
    assert [len(batch) for batch in store.batches] == [1, 10, 4, 1]


async def test_failed_write_does_not_fail_its_group_commit_batch(engine: GroupCommit[str, str]) -> None:
    results = await asyncio.gather(engine.submit("a"), engine.submit("bad"), engine.submit("b"), return_exceptions=True)
    assert [results[0], type(results[1]), results[2]] == ["A", ValueError, "B"]


async def test_operation_cancelled_before_its_batch_is_not_written(
    engine: GroupCommit[str, str], store: MemoryStore
) -> None:
    store.gate.clear()
    first = engine.submit("first")
    await asyncio.to_thread(store.reached.wait, MAX_WAIT_S)
    engine.submit("taken back").cancel()
    last = engine.submit("last")
    store.gate.set()
    await asyncio.gather(first, last)
    assert store.batches == [["first"], ["last"]]


async def test_fire_and_forget_writes_survive_storage_outage_in_order(
    engine: GroupCommit[str, str], store: MemoryStore
) -> None:
    """Writes that a caller awaits fail instead."""
    store.gate.clear()
    engine.post("one")
    failing = asyncio.ensure_future(engine.submit("lost"))
    await asyncio.sleep(0)
    store.broken = OSError("disk full")
    store.gate.set()
    with pytest.raises(BrokerUnavailable):
        await failing
    engine.post("two")
    store.broken = None
    await wait_for_recovery(engine)
    assert [one for batch in store.batches for one in batch if one != "?"] == ["one", "two"]


async def wait_for_recovery(engine: GroupCommit[str, str]) -> None:
    async with asyncio.timeout(MAX_WAIT_S):
        while True:
            try:
                await engine.submit("?")
                return
            except BrokerUnavailable:
                await asyncio.sleep(0.001)


async def test_group_commit_reports_storage_outage_and_recovers_automatically(
    store: MemoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "_RETRY_INTERVAL_S", 0.01)
    state_changes: asyncio.Queue[tuple[BrokerState, str]] = asyncio.Queue()
    engine: GroupCommit[str, str] = GroupCommit(
        store, name="memory", on_state=lambda state, reason: state_changes.put_nowait((state, reason))
    )
    await engine.start()
    await until_down(engine, store)
    assert await state_changes.get() == (BrokerState.DOWN, "OSError: disk full")
    store.broken = None
    assert await state_changes.get() == (BrokerState.UP, "")
    assert engine.state is BrokerState.UP
    assert store.calls[:2] == ["open", "close"]
    await engine.close()
    assert store.calls[-1] == "end"
    assert engine.state is BrokerState.DOWN


async def test_closing_group_commit_flushes_pending_writes_and_rejects_new_ones(store: MemoryStore) -> None:
    engine: GroupCommit[str, str] = GroupCommit(store, name="memory", max_operations=10)
    await engine.start()
    for number in range(25):
        engine.post(str(number))
    await engine.close()
    await engine.close()
    assert [one for batch in store.batches for one in batch] == [str(number) for number in range(25)]
    with pytest.raises(BrokerUnavailable):
        engine.submit("late")


async def test_group_commit_notifies_its_store_when_idle(engine: GroupCommit[str, str], store: MemoryStore) -> None:
    store.idled.clear()
    assert await asyncio.to_thread(store.idled.wait, 20)


@pytest.mark.parametrize(
    ("broken", "raised"),
    [(OSError("no"), BrokerUnavailable), (ConfigError("newer"), ConfigError), (KeyError("a bug"), BrokerUnavailable)],
)
async def test_group_commit_start_raises_if_store_cannot_be_opened(
    store: MemoryStore, broken: Exception, raised: type[Exception]
) -> None:
    store.broken = broken
    engine: GroupCommit[str, str] = GroupCommit(store, name="memory")
    with pytest.raises(raised):
        await engine.start()
    await engine.close()
    assert store.calls == ["open", "end"]
