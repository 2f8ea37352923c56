"""A site's delivery limits and their usage, read from the workers' shared counters or the cluster's database."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from mtaq.config import Settings
from mtaq.console.schemas.traffic import LimitUse
from mtaq.deliver.scheduler.counters import DeliveryCounters
from mtaq.deliver.scheduler.limiter import limit_wait_s, recent_usage
from mtaq.limits.slots import SLOTS_FILE, open_slots
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.scopes import DeliveryPath
from mtaq.rules.types.throttle import Limit, Throttle, compute_limits
from mtaq.rules.types.warm_up import daily_cap
from mtaq.storage.limit_shares.usage import LimitUsage

LIMIT_LABELS = {
    "connections": "Connections",
    "messages_per_minute": "Messages a minute",
    "connections_per_minute": "Opened a minute",
    "bytes_per_minute": "Bytes a minute",
    "messages_per_connection": "Messages per connection",
}
#: A limit counts as reached at this fraction.
REACHED_FRACTION = 0.98

LIMIT_RULE_TYPES = ("throttles", "warm_ups", "pools")
"""The rule types that ``get_limit_usage`` needs."""


class ConnectionUsage(NamedTuple):
    """An instance-wide connection limit: its configuration key, current usage and maximum."""

    key: str
    used: int
    limit: int


class SharedCounters(LimitUsage):
    """Read-only access to the counters that an instance's processes share.

    Attributes:
        meters: The rate counters, or ``None`` if delivery does not run on this host.
        inode: The inode of the connection table, which changes when the instance restarts.
    """

    def __init__(self, settings: Settings) -> None:
        """Open the shared counter files.

        Raises:
            OSError: The files are missing or belong to another user.
        """
        directory = Path(settings.process.run_directory)
        self.inode = (directory / SLOTS_FILE).stat().st_ino  # only workers may create this file
        self.slots = open_slots(settings, "out")
        self.meters = (
            DeliveryCounters(directory, Path(settings.process.data_directory))
            if DeliveryCounters.exist_in(directory)
            else None
        )
        self._listen_options = settings.listen

    def close(self) -> None:
        """Close the counter files."""
        self.slots.close()
        if self.meters is not None:
            self.meters.close()

    def count_connections(self, counter: bytes) -> int:
        """See ``LimitUsage.count_connections``."""
        return self.slots.count_claimed(counter)

    def count_today(self, counter: bytes) -> int | None:
        """See ``LimitUsage.count_today``."""
        return None if self.meters is None else self.meters.daily_counts.count(counter)

    def count_last_minute(self, name: str, counter: bytes, amount: float) -> int | None:
        """See ``LimitUsage.count_last_minute``."""
        return None if self.meters is None else recent_usage(self.meters, name, Limit(amount, counter))

    def saturation(self, name: str, counter: bytes, amount: float) -> float:
        """Return the wait for the limit's next token, in seconds."""
        return 0.0 if self.meters is None else limit_wait_s(self.meters, name, Limit(amount, counter))

    def connection_usage(self) -> Iterator[ConnectionUsage]:
        """Yield each instance-wide connection limit and its usage."""
        listen_options = self._listen_options
        yield ConnectionUsage("smtp-connections", self.slots.in_use(), listen_options.smtp_connections)
        if listen_options.smtp_connections_in is not None:
            yield ConnectionUsage("smtp-connections-in", self.slots.in_use("in"), listen_options.smtp_connections_in)
        if listen_options.smtp_connections_out is not None:
            yield ConnectionUsage("smtp-connections-out", self.slots.in_use("out"), listen_options.smtp_connections_out)


def reopen_if_replaced(gauges: SharedCounters | None, settings: Settings) -> SharedCounters | None:
    """Return the shared counters, reopening their files if a restart replaced them; ``None`` if unreadable."""
    try:
        if gauges is not None and gauges.inode == (Path(settings.process.run_directory) / SLOTS_FILE).stat().st_ino:
            return gauges
        if gauges is not None:
            gauges.close()
        return SharedCounters(settings)
    except OSError:
        return None


