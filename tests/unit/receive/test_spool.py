"""The spool directory, with real files, a fake intake and a fake clock."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from mtaq.config.spool import SpoolOptions
from mtaq.model.reply import Reply
from mtaq.protocols.smtp import codes
from mtaq.receive import spool as spool_module
from mtaq.receive.spool import SpoolWatcher
from mtaq.receive.spool_directory import FileStillChanging, SpoolDirectory, SpooledMessage
from mtaq.telemetry.events import EventLog
from tests.support.waiting import MAX_WAIT_S, until

pytestmark = pytest.mark.compiled

MESSAGE = b"From: ada@example.org\nTo: grace@example.com\nSubject: hello\n\nhello\n"


@pytest.fixture(autouse=True)
def _fast_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scan frequently, so that the tests are quick."""
    monkeypatch.setattr(spool_module, "SCAN_INTERVAL_S", 0.02)


class Lines:
    """A log sink that keeps its records."""

    def __init__(self) -> None:
        self.records: list[dict[str, Any]] = []

    def write(self, level: int, record: dict[str, Any]) -> None:
        """Keep the record."""
        self.records.append(record)


class SpoolHarness:
    """A spool directory, a fake intake and a manually advanced clock."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory / "spool"
        self.directory.mkdir()
        self.now = time.time()
        self.lines = Lines()
        self.taken: list[SpooledMessage] = []
        self.answers: list[Reply] = []
        self.ready = True

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return what was logged under a name."""
        return [record for record in self.lines.records if record["event"] == name]

    async def take(self, message: SpooledMessage) -> Reply:
        """Accept the message, unless the test has prepared another reply."""
        answer = self.answers.pop(0) if self.answers else codes.ACCEPTED
        if answer.is_positive:
            self.taken.append(message)
        return answer

    def clock(self) -> datetime:
        """Return the time."""
        return datetime.fromtimestamp(self.now, UTC)

    def write(self, name: str, content: bytes = MESSAGE) -> Path:
        """Put a file into the directory."""
        path = self.directory / name
        path.write_bytes(content)
        return path

    def spool(self, *, max_bytes: int = 1_000_000, **options: Any) -> SpoolWatcher:
        """Return a service for the directory."""
        return SpoolWatcher(
            SpoolOptions(spool_directory=str(self.directory), **options), str(self.directory), accept=self.take,
            is_ready=lambda: self.ready, max_bytes=max_bytes, strict=True, clock=self.clock,
            events=EventLog(self.lines, node="test", clock=self.clock),
        )  # fmt: skip

    @asynccontextmanager
    async def running(self, **options: Any) -> AsyncIterator[SpoolWatcher]:
        """Have a service run on the directory."""
        spool = self.spool(**options)
        spool.start()
        try:
            yield spool
        finally:
            await spool.stop(MAX_WAIT_S)

    def names(self, *parts: str) -> set[str]:
        """Return the names in the directory or a subdirectory, except hidden ones."""
        return {path.name for path in self.directory.joinpath(*parts).iterdir() if not path.name.startswith(".")}


@pytest.fixture
def harness(tmp_path: Path) -> SpoolHarness:
    """An empty spool directory."""
    return SpoolHarness(tmp_path)


async def wait_for_scans(harness: SpoolHarness, count: int = 3) -> None:
    """Wait until the service has scanned the directory *count* times."""
    scans = 0

    class Counting:
        def __bool__(self) -> bool:
            nonlocal scans
            scans += 1
            return True

    harness.ready = Counting()  # type: ignore[assignment]  # true, and counts
    await until(lambda: scans > count)


async def test_spool_file_is_submitted_and_removed(harness: SpoolHarness) -> None:
    harness.write("one.eml")
    async with harness.running():
        await until(lambda: harness.taken and not harness.names())
    [message] = harness.taken
    assert message.parsed_content.content == MESSAGE.replace(b"\n", b"\r\n")
    assert (message.file, message.directory, message.size_bytes) == ("one.eml", str(harness.directory), len(MESSAGE))
    assert message.user
    assert [path.name for path in (harness.directory / ".taken").iterdir()] == [".lock"]


