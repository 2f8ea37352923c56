"""Limit delivery rates and connections.

Each limit comes from the most specific throttle that sets it. Automatic throttles, which flood patterns create, can
only lower a limit.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from datetime import datetime
from typing import Any

from mtaq.state.control import LiveControl
from mtaq.state.entry import Entry, Kind, Row, Test, argument, digest, part, typed
from mtaq.state.scopes import Scope, ScopeTable, Way, way_arguments, way_of
from mtaq.state.values import parse_bytes, parse_count, parse_rate

_REMEMBERED = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The limits of a throttle. ``None`` means unset and 0 means unlimited."""

    messages_per_minute: float | None = typed(
        "--messages", "RATE", parse_rate, "messages per minute, or a number with /s, /h or /d", default=None
    )
    messages_burst: int | None = typed(
        "--burst", "N", parse_count, "messages that may be sent in a burst after an idle period", default=None
    )
    bytes_per_minute: int | None = typed(
        "--bytes", "SIZE", parse_bytes, "message bytes per minute; accepts KB, MB and GB", default=None
    )
    connections_per_minute: float | None = typed(
        "--new-connections", "RATE", parse_rate, "new connections per minute", default=None
    )
    connections: int | None = typed("--connections", "N", parse_count, "concurrent connections", default=None)
    messages_per_connection: int | None = typed(
        "--messages-per-connection", "N", parse_count, "messages to send before closing a connection", default=None
    )
    ready_messages: int | None = typed(
        "--ready", "N", parse_count, "messages buffered in memory per process", default=None
    )

    def check(self) -> None:
        """Validate the limits.

        Raises:
            ValueError: No limit is set, or the burst is 0.
        """
        if self == Limits():
            raise ValueError("no limits given; expected at least one limit")
        if self.messages_burst == 0:
            raise ValueError("a burst of 0 would block all mail; expected at least 1")

    def __str__(self) -> str:
        said = {each.name.replace("_", " "): getattr(self, each.name) for each in fields(self)}
        return ", ".join(f"{name} {value}" for name, value in said.items() if value is not None)


@dataclass(frozen=True, slots=True)
class Limit:
    """One effective limit and its counter.

    Attributes:
        amount: A per-minute rate or a concurrency limit; 0 means unlimited.
        counter: The key (at most 100 bytes) of the counter that all processes share for this limit.
    """

    amount: float
    counter: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitsInForce:
    """The effective limits from one source IP to one destination; ``None`` if no throttle sets the limit."""

    messages_per_minute: Limit | None = None
    messages_burst: Limit | None = None
    bytes_per_minute: Limit | None = None
    connections_per_minute: Limit | None = None
    connections: Limit | None = None
    messages_per_connection: Limit | None = None
    ready_messages: Limit | None = None


NO_LIMITS = LimitsInForce()


@dataclass(frozen=True, slots=True, kw_only=True)
class Throttle(Entry):
    """A rule that limits delivery within a scope.

    Attributes:
        scope: The sources and destinations that the limits apply to.
        limits: The limits.
        one_for_sources: Whether all source IPs share one counter instead of having one each.
        one_for_sites: Whether all destinations share one counter. Otherwise there is one per domain if the scope
            selects domains, and one per site if not.
    """

    scope: Scope = part(Scope)
    limits: Limits = part(Limits)
    one_for_sources: bool = False
    one_for_sites: bool = False

    def _check(self) -> None:
        self.limits.check()

    def _id(self) -> str:
        return digest("throttle", self.scope, self.automatic)


def limits_for(control: LiveControl, way: Way) -> LimitsInForce:
    """Return the effective limits for *path*, each with its counter key."""
    throttles: Throttles | None = control.tables.get("throttles")
    return NO_LIMITS if throttles is None else throttles.limits(control.placed(way), control.now)


class Throttles:
    """An index of throttles. Not thread-safe."""

    def __init__(self, throttles: Iterable[Throttle]) -> None:
        self._table = ScopeTable(throttles)
        self._answers: dict[Way, tuple[LimitsInForce, datetime | None]] = {}

    def add(self, throttle: Throttle) -> None:
        """Add a throttle, replacing any with the same ID."""
        self._table.add(throttle)
        self._answers.clear()

    def holding(self, way: Way, now: datetime) -> list[Throttle]:
        """Return the active throttles for *path*, most specific first and automatic ones last."""
        found = [throttle for throttle in self._table.find(way) if not throttle.is_over(now)]
        return sorted(found, key=lambda throttle: throttle.automatic)

    def limits(self, way: Way, clock: Callable[[], datetime]) -> LimitsInForce:
        """Return the current effective limits for *path*."""
        answer = self._answers.get(way)
        if answer is not None and (answer[1] is None or clock() < answer[1]):
            return answer[0]
        if len(self._answers) >= _REMEMBERED:
            self._answers.clear()
        now = clock()
        found = self.holding(way, now)
        limits = _merged(found, way)
        ends = [throttle.expires_at for throttle in found if throttle.expires_at is not None]
        self._answers[way] = (limits, min(ends, default=None))
        return limits


