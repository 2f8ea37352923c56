"""Rate and count tables that processes share and that survive restarts."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from mtaq.limits import counters
from mtaq.limits.counters import SETS, WAYS, CountTable, RateTable, TotalsTable

ROOT = Path(__file__).resolve().parents[3]
BOOT, NEXT_BOOT = b"1" * 36, b"2" * 36
NOW = 1_000_000.0


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "table"


@pytest.fixture
def counts(path: Path) -> Iterator[CountTable]:
    """A count table with a one-minute window."""
    table = CountTable(path, window_s=60, boot=BOOT)
    yield table
    table.close()


def start_process(path: Path, code: str) -> subprocess.Popen[str]:
    """Start a process that opens the count table at *path* and runs *code*."""
    preamble = (
        f"from mtaq.limits.counters import *\ntable = CountTable(Path({str(path)!r}), window_s=60, boot={BOOT!r})\n"
    )
    return subprocess.Popen(
        [sys.executable, "-c", preamble + code], cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )


def test_rate_limit_counter_allows_burst_per_key_then_blocks_until_window_passes(counts: CountTable) -> None:
    assert [counts.acquire(b"a", limit=3, now=NOW) for _ in range(3)] == [0, 0, 0]
    wait = counts.acquire(b"a", limit=3, now=NOW)
    assert 60 <= wait <= 65
    assert counts.acquire(b"a", limit=3, now=NOW + wait - 0.01) > 0
    assert counts.acquire(b"b", limit=3, now=NOW) == 0
    assert counts.acquire(b"a", limit=3, now=NOW + wait) == 0


def test_request_denied_by_rate_limit_is_not_counted_and_does_not_extend_wait(counts: CountTable) -> None:
    counts.acquire(b"a", limit=1, now=NOW)
    wait = counts.acquire(b"a", limit=1, now=NOW)
    assert counts.acquire(b"a", limit=1, now=NOW + 30) == pytest.approx(wait - 30)
    assert counts.count(b"a", now=NOW + 30) == 1


def test_rate_limit_counter_grows_on_add_is_unchanged_by_reads_and_expires(counts: CountTable) -> None:
    assert [counts.add(b"a", now=NOW + second) for second in range(5)] == [1, 2, 3, 4, 5]
    assert counts.count(b"a", now=NOW + 59) == 5
    assert counts.count(b"a", now=NOW + 59) == 5
    assert counts.count(b"b", now=NOW) == 0
    assert counts.count(b"a", now=NOW + 70) == 0


def test_concurrent_processes_share_one_rate_limit_counter(path: Path, counts: CountTable) -> None:
    """A process that stalls while holding a lock may let a few extra through."""
    code = f"print(sum(table.acquire(b'a', limit=500, now={NOW}) == 0 for _ in range(400)), flush=True)"
    processes = [start_process(path, code) for _ in range(4)]
    assert 500 <= sum(json.loads(process.communicate()[0]) for process in processes) <= 510
    assert counts.count(b"a", now=NOW) == 500


def test_shared_rate_limit_counters_survive_killed_process(path: Path, counts: CountTable) -> None:
    process = start_process(path, f"print(table.add(b'a', now={NOW}), flush=True)\ninput()")
    assert process.stdout is not None
    assert process.stdout.readline() == "1\n"
    process.kill()
    process.communicate()
    assert counts.add(b"a", now=NOW) == 2


def test_stalled_process_holding_locks_does_not_block_rate_limit_counters(path: Path, counts: CountTable) -> None:
    process = start_process(
        path, "for at in range(4096, 4096 + SETS): assert table._table._file.try_lock(at)\nprint(flush=True)\ninput()"
    )
    assert process.stdout is not None
    process.stdout.readline()
    assert [counts.add(b"a", now=NOW) for _ in range(2)] == [1, 2]
    process.kill()
    process.communicate()


def test_rate_limit_counters_are_reset_after_reboot_or_window_change(path: Path, counts: CountTable) -> None:
    counts.add(b"a", now=NOW)
    reopened = CountTable(path, window_s=60, boot=BOOT)
    assert reopened.count(b"a", now=NOW) == 1
    reopened.close()
    later = CountTable(path, window_s=60, boot=NEXT_BOOT)
    assert later.count(b"a", now=NOW) == 0
    later.add(b"a", now=5.0)
    later.close()
    assert CountTable(path, window_s=600, boot=NEXT_BOOT).count(b"a", now=5.0) == 0


def test_flood_of_keys_neither_grows_rate_limit_file_nor_evicts_active_key(path: Path, counts: CountTable) -> None:
    before = path.stat()
    for number in range(SETS * WAYS // 8):
        counts.add(b"%d" % number, now=NOW + number / 1e6)
        if number % 100 == 0:
            counts.add(b"busy", now=NOW + number / 1e6)
    assert counts.count(b"busy", now=NOW + 1) == 82
    assert path.stat().st_size == before.st_size


def test_full_hash_bucket_in_rate_limit_table_evicts_least_recently_used_key(
    counts: CountTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mtaq.limits.counters._hash_key", lambda key: (7, key))
    keys = [b"key %04d" % number for number in range(WAYS + 1)]
    for number, key in enumerate(keys[:WAYS]):
        counts.add(key, now=NOW + number)
    counts.add(keys[0], now=NOW + 20)
    counts.add(keys[WAYS], now=NOW + 21)
    assert [counts.count(key, now=NOW + 22) for key in keys] == [2, 0, 1, 1, 1, 1, 1, 1, 1]


def test_rate_limit_table_spaces_requests_evenly_and_persists_across_reopen(path: Path) -> None:
    table = RateTable(path, boot=BOOT)
    assert table.acquire(b"a", per_minute=60, now=NOW) == 0
    assert table.acquire(b"a", per_minute=60, now=NOW + 0.25) == pytest.approx(0.75)
    assert table.acquire(b"b", per_minute=60, now=NOW) == 0
    table.close()
    table = RateTable(path, boot=BOOT)
    assert table.acquire(b"a", per_minute=60, now=NOW + 0.5) == pytest.approx(0.5)
    assert table.acquire(b"a", per_minute=60, now=NOW + 1) == 0
    assert [table.acquire(b"c", per_minute=60, burst=3, now=NOW) for _ in range(4)] == [0, 0, 0, pytest.approx(1)]


def test_rate_limit_counter_works_with_the_hosts_real_boot_id(path: Path) -> None:
    assert CountTable(path, window_s=600).add(b"a", now=NOW) == 1


def test_large_request_waits_for_room_in_rate_limit_and_oversized_one_for_an_empty_window(counts: CountTable) -> None:
    assert counts.acquire(b"a", limit=100, count=70, now=NOW) == 0
    assert counts.peek(b"a", limit=100, count=30, now=NOW) == 0
    wait = counts.peek(b"a", limit=100, count=31, now=NOW)
    assert wait == counts.acquire(b"a", limit=100, count=31, now=NOW) > 59
    assert counts.acquire(b"a", limit=100, count=900, now=NOW) > 59
    assert counts.acquire(b"a", limit=100, count=900, now=NOW + wait) == 0


def test_rate_limiter_reserves_consecutive_send_times_but_none_past_the_deadline(path: Path) -> None:
    table = RateTable(path, boot=BOOT)
    waits = [table.reserve(b"a", duration_s=2, not_before_s=5, within_s=60, now=NOW) for _ in range(3)]
    assert waits == [pytest.approx(5), pytest.approx(7), pytest.approx(9)]
    assert table.peek(b"a", now=NOW) == pytest.approx(11)
    assert table.reserve(b"a", duration_s=2, not_before_s=5, within_s=10, now=NOW) is None
    assert table.peek(b"a", now=NOW) == pytest.approx(11)
    assert table.reserve(b"b", duration_s=2, not_before_s=0, within_s=0, now=NOW) == 0
    table.close()


def test_persistent_counter_stops_incrementing_at_its_limit(path: Path) -> None:
    totals = TotalsTable(path)
    assert [totals.try_increment(b"day 1", limit=2) for _ in range(3)] == [True, True, False]
    assert (totals.count(b"day 1"), totals.count(b"day 2")) == (2, 0)
    totals.close()


def test_persistent_counters_survive_upgrade_and_reboot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The table of an older release, which carries a boot ID, is imported only once."""
    legacy = counters.SharedTable(tmp_path / "old", b"tally\0\0\1", 8, BOOT)
    legacy.update(b"today", NOW, lambda _: ((4).to_bytes(8, "little"), None))
    legacy.close()
    for has_room in (True, False):
        totals = TotalsTable(tmp_path / "new", legacy_path=tmp_path / "old")
        assert totals.try_increment(b"today", limit=5) is has_room
        totals.close()
        monkeypatch.setattr(counters, "boot_id", lambda: b"another boot")
