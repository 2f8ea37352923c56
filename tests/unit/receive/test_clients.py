"""What becomes of clients that misbehave."""

from __future__ import annotations

import pytest

from mtaq.model.message import ConnectionInfo
from mtaq.receive.clients import MAX_ABUSIVE_SESSIONS, AbuseTracker, is_abuse
from mtaq.smtp import codes
from tests.unit.receive.fakes import Counts, State


def misdeeds() -> tuple[AbuseTracker, State]:
    """Return the counts of one instance, and its state."""
    state = State()
    return AbuseTracker(counts=Counts(), state=state, now=lambda: 0.0), state


async def test_the_last_failed_login_blocks() -> None:
    """It says so, and whoever fails on is blocked anew."""
    counted, state = misdeeds()
    told = [
        await counted.record_failed_login("192.0.2.1", "ada", bytes(n), max_failures=3, block=True) for n in range(4)
    ]
    assert told == [False, False, True, True]
    assert state.added == [("192.0.2.1", "3 failed logins"), ("192.0.2.1", "4 failed logins")]
    assert counted.is_locked_out("192.0.2.1", "grace", max_failures=3)
    assert not counted.is_locked_out("192.0.2.2", "ada", max_failures=3)


async def test_a_repeated_password_locks_out_only_its_user() -> None:
    """A device with an outdated password does not block the other clients at its IP address."""
    counted, state = misdeeds()
    told = [await counted.record_failed_login("192.0.2.1", "ada", b"old", max_failures=3, block=True) for _ in range(4)]
    assert told == [False, False, True, True]
    assert not counted.is_locked_out("192.0.2.1", "grace", max_failures=3)
    assert state.added == []


async def test_addresses_of_one_customer_count_together() -> None:
    """Who tries from each address of a /64 in turn is one client all the same."""
    counted, state = misdeeds()
    told = [
        await counted.record_failed_login(f"2001:db8::{number}", f"user{number}", b"", max_failures=2, block=True)
        for number in (1, 2)
    ]
    assert told == [False, True]
    assert state.added == [("2001:db8::2", "2 failed logins")]


async def test_without_protection_nobody_is_blocked() -> None:
    """Failures are counted and told of; the list does not grow."""
    counted, state = misdeeds()
    assert await counted.record_failed_login("192.0.2.1", "ada", b"", max_failures=1, block=False)
    for _ in range(MAX_ABUSIVE_SESSIONS):
        await counted.record_abuse("192.0.2.1", block=False)
    assert state.added == []


async def test_repeated_abuse_blocks() -> None:
    """One abused session is forgiven, many are not; failed logins are another matter."""
    counted, state = misdeeds()
    await counted.record_failed_login("192.0.2.1", "ada", b"", max_failures=5, block=True)
    for _ in range(MAX_ABUSIVE_SESSIONS - 1):
        await counted.record_abuse("192.0.2.1", block=True)
    assert state.added == []
    await counted.record_abuse("192.0.2.1", block=True)
    assert state.added == [("192.0.2.1", f"{MAX_ABUSIVE_SESSIONS} sessions with protocol abuse")]


@pytest.mark.parametrize(
    ("ip", "counts"),
    [("127.0.0.1", False), ("::1", False), ("172.17.0.1", False), ("192.0.2.10", False), ("192.0.2.1", True)],
)
def test_health_probes_are_not_abuse(ip: str, counts: bool) -> None:
    """Unless they come from the Internet."""
    client = ConnectionInfo(local_ip="192.0.2.10", local_port=25, remote_ip=ip, remote_port=4711, helo="")
    assert is_abuse(codes.EARLY_TALKER, client) is is_abuse(codes.NOT_HTTP, client) is counts
    assert is_abuse(codes.TOO_MANY_ERRORS, client)
