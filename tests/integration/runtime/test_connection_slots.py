"""Connection slots shared between processes: total, per-direction and per-client limits, and recovery after a kill."""

from __future__ import annotations

import fcntl
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import pytest

from mtaq.limits.slots import MAX_SLOTS, ConnectionSlots
from tests.support.slot_worker import SlotProcess, peak_concurrency

Start = Callable[..., SlotProcess]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "slots"


@pytest.fixture
def start(path: Path) -> Iterator[Start]:
    """Start processes that share the slot file, and kill them when the test ends."""
    started: list[SlotProcess] = []

    def start(*arguments: object) -> SlotProcess:
        started.append(SlotProcess(path, *arguments))  # type: ignore[arg-type]  # passed on as they are
        return started[-1]

    yield start
    for process in started:
        process.kill()


def test_inbound_and_outbound_connection_limits_share_total_limit(start: Start) -> None:
    receive, deliver = start(100, "in", 50), start(100, "out", 75)
    assert receive.do("take", 60) == 50
    assert deliver.do("take", 80) == 50
    assert receive.do("take", 1) == 0


def test_total_inbound_and_outbound_connection_limits_hold_under_contention(start: Start) -> None:
    caps = {"in": 50, "out": 75}
    workers = [(direction, start(100, direction, caps[direction])) for direction in ("in", "in", "out", "out")]
    assert [worker.do("take", 0) for _, worker in workers] == [0] * 4
    for seed, (_, worker) in enumerate(workers):
        worker.begin("storm", 4000, 40, seed)
    traces = [(direction, worker.result()) for direction, worker in workers]
    assert peak_concurrency(*(trace for _, trace in traces)) == 100
    assert peak_concurrency(*(trace for direction, trace in traces if direction == "in")) == 50
    assert 50 < peak_concurrency(*(trace for direction, trace in traces if direction == "out")) <= 75
    held = sorted((slot, since, until) for _, trace in traces for since, until, slot in trace)
    assert all(one[2] <= other[1] for one, other in pairwise(held) if one[0] == other[0])


@pytest.mark.parametrize("killed", ["in", "out"])
def test_killed_process_stops_counting_toward_total_direction_and_per_client_connection_limits(
    start: Start, killed: str
) -> None:
    caps = {"in": 50, "out": 75}
    victim, survivor, other = start(100, killed, caps[killed]), start(100, killed, caps[killed]), start(100, "in", 50)
    assert victim.do("claim", "192.0.2.1", 30, 40) == 30
    assert survivor.do("claim", "192.0.2.1", 30, 5) == 0
    assert other.do("take", 100) == (5 if killed == "in" else 50)
    victim.kill()
    assert survivor.do("claim", "192.0.2.1", 30, 31) == 30
    assert survivor.do("take", 100) == (9 if killed == "in" else 14)


def test_new_process_does_not_inherit_connection_slots_of_killed_process(start: Start) -> None:
    start(10, "in", 4).kill()
    first = start(10, "in", 4)
    assert first.do("take", 5) == 4
    first.kill()
    assert start(10, "out", 9).do("take", 10) == 9


def test_per_client_connection_limit_holds_across_four_concurrent_processes(start: Start) -> None:
    workers = [start(100) for _ in range(4)]
    assert [worker.do("take", 0) for worker in workers] == [0] * 4
    for seed, worker in enumerate(workers):
        worker.begin("claims", 2000, "192.0.2.1", 5, seed)
    assert peak_concurrency(*(worker.result() for worker in workers)) == 5


def test_per_client_connection_limit_groups_ipv6_by_64_prefix_and_unmaps_ipv4(path: Path, start: Start) -> None:
    slots = ConnectionSlots(path, 100)
    other_process = start(100)
    for held_by, same, different in (
        ("192.0.2.1", "::ffff:192.0.2.1", "192.0.2.2"),
        ("2001:db8:1:2::1", "2001:db8:1:2:ffff::", "2001:db8:1:3::1"),
        ("::1", "::2", "127.0.0.1"),
        ("fe80::1%lo", "fe80::2", "0.0.0.0"),
    ):
        assert other_process.do("claim", held_by, 3, 5) == 3
        for client, allowed in ((same, False), (same, False), (different, True)):
            slot = slots.acquire()
            assert slot is not None
            assert slots.claim(slot, client, 3) is allowed
            assert slots.claim(slot, same, 4)
            slots.release(slot)