async def test_many_spool_files_are_each_submitted_once(harness: SpoolHarness) -> None:
    for number in range(50):
        harness.write(f"{number}.eml", MESSAGE.replace(b"hello", b"%d" % number))
    async with harness.running():
        await until(lambda: not harness.names())
    assert sorted(message.file for message in harness.taken) == sorted(f"{number}.eml" for number in range(50))


async def test_missing_final_line_ending_is_added(harness: SpoolHarness) -> None:
    harness.write("one.eml", MESSAGE.rstrip(b"\n"))
    async with harness.running():
        await until(lambda: harness.taken)
    assert harness.taken[0].parsed_content.content.endswith(b"\r\nhello\r\n")


async def test_files_are_moved_to_done_if_spool_remove_is_false(harness: SpoolHarness) -> None:
    async with harness.running(spool_remove=False):
        harness.write("one.eml")
        await until(lambda: len(harness.taken) == 1)
        harness.write("one.eml")
        await until(lambda: len(harness.taken) == 2 and harness.names() == {"done"})
    assert harness.names("done") == {"one.eml", "one.eml.1"}


async def test_dot_files_are_ignored_until_renamed(harness: SpoolHarness) -> None:
    path = harness.write(".one.eml")
    async with harness.running():
        await wait_for_scans(harness)
        assert not harness.taken
        path.rename(harness.directory / "one.eml")
        await until(lambda: harness.taken)


async def test_spool_delay_skips_recently_changed_files(harness: SpoolHarness) -> None:
    harness.now = harness.write("one.eml").stat().st_ctime + 1
    async with harness.running(spool_delay=60):
        await wait_for_scans(harness)
        assert not harness.taken
        harness.now += 61
        await until(lambda: harness.taken)
        harness.write("two.eml")
        harness.now -= 10_000
        await until(lambda: len(harness.taken) == 2)


async def test_empty_file_is_rejected_only_after_grace_period(harness: SpoolHarness) -> None:
    harness.now = harness.write("one.eml", b"").stat().st_ctime + 1
    async with harness.running():
        await wait_for_scans(harness)
        assert not harness.events("spool.refused")
        harness.now += 11
        await until(lambda: harness.events("spool.refused"))
    assert harness.events("spool.refused")[0]["reason"] == "the file is empty"


async def test_invalid_file_is_moved_to_fail_directory_with_reason(harness: SpoolHarness, tmp_path: Path) -> None:
    failed = tmp_path / "failed"
    failed.mkdir()
    for _ in range(2):
        harness.write("bad.eml", b"no message\n")
        async with harness.running(spool_fail_directory=str(failed)):
            await until(lambda: not harness.names())
    assert {path.name for path in failed.iterdir()} == {
        "bad.eml", "bad.eml.reason", "bad.eml.1", "bad.eml.1.reason",
    }  # fmt: skip
    assert (failed / "bad.eml").read_bytes() == b"no message\n"
    assert (failed / "bad.eml.reason").read_text() == "the file does not begin with a header field\n"
    assert not harness.taken


async def test_invalid_file_stays_without_fail_directory_and_is_retried_on_change(harness: SpoolHarness) -> None:
    path = harness.write("bad.eml", b"no message\n")
    async with harness.running():
        await until(lambda: harness.events("spool.refused"))
        await wait_for_scans(harness)
        assert len(harness.events("spool.refused")) == 1
        assert harness.names() == {"bad.eml"}
        path.write_bytes(MESSAGE)
        await until(lambda: harness.taken)


