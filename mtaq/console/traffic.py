"""Aggregate the processes' counters by time, site and source IP, and track which processes are reporting.

To bound memory, only the 500 busiest sites have their own counters. The totals include all sites.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

from mtaq.console.refusals import Refusals
from mtaq.console.rings import Counts
from mtaq.console.timeline import Timeline
from mtaq.net.frames import Frame
from mtaq.net.run_directory import SUPERVISOR_NAME
from mtaq.telemetry.tally import REFUSALS

K = TypeVar("K")

SITE_NAMES = ("delivered", "deferred", "failed", "held", "first", "first_delivered")
"""The per-site counters. ``held`` counts parked messages and ``first`` counts first attempts."""
NAMES = (*SITE_NAMES, "received", "refused", "sessions")
"""The overall counters."""

_EVENTS = {
    "message.accepted": "received",
    "message.refused": "refused",
    "session.refused": "refused",
    "session.closed": "sessions",
    "delivery.delivered": "delivered",
    "delivery.deferred": "deferred",
    "delivery.failed": "failed",
    "delivery.parked": "held",
}


def _columns() -> Iterator[tuple[tuple[str, bool], list[int]]]:
    for event, name in _EVENTS.items():
        yield (event, False), [NAMES.index(name)]
        first = [name, "first", "first_delivered"] if name == "delivered" else [name, "first"]
        yield (event, True), [NAMES.index(each) for each in first]


_COLUMNS = dict(_columns())
"""Maps (event, is first attempt) to the indexes in ``ALL_COUNTERS`` to increment."""

HOUR_S, DAY_S = 3600, 86_400
#: Totals are kept per second for an hour and per minute for a day; sites use coarser buckets.
_ALL = ((HOUR_S, 1), (DAY_S // 60, 60))
_SITE = ((60, 60), (144, 600))
_SOURCE = ((60, 60),)

MOST_SITES = 500
MOST_SOURCES = 2000
#: Untracked keys are counted for a minute, to find any that should replace a tracked one.
MOST_OTHERS = 5000

#: A process that stops reporting is first marked as silent and later dropped.
SILENT_S = 5
FORGOTTEN_S = 600


class Note(NamedTuple):
    """A log event about an instance."""

    at: int
    node: str
    event: str
    fields: dict[str, Any]


@dataclass(slots=True)
class Process:
    """A process and its last reported state."""

    node: str
    name: str
    pid: int
    seen_at: int
    broker: str | None


class _Busiest(Generic[K]):
    """Counters for the busiest keys. Once a minute, busier candidates replace the quietest keys."""

    def __init__(self, most: int, rings: Sequence[tuple[int, int]]) -> None:
        self.counts: dict[K, Counts] = {}
        self._most = most
        self._rings = rings
        self._others: Counter[K] = Counter()
        self._chosen_at = 0

    def of(self, key: K, number: int, at: int) -> Counts | None:
        """Return the counters of *key*. If there is no room for it, count it as a candidate and return ``None``."""
        found = self.counts.get(key)
        if found is None:
            if len(self.counts) < self._most:
                found = self.counts[key] = Counts(SITE_NAMES, self._rings)
            elif key in self._others or len(self._others) < MOST_OTHERS:
                self._others[key] += number
        return found

    def choose(self, now: int) -> None:
        """Replace the quietest keys with busier candidates, at most once a minute."""
        if now - self._chosen_at < 60:
            return
        self._chosen_at = now
        others, self._others = self._others, Counter()
        if not others:
            return
        quietest = sorted((self._mail(key, now), place, key) for place, key in enumerate(self.counts))
        for (number, _, key), (other, more) in zip(quietest, others.most_common(self._most // 4), strict=False):
            if more <= number:
                break
            del self.counts[key]
            self.counts[other] = Counts(SITE_NAMES, self._rings)

    def _mail(self, key: K, now: int) -> int:
        """Return the number of attempts for *key* in the last hour, including the current minute."""
        counts = self.counts[key]
        return sum(counts.total(name, now + 60, HOUR_S) for name in ("delivered", "deferred", "failed"))


class Traffic:
    """Statistics from all processes.

    Attributes:
        since: The time of the first frame, or 0 if none has arrived.
        gaps: The intervals during which no console was collecting. The last one ends at the first frame.
        all: The overall counters.
        processes: The processes by node and name.
        events: Recent instance events, oldest first.
        timeline: The last day's chart annotations.
        rejections: Recently rejected clients.
    """

    def __init__(self) -> None:
        self.since = 0
        self.gaps: list[list[int]] = [[0, 1 << 60]]
        self.all = Counts(NAMES, _ALL)
        self.processes: dict[tuple[str, str], Process] = {}
        self.notes: deque[Note] = deque(maxlen=500)
        self.timeline = Timeline()
        self.refusals = Refusals()
        self._sites: _Busiest[str] = _Busiest(MOST_SITES, _SITE)
        self._sources: _Busiest[tuple[str, str]] = _Busiest(MOST_SOURCES, _SOURCE)

    def take(self, frame: Frame) -> None:
        """Add one second of counters from a process."""
        at, node, name = int(frame["at"]), str(frame["node"]), str(frame["process"])
        if not self.since:
            self.since = at
            self.gaps[-1][1] = at
        before = self.processes.get((node, name))
        if SUPERVISOR_NAME.fullmatch(name) and before is not None and before.pid != int(frame["pid"]):
            self.timeline.restarted(at, node)
        self.processes[node, name] = Process(node, name, int(frame["pid"]), at, frame.get("broker"))
        whole = [0] * len(NAMES)
        for event, site, source, detail, number in frame["counts"]:
            if event in REFUSALS:
                self.refusals.add(at, source, detail or "A login failed", number)
            if (columns := _COLUMNS.get((event, detail == "first"))) is None:
                continue
            more = [(column, number) for column in columns]
            for column in columns:
                whole[column] += number
            if site and (by_site := self._sites.of(site, number, at)) is not None:
                by_site.add_all(at, more)
                if source and (by_source := self._sources.of((site, source), number, at)) is not None:
                    by_source.add_all(at, more)
        self.all.add_all(at, list(enumerate(whole)))
        self._sites.choose(at)
        self._sources.choose(at)
        for note in frame["notes"]:
            fields = dict(note)
            event = str(fields.pop("event"))
            self.notes.append(Note(at, node, event, fields))
            self.timeline.note(at, event, fields)

    def sites(self) -> Iterable[str]:
        """Return the names of the busiest sites."""
        return self._sites.counts.keys()

    def site(self, name: str) -> Counts | None:
        """Return a site's counters, or ``None`` if it is not tracked."""
        return self._sites.counts.get(name)

    def by_site(self) -> dict[str, Counts]:
        """Return the counters of all tracked sites."""
        return dict(self._sites.counts)

    def add_site(self, name: str) -> Counts:
        """Start tracking a site and return its counters."""
        return self._sites.counts.setdefault(name, Counts(SITE_NAMES, _SITE))

    def is_unknown(self, begin: int, end: int) -> bool:
        """Return whether the whole interval lies in a gap without data."""
        return any(since <= begin and end <= until for since, until in self.gaps)

    def sources_of(self, site: str) -> dict[str, Counts]:
        """Return a site's counters by source IP."""
        return {source: found for (name, source), found in self._sources.counts.items() if name == site}

    def source_addresses(self) -> list[str]:
        """Return the recently used source IPs."""
        return sorted({source for _, source in self._sources.counts})

    def of_source(self, address: str) -> list[Counts]:
        """Return a source IP's counters, one set per site."""
        return [found for (_, source), found in self._sources.counts.items() if source == address]

    def nodes(self, now: int) -> dict[str, list[Process]]:
        """Return the processes of each node, dropping those that stopped reporting long ago."""
        found: dict[str, list[Process]] = {}
        for key, process in list(self.processes.items()):
            if now - process.seen_at > FORGOTTEN_S:
                del self.processes[key]
            else:
                found.setdefault(process.node, []).append(process)
        return found


def share(counts: Counts, part: str, whole: str, now: int, seconds: int) -> float | None:
    """Return the ratio of the counters *part* and *whole*, or ``None`` if *whole* is zero."""
    total = counts.total(whole, now, seconds)
    return counts.total(part, now, seconds) / total if total else None
