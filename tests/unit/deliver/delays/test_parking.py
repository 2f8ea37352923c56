"""The AMQP headers of a parked message."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from mtaq.model.amqp_headers import DELAY
from mtaq.model.parking import (
    ParkingState,
    Postponed,
    build_parking_headers,
    parse_parking_headers,
)

pytestmark = pytest.mark.compiled

NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
LATER = NOW + timedelta(minutes=5)


def test_parking_headers_round_trip():
    postponed = Postponed(300, "throttle", reservation_key=b"12345678", site="mx." * 1000, source="192.0.2.1")
    headers = build_parking_headers(postponed, LATER, NOW, None)
    assert parse_parking_headers(headers) == ParkingState(
        until=LATER, source="192.0.2.1", reservation_key=b"12345678", park_count=0, seen_at=NOW
    )
    assert len(str(headers["parked-site"])) == 500
    assert headers["parked-reason"] == "throttle"


def test_park_count_increments_while_queue_is_full_and_resets_otherwise():
    """Parked mail waits in a delay queue without using up a delivery attempt."""
    full = Postponed(15, "full", site="mx")
    once = parse_parking_headers(build_parking_headers(full, LATER, NOW, None))
    twice = parse_parking_headers(build_parking_headers(full, LATER, NOW, once))
    assert once is not None
    assert twice is not None
    assert (once.park_count, twice.park_count) == (1, 2)
    assert parse_parking_headers(build_parking_headers(Postponed(1, "pause"), LATER, NOW, twice)) == replace(
        twice, park_count=0
    )


@pytest.mark.parametrize(("header_value", "times"), [(2**63 - 1, 100), (-(2**63), 0), ("7", 0)])
def test_invalid_park_count_header_is_clamped(header_value, times):
    headers = {
        "parked-until": "2026-01-02 03:04:05",
        "parked-seen": "2026-01-02 03:04:05",
        "parked-times": header_value,
    }
    parked = parse_parking_headers(headers)
    assert parked is not None
    assert parked.park_count == times


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"parked-until": "soon"},
        {"parked-until": "2026-01-02 03:04:05"},
        {"parked-until": 7, "parked-seen": True},
        {"parked-until": "2026-01-02 03:04:05", "parked-seen": "2026-01-02 03:04:05", "parked-line": "xyz"},
    ],
)
def test_malformed_parking_headers_are_ignored(headers):
    assert parse_parking_headers(headers) is None


def test_copying_headers_of_postponed_mail_omits_broker_headers():
    headers = build_parking_headers(Postponed(1, "pause"), LATER, NOW, None)
    assert DELAY.keep_headers({**headers, "x-death": "1"}) == headers
