"""Parking: hold messages that cannot be sent yet in the delay queues, outside the prefetch window.

The body is unchanged, so the journal and claims still recognize the message. Scheduling state goes in AMQP headers,
along with the site and reason that requeue scans filter on.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Literal, get_args

from mtaq.model.times import format_time, parse_time

#: ``throttle``: rate-limited. ``full``: a slow site's ready queue is full, or file descriptors ran out. ``pause``:
#: paused by an operator or flood pattern. ``warm-up``: the daily cap is reached. ``storage``: the message store is
#: unavailable. ``database``: the cluster's database is unavailable. ``source-ip``: the source IP's host is down.
ParkingReason = Literal["throttle", "full", "pause", "warm-up", "storage", "database", "source-ip"]
PARKING_REASONS: tuple[ParkingReason, ...] = get_args(ParkingReason)

UNTIL_HEADER = "parked-until"
REASON_HEADER = "parked-reason"
SITE_HEADER = "parked-site"
SOURCE_HEADER = "parked-source"
ROUTE_HEADER = "parked-route"
RESERVATION_HEADER = "parked-line"
PARK_COUNT_HEADER = "parked-times"
SEEN_HEADER = "parked-seen"
GRACE_HEADER = "parked-grace"

#: All parking headers; optional ones are omitted when empty.
PARKING_HEADERS = (
    UNTIL_HEADER,
    REASON_HEADER,
    SITE_HEADER,
    SOURCE_HEADER,
    ROUTE_HEADER,
    RESERVATION_HEADER,
    PARK_COUNT_HEADER,
    SEEN_HEADER,
    GRACE_HEADER,
)
#: For mail that an operator's pause holds. Its grace period starts when the pause ends.
HELD_HEADERS = {GRACE_HEADER: "9999-01-01 00:00:00"}

#: Set only on a message that is passed to another host; see ``mtaq.deliver.routing.reroute``.
VISITED_HEADER = "rerouted-hosts"
BLOCKED_HEADER = "rerouted-blocked"
UNRECORDED_HEADER = "rerouted-unrecorded"

#: The backoff reaches its maximum well before this count.
_MAX_PARK_COUNT = 100
#: A site name lists all its MX hosts, so it is truncated to keep AMQP headers small.
_MAX_SITE_CHARS = 500

Headers = Mapping[str, str | int | bool]


class Postponed(Exception):
    """No attempt was made, and the message should be parked.

    Attributes:
        wait_s: Seconds to wait.
        reason: Why the message must wait.
        reservation_key: Identifies the rate limit schedule in which the message reserved a send time; empty if none.
        site: The destination site, if known.
        source: The source IP, if known.
        route: The name of the route on which the message is paused, if any.
        headers: Further AMQP headers for the parked copy.
    """

    def __init__(
        self,
        wait_s: float,
        reason: ParkingReason,
        *,
        reservation_key: bytes = b"",
        site: str = "",
        source: str | None = None,
        route: str | None = None,
        headers: Headers | None = None,
    ) -> None:
        super().__init__(f"{reason}, {wait_s:.1f} s")
        self.wait_s = wait_s
        self.reason: ParkingReason = reason
        self.reservation_key = reservation_key
        self.site = site
        self.source = source
        self.route = route
        self.headers = headers or {}


@dataclass(frozen=True, slots=True, kw_only=True)
class ParkingState:
    """Scheduling state saved in a parked message's headers.

    Attributes:
        until: The scheduled return time; a flush can return the message earlier.
        source: The source IP, if one had been chosen.
        reservation_key: See ``Postponed``.
        park_count: Consecutive times the message was parked because the site was slow.
        seen_at: When a delivery worker first consumed the message.
        grace_until: See ``Schedule``.
        visited_hosts: The cluster hosts that the message was rerouted to, or that tried to send it from their IPs,
            since it was last delayed.
        was_blocked: Whether the site rejected an IP of those hosts.
    """

    until: datetime
    source: str | None
    reservation_key: bytes
    park_count: int
    seen_at: datetime
    grace_until: datetime | None = None
    visited_hosts: frozenset[int] = frozenset()
    was_blocked: bool = False


def parse_parking_headers(headers: Headers) -> ParkingState | None:
    """Parse the parking headers; return ``None`` if the message was not parked."""
    if UNTIL_HEADER not in headers:
        return None
    try:
        park_count = headers.get(PARK_COUNT_HEADER, 0)
        return ParkingState(
            until=parse_time(str(headers[UNTIL_HEADER])),
            source=str(headers[SOURCE_HEADER]) if SOURCE_HEADER in headers else None,
            reservation_key=bytes.fromhex(str(headers.get(RESERVATION_HEADER, ""))),
            park_count=min(max(park_count, 0), _MAX_PARK_COUNT) if isinstance(park_count, int) else 0,
            seen_at=parse_time(str(headers[SEEN_HEADER])),
            grace_until=parse_time(str(headers[GRACE_HEADER])) if GRACE_HEADER in headers else None,
            visited_hosts=frozenset(map(int, filter(None, str(headers.get(VISITED_HEADER, "")).split(",")))),
            was_blocked=bool(headers.get(BLOCKED_HEADER)),
        )
    except (KeyError, ValueError):  # not written by mtaq
        return None


def build_parking_headers(
    postponement: Postponed, until: datetime, seen_at: datetime, previous_state: ParkingState | None
) -> dict[str, str | int | bool]:
    """Return the AMQP headers for a parked message.

    *until* is its scheduled return time, and *previous_state* is the state saved when it was last parked.
    """
    headers: dict[str, str | int | bool] = {
        **postponement.headers,
        UNTIL_HEADER: format_time(until),
        REASON_HEADER: postponement.reason,
        SITE_HEADER: postponement.site[:_MAX_SITE_CHARS],
        SEEN_HEADER: format_time(seen_at),
    }
    if postponement.source is not None:
        headers[SOURCE_HEADER] = postponement.source
    if postponement.route is not None:
        headers[ROUTE_HEADER] = postponement.route
    if postponement.reservation_key:
        headers[RESERVATION_HEADER] = postponement.reservation_key.hex()
    if postponement.reason == "full":
        headers[PARK_COUNT_HEADER] = 1 + (previous_state.park_count if previous_state is not None else 0)
    return headers


def build_grace_headers(grace_until: datetime | None) -> dict[str, str | int | bool]:
    """Return the header that keeps a message's grace period, if it has one, while it is parked again."""
    return {} if grace_until is None else {GRACE_HEADER: format_time(grace_until)}


def site_headers(site: str) -> dict[str, str | int | bool]:
    """Return the header that lets requeue scans select a deferred message by site."""
    return {SITE_HEADER: site[:_MAX_SITE_CHARS]} if site else {}


def copy_parking_headers(headers: Headers) -> dict[str, str | int | bool]:
    """Return the parking headers to preserve when a message is republished unchanged."""
    return {name: headers[name] for name in PARKING_HEADERS if name in headers}
