"""A site's delivery limits and their usage, read from the workers' shared counters."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from mtaq.config import Settings
from mtaq.console.answers import LimitUse
from mtaq.deliver.limiter import next_turn_s, used
from mtaq.deliver.meters import Meters
from mtaq.net.slots import SLOTS, slots_for
from mtaq.state.control import LiveControl
from mtaq.state.kinds.throttle import Limit, Throttle, limits_for
from mtaq.state.kinds.warm_up import daily_cap
from mtaq.state.scopes import Way

NAMES = {
    "connections": "Connections",
    "messages_per_minute": "Messages a minute",
    "connections_per_minute": "Opened a minute",
    "bytes_per_minute": "Bytes a minute",
    "messages_per_connection": "Messages per connection",
}
#: A limit counts as reached at this fraction.
FULL = 0.98

KINDS = ("throttles", "warm_ups", "pools")
"""The rule types that ``get_limit_usage`` needs."""


class InstanceUse(NamedTuple):
    """The usage of the connection limit set by the configuration key ``key``."""

    key: str
    used: int
    most: int


class Gauges:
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
        folder = Path(settings.process.run_directory)
        self.inode = (folder / SLOTS).stat().st_ino  # only workers may create this file
        self.slots = slots_for(settings, "out")
        self.meters = Meters(folder, Path(settings.process.data_directory)) if Meters.are_in(folder) else None
        self._listen = settings.listen

    def close(self) -> None:
        """Close the counter files."""
        self.slots.close()
        if self.meters is not None:
            self.meters.close()

    def instance(self) -> Iterator[InstanceUse]:
        """Yield each instance-wide connection limit and its usage."""
        listen = self._listen
        yield InstanceUse("smtp-connections", self.slots.in_use(), listen.smtp_connections)
        if listen.smtp_connections_in is not None:
            yield InstanceUse("smtp-connections-in", self.slots.in_use("in"), listen.smtp_connections_in)
        if listen.smtp_connections_out is not None:
            yield InstanceUse("smtp-connections-out", self.slots.in_use("out"), listen.smtp_connections_out)


def current(gauges: Gauges | None, settings: Settings) -> Gauges | None:
    """Return *gauges*, reopened if the files were replaced, or ``None`` if they cannot be read."""
    try:
        if gauges is not None and gauges.inode == (Path(settings.process.run_directory) / SLOTS).stat().st_ino:
            return gauges
        if gauges is not None:
            gauges.close()
        return Gauges(settings)
    except OSError:
        return None


def limits_at(
    control: LiveControl, gauges: Gauges | None, site: str, sources: Sequence[str], per_site: int, *, is_held: bool
) -> list[LimitUse]:
    """Return each limit for *site*, with the highest usage among *sources*.

    Args:
        gauges: The shared counters; with ``None``, usage is reported as unknown.
        sources: The source IPs that recently sent to the site.
        per_site: The default connection limit, used if no throttle sets one.
        is_held: Whether throttled mail is waiting. If so, the limit with the latest next slot is reported as reached
            regardless of its usage, because slots are spread over the minute.
    """
    scopes = {entry.id: entry.scope for entry in control.entries("throttles") if isinstance(entry, Throttle)}
    found: dict[str, list[LimitUse]] = {name: [] for name in (*NAMES, "today")}
    turns: list[tuple[float, str, int]] = []
    place = _place_of(site)
    for source in ("", *sources):  # "" is for connections where the kernel picks the source IP
        way = place._replace(source=source or None)
        in_force = limits_for(control, way)
        for name, text in NAMES.items():
            limit: Limit | None = getattr(in_force, name)
            if limit is not None and limit.amount:  # 0 means unlimited
                throttle = limit.counter.split(b":")[1].decode()
                scope = scopes.get(throttle)
                where = "everything" if scope is None else scope.site or scope.domain or "everything"
                found[name].append(_use(text, _used(gauges, name, limit), limit.amount, where, source, throttle))
                if is_held and gauges is not None and gauges.meters is not None:
                    turns.append((next_turn_s(gauges.meters, name, limit), name, len(found[name]) - 1))
        if in_force.connections is None:
            number = None if gauges is None else gauges.slots.claimed(b"site " + site.encode())
            found["connections"].append(_use("Connections", number, per_site, "every site", "", ""))
        daily = daily_cap(control, way, today=datetime.now(UTC).date())
        if daily is not None:
            number = None if gauges is None or gauges.meters is None else gauges.meters.tallies.count(daily.counter)
            found["today"].append(_use("Messages today", number, daily.messages, "warm-up", source, ""))
    last_s, name, number = max(turns, default=(0.0, "", 0))
    if last_s > 0:
        found[name][number] = found[name][number].model_copy(update={"full": True})
    return [max(some, key=lambda use: (use.full, (use.used or 0) / use.amount)) for some in found.values() if some]


def warm_ups_at(control: LiveControl, gauges: Gauges | None, site: str, sources: Sequence[str]) -> dict[str, float]:
    """Return the used fraction of today's warm-up cap to *site*, for each source IP that has one."""
    if gauges is None or gauges.meters is None:
        return {}
    place, today = _place_of(site), datetime.now(UTC).date()
    caps = {source: daily_cap(control, place._replace(source=source), today=today) for source in sources}
    count = gauges.meters.tallies.count
    return {source: min(1.0, count(cap.counter) / cap.messages) for source, cap in caps.items() if cap is not None}


def _place_of(site: str) -> Way:
    return Way(site[1:]) if site.startswith("@") else Way("", site)


def _used(gauges: Gauges | None, name: str, limit: Limit) -> int | None:
    if gauges is None:
        return None
    if name == "connections":
        return gauges.slots.claimed(b"connections " + limit.counter)
    return None if gauges.meters is None else used(gauges.meters, name, limit)


def _use(text: str, number: int | None, amount: float, where: str, source: str, throttle: str) -> LimitUse:
    return LimitUse(
        limit=text, used=None if number is None else min(number, amount), amount=amount, set_for=where, source=source,
        throttle=throttle, full=number is not None and number >= FULL * amount,
    )  # fmt: skip
