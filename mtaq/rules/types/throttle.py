"""Limit delivery rates and connections.

Each limit comes from the most specific throttle that sets it, or else from the provider's preset. Automatic throttles,
which flood patterns create, can only lower a limit.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from datetime import datetime
from functools import cache, lru_cache
from typing import Any, ClassVar

from mtaq.config.providers import MailboxProvider, load_mailbox_providers
from mtaq.rules.rule import Row, Rule, RuleTestCommand, RuleType, argument, cli_field, hash_rule_id, nested_field
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.scopes import DeliveryPath, Scope, ScopeTable, path_arguments, path_from_arguments
from mtaq.rules.values import parse_bytes, parse_count, parse_rate

_CACHE_SIZE = 4096


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The limits of a throttle. ``None`` means unset and 0 means unlimited."""

    messages_per_minute: float | None = cli_field(
        "--messages",
        "RATE",
        parse_rate,
        "maximum messages per minute; append /s, /h or /d for another period",
        default=None,
    )
    messages_burst: int | None = cli_field(
        "--burst", "N", parse_count, "number of messages that may be sent at once after an idle period", default=None
    )
    bytes_per_minute: int | None = cli_field(
        "--bytes", "SIZE", parse_bytes, "maximum message bytes per minute; accepts KB, MB and GB", default=None
    )
    connections_per_minute: float | None = cli_field(
        "--new-connections", "RATE", parse_rate, "maximum new connections per minute", default=None
    )
    connections: int | None = cli_field(
        "--connections", "N", parse_count, "maximum concurrent connections", default=None
    )
    messages_per_connection: int | None = cli_field(
        "--messages-per-connection", "N", parse_count, "maximum messages per connection", default=None
    )
    ready_messages: int | None = cli_field(
        "--ready", "N", parse_count, "maximum messages buffered in memory per process", default=None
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
        values = {data_field.name.replace("_", " "): getattr(self, data_field.name) for data_field in fields(self)}
        return ", ".join(f"{name} {value}" for name, value in values.items() if value is not None)


@dataclass(frozen=True, slots=True)
class Limit:
    """One effective limit and its counter.

    Attributes:
        amount: A per-minute rate or a concurrency limit; 0 means unlimited.
        counter: The key (at most 100 bytes) of the counter that all processes share for this limit.
        per_transaction: Whether a message rate counts SMTP transactions instead of recipients.
        spans_sites: Whether several sites can share the counter.
    """

    amount: float
    counter: bytes
    per_transaction: bool = False
    spans_sites: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class EffectiveLimits:
    """The limits on delivery from one source IP to one destination. A field is ``None`` if no throttle sets it."""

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
        one_for_sites: Whether all destinations share one counter. If false, each site has its own counter, or each
            domain if the scope selects domains.
    """

    scope: Scope = nested_field(Scope)
    limits: Limits = nested_field(Limits)
    one_for_sources: bool = False
    one_for_sites: bool = False

    def _validate(self) -> None:
        self.limits.check()

    def _compute_id(self) -> str:
        return hash_rule_id("throttle", self.scope, self.automatic)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class PresetThrottle:
    """The limits of a provider preset. They apply where no throttle sets the same limit.

    Attributes:
        account: Identifies a smarthost account, whose limits cover all source IPs and count transactions. Empty for a
            mailbox provider, whose limits apply per source IP.
    """

    id: str
    limits: Limits
    account: str = ""

    automatic: ClassVar[bool] = False
    one_for_sites: ClassVar[bool] = True
    scope: ClassVar[Scope] = Scope()

    def without(self, *names: str) -> PresetThrottle:
        """Return a copy with the named limits unset."""
        return replace(self, limits=replace(self.limits, **dict.fromkeys(names)))


def build_preset(provider: str, limits: Mapping[str, Any], *, account: str = "") -> PresetThrottle:
    """Build the throttle for the *limits* of a provider preset."""
    return PresetThrottle(id=f"preset-{provider}", limits=Limits(**limits), account=account)


@lru_cache(maxsize=_CACHE_SIZE)
def find_mailbox_provider(site: str) -> MailboxProvider | None:
    """Return the preset of the provider that runs all MX hosts of *site*, if any."""
    hosts = [host.partition(":")[0] for host in site.lower().split(",")]
    for provider in load_mailbox_providers():
        suffixes = tuple(pattern.removeprefix("*") for pattern in provider.sites)
        if all(host.endswith(suffixes) for host in hosts):
            return provider
    return None


def mailbox_preset(site: str | None) -> PresetThrottle | None:
    """Return the default limits for direct delivery to *site*, if it belongs to a large mailbox provider."""
    provider = None if site is None else find_mailbox_provider(site)
    return None if provider is None else _make_provider_preset(provider)


@cache
def _make_provider_preset(provider: MailboxProvider) -> PresetThrottle:
    return build_preset(provider.name, provider.limits)


def compute_limits(rules: LiveRules, path: DeliveryPath) -> EffectiveLimits:
    """Return the effective limits for direct delivery on *path*, each with its counter key."""
    return compute_limits_with_preset(rules, path, mailbox_preset(path.site))


def compute_limits_with_preset(rules: LiveRules, path: DeliveryPath, preset: PresetThrottle | None) -> EffectiveLimits:
    """Return a delivery path's effective limits. The provider preset supplies any that no throttle sets."""
    throttles: Throttles | None = rules.tables.get("throttles")
    if throttles is None and preset is None:
        return NO_LIMITS
    return (throttles or _NO_THROTTLES).limits(rules.with_pools(path), rules.now, preset)


class Throttles:
    """An index of throttles. Not thread-safe."""

    def __init__(self, throttles: Iterable[Throttle]) -> None:
        self._table = ScopeTable(throttles)
        self._cache: dict[tuple[DeliveryPath, PresetThrottle | None], tuple[EffectiveLimits, datetime | None]] = {}

    def add(self, throttle: Throttle) -> None:
        """Add a throttle, replacing any with the same ID."""
        self._table.add(throttle)
        self._cache.clear()

    def find_matching(self, path: DeliveryPath, now: datetime) -> list[Throttle]:
        """Return the active throttles for *path*, most specific first and automatic ones last."""
        matching_throttles = [throttle for throttle in self._table.find(path) if not throttle.is_expired(now)]
        return sorted(matching_throttles, key=lambda throttle: throttle.automatic)

    def limits(
        self, path: DeliveryPath, clock: Callable[[], datetime], preset: PresetThrottle | None = None
    ) -> EffectiveLimits:
        """Return the rate and connection limits that currently apply to a delivery path."""
        cached_limits = self._cache.get((path, preset))
        if cached_limits is not None and (cached_limits[1] is None or clock() < cached_limits[1]):
            return cached_limits[0]
        if len(self._cache) >= _CACHE_SIZE:
            self._cache.clear()
        now = clock()
        matching_throttles = self.find_matching(path, now)
        limits = _merge_limits(_insert_preset(matching_throttles, preset), path)
        expiries = [throttle.expires_at for throttle in matching_throttles if throttle.expires_at is not None]
        self._cache[path, preset] = (limits, min(expiries, default=None))
        return limits


_NO_THROTTLES = Throttles(())


def _insert_preset(throttles: Sequence[Throttle], preset: PresetThrottle | None) -> list[Throttle | PresetThrottle]:
    """Place *preset* after the operator's *throttles* and before the automatic ones."""
    all_throttles: list[Throttle | PresetThrottle] = [*throttles] if preset is None else [*throttles, preset]
    return sorted(all_throttles, key=lambda throttle: throttle.automatic)


def _merge_limits(throttles: Sequence[Throttle | PresetThrottle], path: DeliveryPath) -> EffectiveLimits:
    """Combine throttles into effective limits. They must be in the order that ``_insert_preset`` returns."""
    limits: dict[str, Limit] = {}
    for throttle in throttles:
        suffix = _make_counter_suffix(throttle, path)
        is_account_limit = isinstance(throttle, PresetThrottle) and bool(throttle.account)
        for name in EffectiveLimits.__slots__:
            amount = getattr(throttle.limits, name)
            existing_limit = limits.get(name)
            if amount is not None and (
                existing_limit is None
                or (throttle.automatic and (existing_limit.amount == 0 or 0 < amount < existing_limit.amount))
            ):
                counter = f"throttle:{throttle.id}:{name}{suffix}".encode()
                limits[name] = Limit(amount, counter, is_account_limit, throttle.one_for_sites and not is_account_limit)
    return EffectiveLimits(**limits) if limits else NO_LIMITS


def _make_counter_suffix(throttle: Throttle | PresetThrottle, path: DeliveryPath) -> str:
    """Return the key suffix that gives each source IP and destination its own counter, unless they share one."""
    if isinstance(throttle, PresetThrottle):
        source, destination = "" if throttle.account else path.source or "", throttle.account
    else:
        source = "" if throttle.one_for_sources else path.source or ""
        is_counted_per_domain = throttle.scope.domain is not None or path.site is None
        destination = "" if throttle.one_for_sites else f"@{path.domain}" if is_counted_per_domain else path.site or ""
    if not source and not destination:
        return ":"
    return ":" + hashlib.blake2b(f"{source} {destination}".encode(), digest_size=12).hexdigest()


def _convert_arguments(values: dict[str, Any]) -> dict[str, Any]:
    sharing_mode = values.get("together")
    sharing_options = {"one_for_sources": ("sources", "both"), "one_for_sites": ("destinations", "both")}
    return values | {name: sharing_mode in choices for name, choices in sharing_options.items()}


def _run_test(rules: LiveRules, values: Mapping[str, Any]) -> list[Row]:
    path = path_from_arguments(values)
    limits = compute_limits(rules, path)
    rows: list[Row] = []
    for name in EffectiveLimits.__slots__:
        limit: Limit | None = getattr(limits, name)
        if limit is None:
            continue
        winning_id = limit.counter.split(b":")[1].decode()
        row = {"limit": name.replace("_", " "), "amount": f"{limit.amount:.12g}", "throttle": winning_id}
        rows += _explain_limit(rules, path, name, row) if values.get("why") else [row]
    return rows


def _explain_limit(rules: LiveRules, path: DeliveryPath, name: str, winning_row: Row) -> Iterator[Row]:
    """Yield a row for the effective limit and one for each throttle that it overrides, with the reasons."""
    throttles: Throttles = rules.tables.get("throttles", _NO_THROTTLES)
    matching_throttles = throttles.find_matching(rules.with_pools(path), rules.now())
    candidates = [
        throttle
        for throttle in _insert_preset(matching_throttles, mailbox_preset(path.site))
        if getattr(throttle.limits, name) is not None
    ]
    effective_throttle = next(throttle for throttle in candidates if throttle.id == winning_row["throttle"])
    if effective_throttle.automatic:
        reason = "automatic backoff with a lower limit"
    else:
        reason = "the most specific" if len(candidates) > 1 else "the only one"
    yield {**winning_row, "counts": True, "because": reason, **effective_throttle.scope.row()}
    for throttle in candidates:
        if throttle is effective_throttle:
            continue
        if throttle.automatic:
            reason = "automatic backoff, but its limit is not lower"
        else:
            reason = f"{effective_throttle.id} is {'lower' if effective_throttle.automatic else 'more specific'}"
        amount = f"{getattr(throttle.limits, name):.12g}"
        overridden_limit = {"limit": winning_row["limit"], "amount": amount, "throttle": throttle.id, "counts": False}
        yield overridden_limit | {"because": reason, **throttle.scope.row()}


def _format_row(throttle: Throttle) -> Row:
    sharing_modes = {(True, False): "sources", (False, True): "destinations", (True, True): "both"}
    return {
        **throttle.scope.row(),
        "limits": str(throttle.limits),
        "together": sharing_modes.get((throttle.one_for_sources, throttle.one_for_sites)),
        "automatic": throttle.automatic,
    }


RuleType(
    name="throttles",
    rule_class=Throttle,
    table=Throttles,
    command="throttle",
    add_help="limit the rate and connection count for a destination; replaces any throttle with the same scope",
    singular_name="throttle",
    empty_text="no throttles",
    row=_format_row,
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
        | {"why": argument("--why", "", None, "also show limits that are overridden, and why", action="store_true")},
        _run_test,
        is_failure=lambda rows: False,
    ),
)