def test_releasing_connection_slot_frees_its_share_of_per_client_limit(path: Path) -> None:
    slots = ConnectionSlots(path, 10)
    first, second = slots.acquire(), slots.acquire()
    assert first is not None
    assert second is not None
    assert slots.claim(first, "192.0.2.1", 1)
    assert not slots.claim(second, "192.0.2.1", 1)
    slots.release(first)
    assert slots.claim(second, "192.0.2.1", 1)
    assert slots.acquire() == first
    slots.release(second)
    assert slots.claim(first, "192.0.2.1", 1)


def test_frozen_process_holding_lock_does_not_block_per_client_connection_limit_checks(
    path: Path, start: Start
) -> None:
    """The lock is waited for only briefly, and the limit is still enforced."""
    slots = ConnectionSlots(path, 10)
    blocker = start(10)
    blocker.do("lock_all_claims")
    held = [slots.acquire() for _ in range(3)]
    assert [slot is not None and slots.claim(slot, "192.0.2.1", 2) for slot in held] == [True, True, False]


def test_checking_exhausted_connection_limit_makes_one_syscall_per_process_not_per_connection(
    path: Path, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert start(5000).do("take", 5000) == 5000
    slots = ConnectionSlots(path, 5000)
    assert slots.acquire() is None
    fcntl_spy = Mock(wraps=fcntl.fcntl)
    monkeypatch.setattr(fcntl, "fcntl", fcntl_spy)
    monkeypatch.setattr(fcntl, "lockf", lambda *_: pytest.fail("a slot was tried"))
    assert slots.acquire() is None
    assert fcntl_spy.call_count == 1


def test_connection_limits_hold_when_shared_table_of_processes_is_full(path: Path, start: Start) -> None:
    """Extra processes share the last table entry. Their slots are still freed when they die."""
    first = start(10)
    first.do("leave_no_seat")
    extra_process = start(10)
    assert extra_process.do("claim", "192.0.2.1", 4, 6) == 4
    slots = ConnectionSlots(path, 10)
    assert [slots.acquire() is not None for _ in range(5)] == [True, True, True, True, False]
    extra_process.kill()
    regained = [slots.acquire() for _ in range(7)]
    assert [slot is not None for slot in regained] == [True] * 6 + [False]
    assert [slot is not None and slots.claim(slot, "192.0.2.1", 2) for slot in regained[:3]] == [True, True, False]


def test_connection_slot_file_is_owner_only_and_sparse(path: Path) -> None:
    ConnectionSlots(path, 1000, limit=10).close()
    assert path.stat().st_size > MAX_SLOTS
    assert path.stat().st_blocks * 512 < 200_000
    assert path.stat().st_mode & 0o777 == 0o600


def test_connection_slot_file_creation_error_names_the_path(tmp_path: Path) -> None:
    with pytest.raises(OSError, match=str(tmp_path)):
        ConnectionSlots(tmp_path, 10)
    with pytest.raises(OSError, match="/dev/full"):
        ConnectionSlots(Path("/dev/full"), 10)


def test_per_site_connection_limit_is_shared_across_processes(path: Path, start: Start) -> None:
    other_process = start(8)
    assert other_process.do("claim_for", "site mx.example.com", 3, 2) == 2
    slots = ConnectionSlots(path, 8)
    first, second = slots.acquire(), slots.acquire()
    assert first is not None
    assert second is not None
    assert slots.claim_for(first, b"site mx.example.com", 3)
    assert not slots.claim_for(second, b"site mx.example.com", 3)
    assert slots.claim_for(second, b"site other", 3)
    other_process.kill()
    assert slots.claim_for(second, b"site mx.example.com", 2)
    slots.close()
