"""Skipping remote addresses that fail repeatedly."""

from __future__ import annotations

import pytest

from mtaq.deliver.routing import offline
from mtaq.deliver.routing.offline import FAILURE_THRESHOLD, MIN_FAILURE_SPAN_S, OFFLINE_S, OfflineAddresses
from mtaq.deliver.routing.router import Target

pytestmark = pytest.mark.compiled

FIRST, SECOND = Target("mx1", "192.0.2.1", 25), Target("mx2", "192.0.2.2", 25)


class Scene:
    """The tracker, with a fake clock and a record of its reports."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.told: list[tuple[str | None, str, str]] = []
        self.addresses = OfflineAddresses(
            now=lambda: self.now,
            on_offline=lambda source, target, reason: self.told.append((source, target.host, reason)),
        )

    def fail(self, times: int, *, apart_s: float = MIN_FAILURE_SPAN_S, source: str | None = None) -> None:
        for _ in range(times):
            self.addresses.record_failure(source, FIRST, "refused")
            self.now += apart_s

    def online(self, source: str | None = None) -> list[Target]:
        return self.addresses.filter_online([FIRST, SECOND], source)


@pytest.fixture
def scene() -> Scene:
    return Scene()


def test_address_goes_offline_after_consecutive_failures_and_is_retried_later(scene):
    scene.fail(FAILURE_THRESHOLD)
    assert scene.online() == [SECOND]
    assert scene.told == [(None, "mx1", "refused")]
    scene.now += OFFLINE_S
    assert scene.online() == [FIRST, SECOND]
    scene.fail(1)
    assert scene.online() == [SECOND]
    assert len(scene.told) == 2


def test_burst_of_failures_does_not_take_address_offline(scene):
    scene.fail(100, apart_s=0.01)
    assert scene.online() == [FIRST, SECOND]


def test_success_resets_failure_count(scene):
    scene.fail(FAILURE_THRESHOLD - 1)
    scene.addresses.record_success(None, FIRST)
    scene.fail(FAILURE_THRESHOLD, apart_s=MIN_FAILURE_SPAN_S / 2)
    assert scene.online() == [FIRST, SECOND]


def test_offline_state_is_per_source_ip(scene):
    scene.fail(FAILURE_THRESHOLD, source="127.0.0.2")
    assert scene.online("127.0.0.2") == [SECOND]
    assert scene.online("127.0.0.3") == [FIRST, SECOND]


def test_oldest_tracked_address_is_evicted_at_limit(scene, monkeypatch):
    monkeypatch.setattr(offline, "MAX_TRACKED_ADDRESSES", 10)
    scene.fail(FAILURE_THRESHOLD)
    for number in range(10):
        scene.addresses.record_failure(None, Target("mx", f"198.51.100.{number}", 25), "refused")
    assert scene.online() == [FIRST, SECOND]
