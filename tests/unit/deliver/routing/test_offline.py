"""Skipping remote addresses that fail repeatedly."""

from __future__ import annotations

import pytest

from mtaq.deliver.routing import offline
from mtaq.deliver.routing.offline import FAILURE_THRESHOLD, MIN_FAILURE_SPAN_S, OFFLINE_S, OfflineAddresses
from mtaq.deliver.routing.router import Target

pytestmark = pytest.mark.compiled

FIRST, SECOND = Target("mx1", "192.0.2.1", 25), Target("mx2", "192.0.2.2", 25)


class Harness:
    """The tracker, with a fake clock and a record of its reports."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.reports: list[tuple[str | None, str, str]] = []
        self.addresses = OfflineAddresses(
            now=lambda: self.now,
            on_offline=lambda source, target, reason: self.reports.append((source, target.host, reason)),
        )

    def fail(self, times: int, *, apart_s: float = MIN_FAILURE_SPAN_S, source: str | None = None) -> None:
        for _ in range(times):
            self.addresses.record_failure(source, FIRST, "refused")
            self.now += apart_s

    def online(self, source: str | None = None) -> list[Target]:
        return self.addresses.filter_online([FIRST, SECOND], source)


@pytest.fixture
def harness() -> Harness:
    return Harness()


def test_address_goes_offline_after_consecutive_failures_and_is_retried_later(harness):
    harness.fail(FAILURE_THRESHOLD)
    assert harness.online() == [SECOND]
    assert harness.reports == [(None, "mx1", "refused")]
    harness.now += OFFLINE_S
    assert harness.online() == [FIRST, SECOND]
    harness.fail(1)
    assert harness.online() == [SECOND]
    assert len(harness.reports) == 2


def test_burst_of_failures_does_not_take_address_offline(harness):
    harness.fail(100, apart_s=0.01)
    assert harness.online() == [FIRST, SECOND]


def test_success_resets_failure_count(harness):
    harness.fail(FAILURE_THRESHOLD - 1)
    harness.addresses.record_success(None, FIRST)
    harness.fail(FAILURE_THRESHOLD, apart_s=MIN_FAILURE_SPAN_S / 2)
    assert harness.online() == [FIRST, SECOND]


def test_offline_state_is_per_source_ip(harness):
    harness.fail(FAILURE_THRESHOLD, source="127.0.0.2")
    assert harness.online("127.0.0.2") == [SECOND]
    assert harness.online("127.0.0.3") == [FIRST, SECOND]


def test_failure_tracking_evicts_oldest_remote_address_at_limit(harness, monkeypatch):
    monkeypatch.setattr(offline, "MAX_TRACKED_ADDRESSES", 10)
    harness.fail(FAILURE_THRESHOLD)
    for number in range(10):
        harness.addresses.record_failure(None, Target("mx", f"198.51.100.{number}", 25), "refused")
    assert harness.online() == [FIRST, SECOND]
