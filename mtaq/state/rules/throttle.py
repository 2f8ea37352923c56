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

from mtaq.state.rule import Row, Rule, RuleTestCommand, RuleType, argument, cli_field, hash_rule_id, nested_field
from mtaq.state.rule_set import LiveRules
from mtaq.state.scopes import DeliveryPath, Scope, ScopeTable, path_arguments, path_from_arguments
from mtaq.state.values import parse_bytes, parse_count, parse_rate

_CACHE_SIZE = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The limits of a throttle. ``None`` means unset and 0 means unlimited."""

    messages_per_minute: float | None = cli_field(
        "--messages", "RATE", parse_rate, "messages per minute, or a number with /s, /h or /d", default=None
    )
    messages_burst: int | None = cli_field(
        "--burst", "N", parse_count, "messages that may be sent in a burst after an idle period", default=None
    )
    bytes_per_minute: int | None = cli_field(
        "--bytes", "SIZE", parse_bytes, "message bytes per minute; accepts KB, MB and GB", default=None
    )
    connections_per_minute: float | None = cli_field(
        "--new-connections", "RATE", parse_rate, "new connections per minute", default=None
    )
    connections: int | None = cli_field("--connections", "N", parse_count, "concurrent connections", default=None)
    messages_per_connection: int | None = cli_field(
        "--messages-per-connection", "N", parse_count, "messages to send before closing a connection", default=None
    )
    ready_messages: int | None = cli_field(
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
        values = {each.name.replace("_", " "): getattr(self, each.name) for each in fields(self)}
        return ", ".join(f"{name} {value}" for name, value in values.items() if value is not None)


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
class EffectiveLimits:
    """The effective limits from one source IP to one destination; ``None`` if no throttle sets the limit."""

    messages_per_minute: Limit | None = None
    messages_burst: Limit | None = None
    bytes_per_minute: Limit | None = None
    connections_per_minute: Limit | None = None
    connections: Limit | None = None
    messages_per_connection: Limit | None = None
    ready_messages: Limit | None = None


NO_LIMITS = EffectiveLimits()


@dataclass(frozen=True, slots=True, kw_only=True)
class Throttle(Rule):
    """A rule that limits delivery within a scope.

    Attributes:
        scope: The sources and destinations that the limits apply to.
        limits: The limits.
        one_for_sources: Whether all source IPs share one counter instead of having one each.
        one_for_sites: Whether all destinations share one counter. Otherwise there is one per domain if the scope
            selects domains, and one per site if not.
    """

    scope: Scope = nested_field(Scope)
    limits: Limits = nested_field(Limits)
    one_for_sources: bool = False
    one_for_sites: bool = False

    def _validate(self) -> None:
        self.limits.check()

    def _compute_id(self) -> str:
        return hash_rule_id("throttle", self.scope, self.automatic)


def limits_for(rules: LiveRules, path: DeliveryPath) -> EffectiveLimits:
    """Return the effective limits for *path*, each with its counter key."""
    throttles: Throttles | None = rules.tables.get("throttles")
    return NO_LIMITS if throttles is None else throttles.limits(rules.with_pools(path), rules.now)


class Throttles:
    """An index of throttles. Not thread-safe."""

    def __init__(self, throttles: Iterable[Throttle]) -> None:
        self._table = ScopeTable(throttles)
        self._cache: dict[DeliveryPath, tuple[EffectiveLimits, datetime | None]] = {}

    def add(self, throttle: Throttle) -> None:
        """Add a throttle, replacing any with the same ID."""
        self._table.add(throttle)
        self._cache.clear()

    def find_matching(self, path: DeliveryPath, now: datetime) -> list[Throttle]:
        """Return the active throttles for *path*, most specific first and automatic ones last."""
        matching = [throttle for throttle in self._table.find(path) if not throttle.is_expired(now)]
        return sorted(matching, key=lambda throttle: throttle.automatic)

    def limits(self, path: DeliveryPath, clock: Callable[[], datetime]) -> EffectiveLimits:
        """Return the current effective limits for *path*."""
        cached = self._cache.get(path)
        if cached is not None and (cached[1] is None or clock() < cached[1]):
            return cached[0]
        if len(self._cache) >= _CACHE_SIZE:
            self._cache.clear()
        now = clock()
        matching = self.find_matching(path, now)
        limits = _merge_limits(matching, path)
        expiries = [throttle.expires_at for throttle in matching if throttle.expires_at is not None]
        self._cache[path] = (limits, min(expiries, default=None))
        return limits


def _merge_limits(throttles: Sequence[Throttle], path: DeliveryPath) -> EffectiveLimits:
    """Merge *throttles*, which must be ordered as by ``Throttles.find_matching``."""
    limits: dict[str, Limit] = {}
    for throttle in throttles:
        suffix = _counter_suffix(throttle, path)
        for name in EffectiveLimits.__slots__:
            amount = getattr(throttle.limits, name)
            existing = limits.get(name)
            if amount is not None and (
                existing is None or (throttle.automatic and (existing.amount == 0 or 0 < amount < existing.amount))
            ):
                limits[name] = Limit(amount, f"throttle:{throttle.id}:{name}{suffix}".encode())
    return EffectiveLimits(**limits) if limits else NO_LIMITS


def _counter_suffix(throttle: Throttle, path: DeliveryPath) -> str:
    """Return the counter key suffix that separates sources and destinations under this throttle."""
    source = "" if throttle.one_for_sources else path.source or ""
    by_domain = throttle.scope.domain is not None or path.site is None
    destination = "" if throttle.one_for_sites else f"@{path.domain}" if by_domain else path.site or ""
    if not source and not destination:
        return ":"
    return ":" + hashlib.blake2b(f"{source} {destination}".encode(), digest_size=12).hexdigest()


def _convert_arguments(values: dict[str, Any]) -> dict[str, Any]:
    together = values.get("together")
    sharing_options = {"one_for_sources": ("sources", "both"), "one_for_sites": ("destinations", "both")}
    return values | {name: together in choices for name, choices in sharing_options.items()}


def _test(rules: LiveRules, values: Mapping[str, Any]) -> list[Row]:
    path = path_from_arguments(values)
    limits = limits_for(rules, path)
    rows: list[Row] = []
    for name in EffectiveLimits.__slots__:
        limit: Limit | None = getattr(limits, name)
        if limit is None:
            continue
        winner = limit.counter.split(b":")[1].decode()
        row = {"limit": name.replace("_", " "), "amount": f"{limit.amount:.12g}", "throttle": winner}
        rows += _explain_limit(rules, path, name, row) if values.get("why") else [row]
    return rows


def _explain_limit(rules: LiveRules, path: DeliveryPath, name: str, winner: Row) -> Iterator[Row]:
    """Yield a row for the effective limit and one for each throttle that it overrides, with the reasons."""
    throttles: Throttles = rules.tables["throttles"]
    candidates = [
        throttle
        for throttle in throttles.find_matching(rules.with_pools(path), rules.now())
        if getattr(throttle.limits, name) is not None
    ]
    effective = next(throttle for throttle in candidates if throttle.id == winner["throttle"])
    if effective.automatic:
        reason = "automatic backoff with a lower limit"
    else:
        reason = "the most specific" if len(candidates) > 1 else "the only one"
    yield {**winner, "counts": True, "because": reason, **effective.scope.row()}
    for throttle in candidates:
        if throttle is effective:
            continue
        if throttle.automatic:
            reason = "automatic backoff, but its limit is not lower"
        else:
            reason = f"{effective.id} is {'lower' if effective.automatic else 'more specific'}"
        amount = f"{getattr(throttle.limits, name):.12g}"
        loser = {"limit": winner["limit"], "amount": amount, "throttle": throttle.id, "counts": False}
        yield loser | {"because": reason, **throttle.scope.row()}


def _row(throttle: Throttle) -> Row:
    together = {(True, False): "sources", (False, True): "destinations", (True, True): "both"}
    return {
        **throttle.scope.row(),
        "limits": str(throttle.limits),
        "together": together.get((throttle.one_for_sources, throttle.one_for_sites)),
        "automatic": throttle.automatic,
    }


RuleType(
    name="throttles",
    rule_class=Throttle,
    table=Throttles,
    command="throttle",
    add_help="limit the rate or connections to a destination; replaces any throttle with the same scope",
    singular_name="throttle",
    empty_text="no throttles",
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
    convert_arguments=_convert_arguments,
    test=RuleTestCommand(
        "show the effective limits for a source IP and destination",
        "no throttle applies",
        path_arguments(needs_domain=True)
        | {"why": argument("--why", "", None, "also show overridden limits, with the reason", action="store_true")},
        _test,
        is_failure=lambda rows: False,
    ),
)
