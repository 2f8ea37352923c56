"""Cross-process claims on delivery attempts."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from mtaq.storage.journal.claims import Claims

pytestmark = pytest.mark.compiled

PROJECT = Path(__file__).parents[4]
ONE, OTHER = b"\x01" * 32, b"\xff" * 32


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "claims"


@pytest.fixture
def claims(path: Path) -> Iterator[Claims]:
    claims = Claims(path)
    yield claims
    claims.close()


def test_delivery_attempt_cannot_be_claimed_again_until_released(claims: Claims) -> None:
    """A claim is a cross-process lock that keeps two workers from making the same attempt."""
    assert claims.try_claim(ONE)
    assert not claims.try_claim(ONE)
    assert claims.try_claim(OTHER)
    claims.release(ONE)
    assert claims.try_claim(ONE)


def test_duplicate_delivery_counts_are_shared_and_hash_collision_replaces_older_count(
    claims: Claims, path: Path
) -> None:
    same_place = ONE[:24] + b"\2\2\2\2" + ONE[28:]
    for _ in range(2):
        claims.increment_count(ONE)
    claims.increment_count(OTHER)
    other = Claims(path)
    assert [other.get_count(key) for key in (ONE, OTHER, same_place)] == [2, 1, 0]
    other.increment_count(same_place)
    assert [claims.get_count(key) for key in (ONE, OTHER, same_place)] == [0, 1, 1]
    other.close()


def test_delivery_attempt_locks_are_exclusive_within_one_process(claims: Claims, path: Path) -> None:
    assert claims.try_claim(ONE)
    second, third = Claims(path), Claims(path)
    assert not second.try_claim(ONE)
    third.close()
    assert not second.try_claim(ONE)
    claims.release(ONE)
    assert second.try_claim(ONE)
    second.close()
    assert claims.try_claim(ONE)


def test_delivery_attempt_locks_are_released_when_process_is_killed(claims: Claims, path: Path) -> None:
    code = f"""
from mtaq.storage.journal.claims import *
claims = Claims(Path({str(path)!r}))
print(claims.try_claim({ONE!r}), flush=True)
input()
"""
    holder = subprocess.Popen(
        [sys.executable, "-c", code], cwd=PROJECT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert holder.stdout is not None
    assert holder.stdout.readline() == "True\n"
    assert not claims.try_claim(ONE)
    holder.send_signal(signal.SIGKILL)
    holder.communicate()
    assert claims.try_claim(ONE)


def test_delivery_attempts_with_same_lock_file_offset_exclude_each_other(claims: Claims) -> None:
    assert claims.try_claim(bytes(32))
    assert not claims.try_claim(bytes(31) + b"\x01")
    claims.release(bytes(32))
    assert claims.try_claim(bytes(31) + b"\x01")


def test_lock_file_stays_empty_and_private(claims: Claims, path: Path) -> None:
    old = os.umask(0)
    try:
        fresh = Claims(path.with_name("fresh"))
    finally:
        os.umask(old)
    assert fresh.try_claim(OTHER)
    fresh.close()
    assert path.with_name("fresh").stat().st_size == 0
    assert path.with_name("fresh").stat().st_mode & 0o777 == 0o600


def test_possible_duplicate_delivery_flag_is_shared_and_persistent(path: Path, claims: Claims) -> None:
    other = Claims(path)
    assert not claims.may_have_duplicate(ONE)
    claims.mark_possible_duplicate(ONE)
    assert other.may_have_duplicate(ONE)
    assert not other.may_have_duplicate(OTHER)
    other.close()
    later = Claims(path)
    assert later.may_have_duplicate(ONE)
    later.close()


def test_table_of_possible_duplicate_deliveries_is_reset_when_too_full(
    claims: Claims, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise every message would eventually need a journal lookup."""
    monkeypatch.setattr("mtaq.storage.journal.claims._MAX_DUPLICATE_MARKS", 3)
    keys = [bytes([number]) * 32 for number in range(1, 5)]
    for key in keys:
        claims.mark_possible_duplicate(key)
        claims.mark_possible_duplicate(key)
    assert [claims.may_have_duplicate(key) for key in keys] == [False, False, False, True]


def test_transmission_in_progress_flag_is_shared_and_survives_reopening(tmp_path: Path) -> None:
    claims, other = Claims(tmp_path / "claims"), Claims(tmp_path / "claims")
    claims.mark_sending(ONE)
    claims.close()
    assert (other.was_sending(ONE), other.was_sending(OTHER)) == (True, False)
    other.clear_sending(ONE)
    assert not Claims(tmp_path / "claims").was_sending(ONE)
    other.close()


def test_mapped_tables_are_preallocated_on_disk(claims: Claims, path: Path) -> None:
    """Writing to a sparse mapped page on a full disk would kill the process."""
    for name in ("claims.twins", "claims.sending"):
        found = path.with_name(name).stat()
        assert found.st_blocks * 512 >= found.st_size >= 1 << 20