async def test_permanently_rejected_file_is_moved_to_fail_directory(harness: SpoolHarness, tmp_path: Path) -> None:
    harness.answers = [codes.MAIL_LOOP]
    harness.write("loop.eml")
    async with harness.running(spool_fail_directory=str(tmp_path)):
        await until(lambda: (tmp_path / "loop.eml.reason").exists())
    assert "5.4.6" in (tmp_path / "loop.eml.reason").read_text()


async def test_temporarily_rejected_file_is_retried_with_backoff(harness: SpoolHarness) -> None:
    harness.answers = [codes.TRY_LATER, codes.TRY_LATER]
    harness.write("one.eml")
    async with harness.running():
        await until(lambda: len(harness.answers) == 1)
        await wait_for_scans(harness)
        assert len(harness.answers) == 1
        harness.now += 2.1
        await until(lambda: not harness.answers)
        harness.now += 2.1
        await wait_for_scans(harness)
        assert not harness.taken
        harness.now += 2.1
        await until(lambda: harness.taken)
    assert harness.taken[0].file == "one.eml"


async def test_spool_files_are_untouched_while_broker_is_unavailable(harness: SpoolHarness) -> None:
    harness.write("one.eml")
    harness.ready = False
    async with harness.running():
        await asyncio.sleep(0)
        assert harness.names() == {"one.eml"}
        harness.ready = True
        await until(lambda: harness.taken)


async def test_file_claimed_by_crashed_process_is_recovered(harness: SpoolHarness) -> None:
    directory = SpoolDirectory(
        SpoolOptions(), str(harness.directory), max_bytes=1000, strict=True, report=lambda *_: None
    )
    assert directory.acquire()
    harness.write("one.eml")
    [waiting] = directory.list_pending(time.time(), 10)
    assert directory.claim(waiting) is not None
    directory.release()
    async with harness.running():
        await until(lambda: harness.taken)
    assert harness.taken[0].file == "one.eml"


async def test_second_spool_watcher_takes_over_when_first_stops(harness: SpoolHarness) -> None:
    first, second = harness.spool(), harness.spool()
    first.start()
    harness.write("one.eml")
    await until(lambda: harness.taken)
    second.start()
    harness.write("two.eml")
    await until(lambda: len(harness.taken) == 2)
    await first.stop(MAX_WAIT_S)
    harness.write("three.eml")
    await until(lambda: len(harness.taken) == 3)
    await second.stop(MAX_WAIT_S)


async def test_new_file_with_same_name_as_one_in_progress_is_not_lost(harness: SpoolHarness) -> None:
    started, gate = asyncio.Event(), asyncio.Event()

    async def take(message: SpooledMessage) -> Reply:
        started.set()
        await gate.wait()
        harness.taken.append(message)
        return codes.ACCEPTED

    harness.take = take  # type: ignore[method-assign]  # this test's own
    harness.write("one.eml")
    async with harness.running():
        await started.wait()
        harness.write("one.eml", MESSAGE.replace(b"hello", b"other"))
        gate.set()
        await until(lambda: len(harness.taken) == 2)
    assert [b"other" in message.parsed_content.content for message in harness.taken] == [False, True]


@pytest.mark.parametrize("kind", ["symlink", "fifo", "dangling"])
async def test_symlink_or_fifo_is_skipped_and_logged_once(harness: SpoolHarness, tmp_path: Path, kind: str) -> None:
    odd = harness.directory / "odd.eml"
    (tmp_path / "secret").write_bytes(MESSAGE)
    if kind == "fifo":
        os.mkfifo(odd)
    else:
        odd.symlink_to(tmp_path / ("secret" if kind == "symlink" else "nothing"))
    async with harness.running():
        await until(lambda: harness.events("spool.refused"))
        await wait_for_scans(harness)
        harness.write("good.eml")
        await until(lambda: harness.taken)
    assert len(harness.events("spool.refused")) == 1
    assert [message.file for message in harness.taken] == ["good.eml"]
    assert odd.is_symlink() or odd.is_fifo()


