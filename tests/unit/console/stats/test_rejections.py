"""Tracking of rejected clients."""

from __future__ import annotations

from mtaq.console.stats.rejections import MAX_TRACKED_KEYS, RETENTION_S, RejectionTracker


def test_rejections_are_grouped_by_client_and_reason_and_sorted_by_count() -> None:
    refusals = RejectionTracker()
    for client, reason, number in (("a", "blocked", 1), ("b", "blocked", 2), ("a", "blocked", 4), ("a", "busy", 1)):
        refusals.add(100, client, reason, number)
    found = [(each.client, each.reason, each.count) for each in refusals.recent(100)]
    assert found == [("a", "blocked", 5), ("b", "blocked", 2), ("a", "busy", 1)]


def test_tracked_clients_are_bounded_and_expire_after_an_hour() -> None:
    refusals = RejectionTracker()
    for number in range(MAX_TRACKED_KEYS + 5):
        refusals.add(100, str(number), "blocked", 1)
    assert len(refusals.recent(100)) == MAX_TRACKED_KEYS
    assert refusals.recent(101 + RETENTION_S) == []
