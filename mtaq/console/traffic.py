"""What the processes count, put together: by second and minute, site and source address; and who is silent.

The memory is bounded: the 500 busiest sites have numbers of their own, and all have part in the whole.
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
"""What is counted of a site. ``held`` are messages that we sent back to wait; ``first`` are first attempts."""
NAMES = (*SITE_NAMES, "received", "refused", "sessions")
"""What is counted of all mail."""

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
"""Event, and whether it is a first attempt → places in ``NAMES`` that it is counted at."""

HOUR_S, DAY_S = 3600, 86_400
#: An hour by seconds and a day by minutes for all mail; coarser for each of the many sites.
_ALL = ((HOUR_S, 1), (DAY_S // 60, 60))
_SITE = ((60, 60), (144, 600))
_SOURCE = ((60, 60),)

MOST_SITES = 500
MOST_SOURCES = 2000
#: Others that are counted for a minute, to see whether they are busier.
MOST_OTHERS = 5000

#: What supervisors are called, after the verbs that start them.

#: A process that says nothing for so long is silent; one that is silent for long is forgotten.
SILENT_S = 5
FORGOTTEN_S = 600


class Note(NamedTuple):
    """Something about the instance that was logged."""

    at: int
    node: str
    event: str
    fields: dict[str, Any]


@dataclass(slots=True)
class Process:
    """One process, and what it last said."""

    node: str
    name: str
    pid: int
    seen_at: int
    broker: str | None


class _Busiest(Generic[K]):
    """Counts of the busiest of many keys. Once a minute those that had more mail take the place of the quietest."""

    def __init__(self, most: int, rings: Sequence[tuple[int, int]]) -> None:
        self.counts: dict[K, Counts] = {}
        self._most = most
        self._rings = rings
        self._others: Counter[K] = Counter()
        self._chosen_at = 0

    def of(self, key: K, number: int, at: int) -> Counts | None:
        """Return where *number* events of *key* are counted; ``None`` for one that is not among the busiest."""
        found = self.counts.get(key)
        if found is None:
            if len(self.counts) < self._most:
                found = self.counts[key] = Counts(SITE_NAMES, self._rings)
            elif key in self._others or len(self._others) < MOST_OTHERS:
                self._others[key] += number
        return found

    def choose(self, now: int) -> None:
        """Let the busiest others in; does nothing but once a minute."""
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
        """Return how much mail *key* had in the last hour, the minute that goes on included."""
        counts = self.counts[key]
        return sum(counts.total(name, now + 60, HOUR_S) for name in ("delivered", "deferred", "failed"))


class Traffic:
    """Numbers of all processes.

    Attributes:
        since: When the first frame came: before that nothing is known; 0 before there was one.
        gaps: From when to when nobody listened; the last one ends with the first frame.
        all: Of all mail.
        processes: By node and name.
        notes: What was logged about the instances, the newest last.
        timeline: What changed in the last day.
        refusals: Who was turned away.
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
        """Add what a process counted in a second."""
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
        """Return what was counted for a site; ``None`` when it had no mail, or is not among the busiest."""
        return self._sites.counts.get(name)

    def by_site(self) -> dict[str, Counts]:
        """Return what was counted for each of the busiest sites."""
        return dict(self._sites.counts)

    def add_site(self, name: str) -> Counts:
        """Return empty counts of a site that is among the busiest from now on."""
        return self._sites.counts.setdefault(name, Counts(SITE_NAMES, _SITE))

    def is_unknown(self, begin: int, end: int) -> bool:
        """Did nobody listen in all of that time?"""
        return any(since <= begin and end <= until for since, until in self.gaps)

    def sources_of(self, site: str) -> dict[str, Counts]:
        """Return what was counted for a site, by source address."""
        return {source: found for (name, source), found in self._sources.counts.items() if name == site}

    def source_addresses(self) -> list[str]:
        """Return the addresses that mail left from in the last hour."""
        return sorted({source for _, source in self._sources.counts})

    def of_source(self, address: str) -> list[Counts]:
        """Return what was counted for a source address, by site."""
        return [found for (_, source), found in self._sources.counts.items() if source == address]

    def nodes(self, now: int) -> dict[str, list[Process]]:
        """Return the processes of each node; those that were silent for long are forgotten."""
        found: dict[str, list[Process]] = {}
        for key, process in list(self.processes.items()):
            if now - process.seen_at > FORGOTTEN_S:
                del self.processes[key]
            else:
                found.setdefault(process.node, []).append(process)
        return found


def share(counts: Counts, part: str, whole: str, now: int, seconds: int) -> float | None:
    """Return how much of *whole* is *part*; ``None`` when there was nothing."""
    total = counts.total(whole, now, seconds)
    return counts.total(part, now, seconds) / total if total else None
