"""Which limits hold for a site, and how much of them is used: read from the tables that delivery counts in."""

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
#: A limit that is used so far holds mail back.
FULL = 0.98

KINDS = ("throttles", "warm_ups", "pools")
"""The entries that ``limits_at`` asks."""


class InstanceUse(NamedTuple):
    """Connections of the instance, and how many it may have; ``key`` says so."""

    key: str
    used: int
    most: int


class Gauges:
    """What the processes of the instance count together. Changes nothing.

    Attributes:
        meters: ``None`` without delivery on this host.
        inode: Of the file with the connections: another one has been made when the instance begins anew.
    """

    def __init__(self, settings: Settings) -> None:
        """Open the tables.

        Raises:
            OSError: They are not there, or belong to another user.
        """
        folder = Path(settings.process.run_directory)
        self.inode = (folder / SLOTS).stat().st_ino  # made by those who carry mail, never here
        self.slots = slots_for(settings, "out")
        self.meters = Meters(folder, Path(settings.process.data_directory)) if Meters.are_in(folder) else None
        self._listen = settings.listen

    def close(self) -> None:
        """Close them."""
        self.slots.close()
        if self.meters is not None:
            self.meters.close()

    def instance(self) -> Iterator[InstanceUse]:
        """Yield the caps on all connections, and how much of each is used."""
        listen = self._listen
        yield InstanceUse("smtp-connections", self.slots.in_use(), listen.smtp_connections)
        if listen.smtp_connections_in is not None:
            yield InstanceUse("smtp-connections-in", self.slots.in_use("in"), listen.smtp_connections_in)
        if listen.smtp_connections_out is not None:
            yield InstanceUse("smtp-connections-out", self.slots.in_use("out"), listen.smtp_connections_out)


def current(gauges: Gauges | None, settings: Settings) -> Gauges | None:
    """Return *gauges*, or new ones if the files are others by now; ``None`` while they cannot be read."""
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
    """Return the limits from *sources* to *site*: of each kind the one that is used most.

    Args:
        gauges: ``None`` leaves the use unknown.
        sources: Our addresses that mail went there from lately.
        per_site: How many connections there are at most when no throttle says so.
        is_held: Does mail wait there for a limit? Then the one whose next turn is last is full, however little was
            used of it: turns are spread over the minute.
    """
    scopes = {entry.id: entry.scope for entry in control.entries("throttles") if isinstance(entry, Throttle)}
    found: dict[str, list[LimitUse]] = {name: [] for name in (*NAMES, "today")}
    turns: list[tuple[float, str, int]] = []
    place = _place_of(site)
    for source in ("", *sources):  # counted without one where the kernel chooses it
        way = place._replace(source=source or None)
        in_force = limits_for(control, way)
        for name, text in NAMES.items():
            limit: Limit | None = getattr(in_force, name)
            if limit is not None and limit.amount:  # 0 is none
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
    """Return for each of *sources* that is warmed up how much of today's part has gone to *site*."""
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
