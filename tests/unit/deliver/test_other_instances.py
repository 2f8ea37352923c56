"""Instances that hear of each other."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from mtaq.deliver.other_instances import PEER_RETENTION_S, PeerInstances


@pytest.fixture
def join() -> Callable[[Path], PeerInstances]:
    """Processes that hear what one of them says, itself included."""
    there: list[PeerInstances] = []

    async def announce(body: bytes) -> None:
        for one in there:
            one.handle_announcement(body)

    def begin(folder: Path) -> PeerInstances:
        folder.mkdir(exist_ok=True)
        there.append(PeerInstances(folder, announce))
        there[-1].handle_announcement(b"")
        return there[-1]

    return begin


async def said() -> None:
    """Let everybody say what they want to."""
    for _ in range(20):
        await asyncio.sleep(0)


async def test_processes_of_one_journal_are_no_neighbours(join, tmp_path: Path) -> None:
    """What one of them did the others know."""
    processes = [join(tmp_path / "a") for _ in range(2)]
    await said()
    assert not any(process.may_have_sent() for process in processes)


async def test_both_know_of_each_other_and_remember_it(join, tmp_path: Path) -> None:
    """Who was there first as well, and a process that is started later, for some days."""
    processes = []
    for name in "ab":
        processes.append(join(tmp_path / name))
        await said()
    assert all(process.may_have_sent() for process in processes)
    assert PeerInstances(tmp_path / "a", None).may_have_sent()
    note = tmp_path / "a" / "neighbours"
    os.utime(note, (0, note.stat().st_mtime - PEER_RETENTION_S))
    assert not PeerInstances(tmp_path / "a", None).may_have_sent()


async def test_what_comes_back_from_one_that_stops_was_not_sent(join, tmp_path: Path) -> None:
    """Otherwise each restart of one would be an alarm at the other."""
    one, other = (join(tmp_path / name) for name in "ab")
    await said()
    await one.announce_shutdown()
    assert not other.may_have_sent()
    assert one.may_have_sent()


async def test_nobody_talks_without_end(tmp_path: Path) -> None:
    """Each answers who comes new, and not the answers."""
    there: list[PeerInstances] = []
    words: list[bytes] = []

    async def announce(body: bytes) -> None:
        words.append(body)
        for one in there:
            one.handle_announcement(body)

    for name in "abc":
        (tmp_path / name).mkdir()
        there.append(PeerInstances(tmp_path / name, announce))
    there[0].handle_announcement(b"")
    await said()
    assert 3 <= len(words) <= 9


async def test_other_notices_say_nothing(join, tmp_path: Path) -> None:
    """The same exchange tells of changes of the runtime state."""
    one = join(tmp_path / "a")
    for body in (b"changed", b"delivery", b"delivery here", b" ", b"\xff here"):
        one.handle_announcement(body)
    await said()
    assert not one.may_have_sent()
