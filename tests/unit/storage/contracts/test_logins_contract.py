"""Failed SMTP logins, on a single host and in a cluster."""

from contextlib import closing

import pytest

from mtaq.limits.counters import CountTable
from mtaq.receive.clients import WINDOW_S, AbuseTracker
from tests.unit.receive.fakes import State

IP = "192.0.2.1"


@pytest.fixture
def state():
    return State()


@pytest.fixture
def trackers(new_process, state):
    """Four processes' trackers."""
    return [
        AbuseTracker(
            counts=process.stack.enter_context(closing(CountTable(process.directory / "counts", window_s=WINDOW_S))),
            failures=process.stores.open_login_failures("smtp", window_s=WINDOW_S),
            state=state,
            now=lambda: 1.0,
        )
        for process in (new_process() for _ in range(4))
    ]


async def fail(tracker, password, user="ada", ip=IP):
    return await tracker.record_failed_login(ip, user, password.encode(), max_failures=3, block=True, password=password)


async def test_client_is_blocked_after_too_many_failed_logins(trackers, state):
    assert [await fail(tracker, f"guess {n}") for n, tracker in enumerate(trackers)] == [False, False, True, True]
    assert state.added == [(IP, "3 failed logins"), (IP, "4 failed logins")]
    assert all([await tracker.check_lockout(IP, "grace", max_failures=3) for tracker in trackers])
    assert not await trackers[0].check_lockout("192.0.2.2", "ada", max_failures=3)


async def test_repeated_wrong_password_locks_out_only_that_user(trackers, state):
    """A device with an outdated password does not block the other clients at its IP address."""
    assert [await fail(tracker, "old") for tracker in trackers] == [False, False, True, True]
    assert await trackers[0].check_lockout(IP, "ada", max_failures=3)
    assert not await trackers[0].check_lockout(IP, "grace", max_failures=3)
    assert state.added == []


async def test_failed_logins_are_counted_per_ipv6_64_prefix(trackers, state):
    assert [await fail(trackers[n], "", f"user{n}", f"2001:db8::{n}") for n in (1, 2, 3)] == [False, False, True]
    assert state.added == [("2001:db8::3", "3 failed logins")]
