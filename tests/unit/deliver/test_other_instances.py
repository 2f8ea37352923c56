"""Detecting other instances that deliver from the same queue."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from mtaq.storage.journal.other_instances import PEER_RETENTION_S, PeerInstances

pytestmark = pytest.mark.compiled


@pytest.fixture
def join() -> Callable[[Path], PeerInstances]:
    """Return a factory for processes that all receive each other's announcements."""
    processes: list[PeerInstances] = []

    async def announce(body: bytes) -> None:
        for one in processes:
            one.handle_announcement(body)

    def begin(directory: Path) -> PeerInstances:
        directory.mkdir(exist_ok=True)
        processes.append(PeerInstances(directory, announce))
        processes[-1].handle_announcement(b"")
        return processes[-1]

    return begin


async def settle() -> None:
    """Let pending announcements be delivered."""
    for _ in range(20):
        await asyncio.sleep(0)


async def test_processes_sharing_a_delivery_journal_count_as_one_instance(join, tmp_path: Path) -> None:
    processes = [join(tmp_path / "a") for _ in range(2)]
    await settle()
    assert not any(process.may_have_sent() for process in processes)


async def test_instances_discover_each_other_and_remember_across_restarts(join, tmp_path: Path) -> None:
    processes = []
    for name in "ab":
        processes.append(join(tmp_path / name))
        await settle()
    assert all(process.may_have_sent() for process in processes)
    assert PeerInstances(tmp_path / "a", None).may_have_sent()
    note = tmp_path / "a" / "neighbours"
    os.utime(note, (0, note.stat().st_mtime - PEER_RETENTION_S))
    assert not PeerInstances(tmp_path / "a", None).may_have_sent()


async def test_cleanly_stopped_instance_is_not_suspected_of_having_sent_a_redelivered_message(
    join, tmp_path: Path
) -> None:
    one, other = (join(tmp_path / name) for name in "ab")
    await settle()
    await one.announce_shutdown()
    assert not other.may_have_sent()
    assert one.may_have_sent()


async def test_instance_discovery_announcements_do_not_trigger_endless_replies(tmp_path: Path) -> None:
    processes: list[PeerInstances] = []
    words: list[bytes] = []

    async def announce(body: bytes) -> None:
        words.append(body)
        for one in processes:
            one.handle_announcement(body)

    for name in "abc":
        (tmp_path / name).mkdir()
        processes.append(PeerInstances(tmp_path / name, announce))
    processes[0].handle_announcement(b"")
    await settle()
    assert 3 <= len(words) <= 9


async def test_instance_discovery_ignores_unrelated_broadcasts(join, tmp_path: Path) -> None:
    one = join(tmp_path / "a")
    for body in (b"changed", b"delivery", b"delivery here", b" ", b"\xff here"):
        one.handle_announcement(body)
    await settle()
    assert not one.may_have_sent()