def _merged(throttles: Sequence[Throttle], way: Way) -> LimitsInForce:
    """Merge *throttles*, which must be ordered as by ``Throttles.find_matching``."""
    found: dict[str, Limit] = {}
    for throttle in throttles:
        counted = _counted(throttle, way)
        for name in LimitsInForce.__slots__:
            amount = getattr(throttle.limits, name)
            there = found.get(name)
            if amount is not None and (
                there is None or (throttle.automatic and (there.amount == 0 or 0 < amount < there.amount))
            ):
                found[name] = Limit(amount, f"throttle:{throttle.id}:{name}{counted}".encode())
    return LimitsInForce(**found) if found else NO_LIMITS


def _counted(throttle: Throttle, way: Way) -> str:
    """Return the counter key suffix that separates sources and destinations under this throttle."""
    own_source = "" if throttle.one_for_sources else way.source or ""
    by_domain = throttle.scope.domain is not None or way.site is None
    destination = "" if throttle.one_for_sites else f"@{way.domain}" if by_domain else way.site or ""
    if not own_source and not destination:
        return ":"
    return ":" + hashlib.blake2b(f"{own_source} {destination}".encode(), digest_size=12).hexdigest()


def _read(values: dict[str, Any]) -> dict[str, Any]:
    together = values.get("together")
    one_for = {"one_for_sources": ("sources", "both"), "one_for_sites": ("destinations", "both")}
    return values | {name: together in words for name, words in one_for.items()}


def _test(control: LiveControl, values: Mapping[str, Any]) -> list[Row]:
    way = way_of(values)
    limits = limits_for(control, way)
    rows: list[Row] = []
    for name in LimitsInForce.__slots__:
        limit: Limit | None = getattr(limits, name)
        if limit is None:
            continue
        winner = limit.counter.split(b":")[1].decode()
        row = {"limit": name.replace("_", " "), "amount": f"{limit.amount:.12g}", "throttle": winner}
        rows += _compared(control, way, name, row) if values.get("why") else [row]
    return rows


def _compared(control: LiveControl, way: Way, name: str, winner: Row) -> Iterator[Row]:
    """Yield a row for the effective limit and one for each throttle that it overrides, with the reasons."""
    throttles: Throttles = control.tables["throttles"]
    said = [
        throttle
        for throttle in throttles.holding(control.placed(way), control.now())
        if getattr(throttle.limits, name) is not None
    ]
    counts = next(throttle for throttle in said if throttle.id == winner["throttle"])
    if counts.automatic:
        because = "automatic backoff with a lower limit"
    else:
        because = "the most specific" if len(said) > 1 else "the only one"
    yield {**winner, "counts": True, "because": because, **counts.scope.row()}
    for throttle in said:
        if throttle is counts:
            continue
        if throttle.automatic:
            because = "automatic backoff, but its limit is not lower"
        else:
            because = f"{counts.id} is {'lower' if counts.automatic else 'more specific'}"
        amount = f"{getattr(throttle.limits, name):.12g}"
        loser = {"limit": winner["limit"], "amount": amount, "throttle": throttle.id, "counts": False}
        yield loser | {"because": because, **throttle.scope.row()}


def _row(throttle: Throttle) -> Row:
    together = {(True, False): "sources", (False, True): "destinations", (True, True): "both"}
    return {
        **throttle.scope.row(),
        "limits": str(throttle.limits),
        "together": together.get((throttle.one_for_sources, throttle.one_for_sites)),
        "automatic": throttle.automatic,
    }


Kind(
    name="throttles",
    entry=Throttle,
    table=Throttles,
    verb="throttle",
    adding="limit the rate or connections to a destination; replaces any throttle with the same scope",
    one="throttle",
    nothing="no throttles",
    row=_row,
    arguments={
        "together": argument(
            "--together",
            "",
            None,
            "share the limits across all matching source IPs, destinations, or both",
            choices=("sources", "destinations", "both"),
        )
    },
    read=_read,
    test=Test(
        "show the effective limits for a source IP and destination",
        "no throttle applies",
        way_arguments(needs_domain=True)
        | {"why": argument("--why", "", None, "also show overridden limits, with the reason", action="store_true")},
        _test,
        fails=lambda rows: False,
    ),
)
