"""Parking: hold messages that cannot be sent yet in the delay queues, outside the prefetch window.

The body is unchanged, so the journal and claims still recognize the message. Scheduling state goes in AMQP headers,
along with the site and reason that requeue scans filter on.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime
from typing import Literal, get_args

from mtaq.model.amqp_headers import (
    BLOCKED_HEADER,
    GRACE_HEADER,
    PARK_COUNT_HEADER,
    PARKED_REASON_HEADER,
    PARKED_UNTIL_HEADER,
    RESERVATION_HEADER,
    ROUTE_HEADER,
    SEEN_HEADER,
    SITE_HEADER,
    SOURCE_HEADER,
    VISITED_HEADER,
    HeaderDict,
    Headers,
)

#: ``throttle``: rate-limited. ``full``: a slow site's ready queue is full, or file descriptors ran out. ``pause``:
#: paused by an operator or flood pattern. ``warm-up``: the daily cap is reached. ``storage``: the message store is
#: unavailable. ``database``: the cluster's database is unavailable. ``source-ip``: the source IP's host is down.
ParkingReason = Literal["throttle", "full", "pause", "warm-up", "storage", "database", "source-ip"]
PARKING_REASONS: tuple[ParkingReason, ...] = get_args(ParkingReason)

#: The backoff reaches its maximum well before this count.
_MAX_PARK_COUNT = 100
#: A site name lists all its MX hosts, so it is truncated to keep AMQP headers small.
_MAX_SITE_CHARS = 500


@dataclass(slots=True)
class Postponed:
    """No attempt was made, and the message should be parked.

    Attributes:
        wait_s: Seconds to wait.
        reason: Why the message must wait.
        reservation_key: Identifies the rate limit schedule in which the message reserved a send time; empty if none.
        site: The destination site, if known.
        source: The source IP, if known.
        route: The name of the route on which the message is paused, if any.
        is_held: Whether an operator's pause holds the message. Its grace period starts when the pause ends.
        headers: Further AMQP headers for the parked copy.
    """

    wait_s: float
    reason: ParkingReason
    _: KW_ONLY
    reservation_key: bytes = b""
    site: str = ""
    source: str | None = None
    route: str | None = None
    is_held: bool = False
    headers: Headers = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class ParkingState:
    """Scheduling state saved in a parked message's headers.

    Attributes:
        until: The scheduled return time; a flush can return the message earlier.
        source: The source IP, if one had been chosen.
        reservation_key: See ``Postponed``.
        park_count: Consecutive times the message was parked because the site was slow.
        seen_at: When a delivery worker first consumed the message.
        was_held: See ``Postponed.is_held``.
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
    was_held: bool = False
    grace_until: datetime | None = None
    visited_hosts: frozenset[int] = frozenset()
    was_blocked: bool = False


def parse_parking_headers(headers: Headers) -> ParkingState | None:
    """Parse the parking headers; return ``None`` if the message was not parked."""
    if not PARKED_UNTIL_HEADER.is_in(headers):
        return None
    try:
        return ParkingState(
            until=PARKED_UNTIL_HEADER.read(headers),
            source=SOURCE_HEADER.read(headers) if SOURCE_HEADER.is_in(headers) else None,
            reservation_key=bytes.fromhex(RESERVATION_HEADER.read(headers)),
            park_count=min(max(PARK_COUNT_HEADER.read(headers) or 0, 0), _MAX_PARK_COUNT),
            seen_at=SEEN_HEADER.read(headers),
            was_held=GRACE_HEADER.is_held(headers),
            grace_until=GRACE_HEADER.read_end(headers),
            visited_hosts=frozenset(map(int, filter(None, VISITED_HEADER.read(headers).split(",")))),
            was_blocked=BLOCKED_HEADER.read(headers),
        )
    except ValueError:  # not written by mtaq
        return None


def build_parking_headers(
    postponement: Postponed, until: datetime, seen_at: datetime, previous_state: ParkingState | None
) -> HeaderDict:
    """Return the AMQP headers for a parked message.

    *until* is its scheduled return time, and *previous_state* is the state saved when it was last parked.
    """
    headers = {
        **postponement.headers,
        **PARKED_UNTIL_HEADER.write(until),
        **PARKED_REASON_HEADER.write(postponement.reason),
        **SITE_HEADER.write(postponement.site[:_MAX_SITE_CHARS]),
        **SEEN_HEADER.write(seen_at),
        **SOURCE_HEADER.write(postponement.source),
        **ROUTE_HEADER.write(postponement.route),
        **RESERVATION_HEADER.write(postponement.reservation_key.hex() or None),
        **GRACE_HEADER.write_held(postponement.is_held),
    }
    if postponement.reason == "full":
        headers |= PARK_COUNT_HEADER.write(1 + (previous_state.park_count if previous_state is not None else 0))
    return headers


def site_headers(site: str) -> HeaderDict:
    """Return the header that lets requeue scans select a deferred message by site."""
    return SITE_HEADER.write(site[:_MAX_SITE_CHARS] or None)
