"""Lockouts and automatic blocks of misbehaving clients."""

from __future__ import annotations

import pytest

from mtaq.model.message import ConnectionInfo
from mtaq.protocols.smtp import codes
from mtaq.receive.clients import MAX_ABUSIVE_SESSIONS, AbuseTracker, is_abuse
from mtaq.storage.logins.local import LoginFailureStore
from tests.unit.receive.fakes import Counts, State

pytestmark = pytest.mark.compiled


def make_tracker() -> tuple[AbuseTracker, State]:
    """Return an abuse tracker and its rules."""
    state = State()
    return AbuseTracker(counts=Counts(), state=state, now=lambda: 0.0, failures=LoginFailureStore()), state


async def test_no_block_is_added_when_protection_is_off() -> None:
    tracker, state = make_tracker()
    assert await tracker.record_failed_login("192.0.2.1", "ada", b"", max_failures=1, block=False)
    for _ in range(MAX_ABUSIVE_SESSIONS):
        await tracker.record_abuse("192.0.2.1", block=False)
    assert state.added == []


async def test_repeated_protocol_abuse_blocks_client() -> None:
    tracker, state = make_tracker()
    await tracker.record_failed_login("192.0.2.1", "ada", b"", max_failures=5, block=True)
    for _ in range(MAX_ABUSIVE_SESSIONS - 1):
        await tracker.record_abuse("192.0.2.1", block=True)
    assert state.added == []
    await tracker.record_abuse("192.0.2.1", block=True)
    assert state.added == [("192.0.2.1", f"{MAX_ABUSIVE_SESSIONS} sessions with protocol abuse")]


@pytest.mark.parametrize(
    ("ip", "counts"),
    [("127.0.0.1", False), ("::1", False), ("172.17.0.1", False), ("192.0.2.10", False), ("192.0.2.1", True)],
)
def test_health_probes_from_local_addresses_are_not_abuse(ip: str, counts: bool) -> None:
    client = ConnectionInfo(local_ip="192.0.2.10", local_port=25, remote_ip=ip, remote_port=4711, helo="")
    assert is_abuse(codes.EARLY_TALKER, client) is is_abuse(codes.NOT_HTTP, client) is counts
    assert is_abuse(codes.TOO_MANY_ERRORS, client)