async def test_oversized_file_is_rejected_without_being_read(harness: SpoolHarness, tmp_path: Path) -> None:
    huge = harness.write("huge.eml")
    os.truncate(huge, 10**12)
    async with harness.running(spool_fail_directory=str(tmp_path), max_bytes=1000):
        await until(lambda: (tmp_path / "huge.eml.reason").exists())
    assert "larger than 1000" in (tmp_path / "huge.eml.reason").read_text()
    assert (tmp_path / "huge.eml").stat().st_size == 10**12


def test_file_that_grows_during_read_is_read_again(harness: SpoolHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = SpoolDirectory(
        SpoolOptions(), str(harness.directory), max_bytes=10_000, strict=True, report=lambda *_: None
    )
    assert directory.acquire()
    path = harness.write("one.eml", MESSAGE)
    [waiting] = directory.list_pending(time.time(), 10)
    claimed = directory.claim(waiting)
    assert claimed is not None
    read = os.read

    def growing(file: int, size: int) -> bytes:
        block = read(file, size)
        if not block:
            with claimed.path.open("ab") as writer:
                writer.write(b"more\n")
        return block

    monkeypatch.setattr(os, "read", growing)
    with pytest.raises(FileStillChanging):
        directory.read(claimed)
    monkeypatch.setattr(os, "read", read)
    assert directory.read(claimed).parsed_content.content.endswith(b"more\r\n")
    assert not path.exists()
    directory.release()


@pytest.mark.slow
async def test_unreadable_file_is_moved_to_fail_directory(
    harness: SpoolHarness, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    path = harness.write("one.eml")
    path.chmod(0)
    if os.access(path, os.R_OK):  # root can read any file unless it drops that capability
        assert "UNPRIVILEGED" not in os.environ
        again = [sys.executable, "-m", "pytest", "-q", "-p", "no:xdist", request.node.nodeid]
        await asyncio.to_thread(
            subprocess.run, ["setpriv", "--bounding-set", "-dac_override,-dac_read_search", *again],
            check=True, timeout=MAX_WAIT_S, cwd=request.config.rootpath, stdout=subprocess.DEVNULL,
            env=os.environ | {"UNPRIVILEGED": "1"},
        )  # fmt: skip
        return
    async with harness.running(spool_fail_directory=str(tmp_path)):
        await until(lambda: (tmp_path / "one.eml.reason").exists())


async def test_long_and_non_utf8_file_names_are_handled(harness: SpoolHarness) -> None:
    names = [b"\xff\xfe.eml", b"x" * 255, ("ü" * 127).encode()]
    for name in names:
        with open(os.path.join(os.fsencode(harness.directory), name), "wb") as file:
            file.write(MESSAGE)
    async with harness.running():
        await until(lambda: len(harness.taken) == len(names))
    for message in harness.taken:
        assert message.file.encode()


async def test_missing_directory_is_logged_once_and_watched_for(harness: SpoolHarness) -> None:
    harness.directory.rmdir()
    async with harness.running():
        await until(lambda: harness.events("spool.held"))
        await wait_for_scans(harness)
        assert len(harness.events("spool.held")) == 1
        harness.directory.mkdir()
        harness.write("one.eml")
        await until(lambda: harness.taken)
    assert not harness.events("bug")


async def test_shutdown_waits_for_file_in_progress(harness: SpoolHarness) -> None:
    started, gate = asyncio.Event(), asyncio.Event()

    async def take(message: SpooledMessage) -> Reply:
        started.set()
        await gate.wait()
        return codes.ACCEPTED

    harness.take = take  # type: ignore[method-assign]  # this test's own
    harness.write("one.eml")
    spool = harness.spool()
    spool.start()
    await started.wait()
    stopping = asyncio.create_task(spool.stop(MAX_WAIT_S))
    await asyncio.sleep(0)
    assert not stopping.done()
    gate.set()
    await stopping
    assert [path.name for path in (harness.directory / ".taken").iterdir()] == [".lock"]