def get_limit_usage(
    rules: LiveRules,
    gauges: LimitUsage,
    site: str,
    sources: Sequence[str],
    default_connections: int,
    *,
    is_held: bool,
) -> list[LimitUse]:
    """Return each of a site's delivery limits, with the usage of the source IP that is using the most.

    Args:
        sources: The source IPs that recently sent to the site.
        default_connections: The default connection limit, used if no throttle sets one.
        is_held: Whether throttled mail is waiting. If so, the rate limit most likely to be delaying it is reported as
            reached regardless of its usage, because messages are spread over the minute.
    """
    scopes = {rule.id: rule.scope for rule in rules.list_rules("throttles") if isinstance(rule, Throttle)}
    usage: dict[str, list[LimitUse]] = {name: [] for name in (*LIMIT_LABELS, "today")}
    saturation_scores: list[tuple[float, str, int]] = []
    site_path = _make_site_path(site)
    for source in ("", *sources):  # "" is for connections where the kernel picks the source IP
        path = site_path._replace(source=source or None)
        limits = compute_limits(rules, path)
        for name, label in LIMIT_LABELS.items():
            limit: Limit | None = getattr(limits, name)
            if limit is not None and limit.amount:  # 0 means unlimited
                throttle_id = limit.counter.split(b":")[1].decode()
                scope = scopes.get(throttle_id)
                scope_label = "everything" if scope is None else scope.site or scope.domain or "everything"
                usage[name].append(
                    _build_limit_use(
                        label, _read_usage(gauges, name, limit), limit.amount, scope_label, source, throttle_id
                    )
                )
                if is_held and name.endswith("_per_minute"):
                    score = gauges.saturation(name, limit.counter, limit.amount)
                    saturation_scores.append((score, name, len(usage[name]) - 1))
        if limits.connections is None:
            used_count = gauges.count_connections(b"site " + site.encode())
            usage["connections"].append(
                _build_limit_use("Connections", used_count, default_connections, "every site", "", "")
            )
        todays_cap = daily_cap(rules, path, today=datetime.now(UTC).date())
        if todays_cap is not None:
            used_count = gauges.count_today(todays_cap.counter)
            usage["today"].append(
                _build_limit_use("Messages today", used_count, todays_cap.messages, "warm-up", source, "")
            )
    score, name, index = max(saturation_scores, default=(0.0, "", 0))
    if score > 0:
        usage[name][index] = usage[name][index].model_copy(update={"full": True})
    return [
        max(candidates, key=lambda limit_use: (limit_use.full, (limit_use.used or 0) / limit_use.amount))
        for candidates in usage.values()
        if candidates
    ]


def get_warm_up_usage(rules: LiveRules, gauges: LimitUsage, site: str, sources: Sequence[str]) -> dict[str, float]:
    """Return the fraction of today's warm-up cap for a site that each source IP has used, if it has a cap."""
    site_path, today = _make_site_path(site), datetime.now(UTC).date()
    caps = {source: daily_cap(rules, site_path._replace(source=source), today=today) for source in sources}
    return {
        source: min(1.0, count / cap.messages)
        for source, cap in caps.items()
        if cap is not None and (count := gauges.count_today(cap.counter)) is not None
    }


def _make_site_path(site: str) -> DeliveryPath:
    return DeliveryPath(site[1:]) if site.startswith("@") else DeliveryPath("", site)


def _read_usage(gauges: LimitUsage, name: str, limit: Limit) -> int | None:
    if name == "connections":
        return gauges.count_connections(b"connections " + limit.counter)
    return gauges.count_last_minute(name, limit.counter, limit.amount) if name.endswith("_per_minute") else None


def _build_limit_use(
    label: str, used_count: int | None, amount: float, scope_label: str, source: str, throttle_id: str
) -> LimitUse:
    return LimitUse(
        limit=label,
        used=None if used_count is None else min(used_count, amount),
        amount=amount,
        set_for=scope_label,
        source=source,
        throttle=throttle_id,
        full=used_count is not None and used_count >= REACHED_FRACTION * amount,
    )
