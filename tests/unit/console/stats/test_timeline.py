"""Markers for changes and outages on the charts."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from mtaq.console.pages import charts
from mtaq.console.schemas.common import Mark, Rates
from mtaq.console.stats.timeline import Timeline
from mtaq.console.stats.traffic import TrafficStats
from mtaq.rules.scopes import Scope
from mtaq.rules.types.pause import Pause
from mtaq.rules.types.throttle import Limits, Throttle

AT = datetime(2026, 5, 1, 12, tzinfo=UTC)
NOW = AT.timestamp()


def texts(timeline: Timeline, site: str | None = None) -> list[str]:
    """Return the texts of the last day's markers."""
    return [mark.text for mark in timeline.marks(NOW - 86_400, 300, 9, site)]


def test_rule_changes_and_expiries_are_marked_on_affected_charts() -> None:
    timeline = Timeline()
    end = AT + timedelta(minutes=10)
    pause = Pause(scope=Scope(site="mx1.example.com"), created_at=AT - timedelta(hours=1), expires_at=end)
    limit = Throttle(scope=Scope(source="192.0.2.1"), limits=Limits(connections=3), created_at=AT)
    old = Throttle(scope=Scope(), limits=Limits(connections=9), created_at=AT - timedelta(days=2))
    timeline.add_rule_changes({"pauses": [pause], "throttles": [limit, old]}, NOW)
    timeline.add_rule_changes({"pauses": [pause], "throttles": [limit, old]}, NOW + 2)
    assert texts(timeline) == ["Paused mx1.example.com", "Limited 192.0.2.1"]
    assert texts(timeline, "mx.other.example") == ["Limited 192.0.2.1"]
    timeline.add_rule_changes({"pauses": [], "throttles": [limit, old]}, NOW + 900)
    assert texts(timeline, "mx1.example.com,mx2.example.com")[-1] == "Resumed mx1.example.com"
    assert timeline.marks(NOW, 300, 9)[-1].at == end


def test_outages_recoveries_and_restarts_are_marked() -> None:
    traffic = TrafficStats()
    frame = {"node": "relay2", "process": "run", "pid": 1, "at": int(NOW), "counts": [], "notes": []}
    traffic.add_frame(frame | {"notes": [{"event": "broker.lost"}, {"event": "delivery.flood", "site": "mx.test"}]})
    traffic.add_frame(
        frame | {"at": int(NOW) + 400, "notes": [{"event": "broker.restored"}, {"event": "config.loaded"}]}
    )
    traffic.add_frame(frame | {"at": int(NOW) + 500, "pid": 2})
    assert texts(traffic.timeline) == ["Broker down", "mx.test throttled", "Broker restored", "relay2 restarted"]


def test_chart_shows_only_the_newest_of_overlapping_marker_labels() -> None:
    marks = [Mark(at=AT + timedelta(hours=hours), text=f"change {hours}") for hours in (2, 3, 12)]
    numbers: list[int | None] = [5] * 144
    chart = charts.build_traffic_chart(
        Rates(starts_at=AT, step_s=600, series={"received": numbers, "delivered": numbers}, marks=marks)
    )
    assert chart.period == "Last day"
    assert [mark.text for mark in chart.marks()] == ["", "15:00 change 3", "00:00 change 12"]
    assert [text for text in chart.changes() if text] == ["14:00 change 2", "15:00 change 3", "00:00 change 12"]
