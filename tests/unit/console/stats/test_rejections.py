"""Who was turned away: counted by client and reason, bounded, forgotten after an hour."""

from __future__ import annotations

from mtaq.console.stats.rejections import MAX_TRACKED_KEYS, RETENTION_S, RejectionTracker


def test_those_who_come_most_go_first() -> None:
    """A client with two reasons is there twice."""
    refusals = RejectionTracker()
    for client, reason, number in (("a", "blocked", 1), ("b", "blocked", 2), ("a", "blocked", 4), ("a", "busy", 1)):
        refusals.add(100, client, reason, number)
    found = [(each.client, each.reason, each.count) for each in refusals.recent(100)]
    assert found == [("a", "blocked", 5), ("b", "blocked", 2), ("a", "busy", 1)]


def test_an_attack_fills_no_memory_and_is_forgotten() -> None:
    """The last ones are kept, for an hour."""
    refusals = RejectionTracker()
    for number in range(MAX_TRACKED_KEYS + 5):
        refusals.add(100, str(number), "blocked", 1)
    assert len(refusals.recent(100)) == MAX_TRACKED_KEYS
    assert refusals.recent(101 + RETENTION_S) == []
