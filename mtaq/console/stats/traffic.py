"""Aggregate the processes' counters by time, site and source IP, and track which processes are reporting.

To bound memory, only the 500 busiest sites have their own counters. The totals include all sites.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, NamedTuple, TypeVar

from mtaq.console.stats.rejections import RejectionTracker
from mtaq.console.stats.rings import TimeSeriesCounters
from mtaq.console.stats.timeline import Timeline
from mtaq.runtime.ipc.frames import Frame
from mtaq.runtime.ipc.run_directory import SUPERVISOR_NAME
from mtaq.telemetry.tally import REJECTION_EVENTS

K = TypeVar("K")

SITE_COUNTERS = ("delivered", "deferred", "failed", "held", "first", "first_delivered")
"""The per-site counters. ``held`` counts the messages that mtaq itself delayed, and ``first`` counts first attempts."""
ALL_COUNTERS = (*SITE_COUNTERS, "received", "refused", "sessions")
"""The overall counters."""

_COUNTER_BY_EVENT = {
    "message.accepted": "received",
    "message.refused": "refused",
    "session.refused": "refused",
    "session.closed": "sessions",
    "delivery.delivered": "delivered",
    "delivery.deferred": "deferred",
    "delivery.failed": "failed",
    "delivery.parked": "held",
}


def _iter_column_indexes() -> Iterator[tuple[tuple[str, bool], list[int]]]:
    for event, name in _COUNTER_BY_EVENT.items():
        yield (event, False), [ALL_COUNTERS.index(name)]
        counter_names = [name, "first", "first_delivered"] if name == "delivered" else [name, "first"]
        yield (event, True), [ALL_COUNTERS.index(counter_name) for counter_name in counter_names]


_COLUMNS_BY_EVENT = dict(_iter_column_indexes())
"""Maps (event, is first attempt) to the indexes in ``ALL_COUNTERS`` to increment."""

HOUR_S, DAY_S = 3600, 86_400
#: Totals are kept per second for an hour and per minute for a day; sites use coarser buckets.
_TOTAL_RINGS = ((HOUR_S, 1), (DAY_S // 60, 60))
_SITE_RINGS = ((60, 60), (144, 600))
_SOURCE_RINGS = ((60, 60),)

MAX_SITES = 500
MAX_SOURCES = 2000
MAX_QUEUE_SETS = 50
#: Untracked keys are counted for a minute, to find any that should replace a tracked one.
MAX_CANDIDATES = 5000

#: A process that stops reporting is first marked as silent and later dropped.
SILENT_AFTER_S = 5
DROP_AFTER_S = 600


class InstanceEvent(NamedTuple):
    """A log event about an instance."""

    at: int
    event: str
    fields: dict[str, Any]


@dataclass(slots=True)
class ProcessStatus:
    """A process and its last reported state.

    Attributes:
        lag_s: How far its host's clock may be behind this one.
        has_stopped: Whether it has shut down cleanly.
    """

    node: str
    name: str
    pid: int
    seen_at: int
    broker: str | None
    lag_s: float = 0.0
    has_stopped: bool = False


@dataclass
class CountedIntervals:
    """The time ranges whose events are already in the statistics, in Unix time; see ``backfill``.

    Attributes:
        counted_until: The end of the last frame, by process. Names of processes on other hosts end in ``@NODE``.
        saved_at: The save time of the counters that were restored at startup. Used for processes not in
            ``counted_until``.
        missing: The process, start and end of each interval that is still to be counted.
    """

    counted_until: dict[str, float] = field(default_factory=dict)
    saved_at: float = 0.0
    missing: list[tuple[str, float, float]] = field(default_factory=list)


class _TopCounters(Generic[K]):
    """Counters for the busiest keys. Once a minute, busier candidates replace the quietest keys."""

    def __init__(self, capacity: int, rings: Sequence[tuple[int, int]]) -> None:
        self.counts: dict[K, TimeSeriesCounters] = {}
        self._capacity = capacity
        self._ring_sizes = rings
        self._candidates: Counter[K] = Counter()
        self._rebalanced_at = 0

    def track(self, key: K, count: int, at: int) -> TimeSeriesCounters | None:
        """Return the counters of *key*, or ``None`` if there is no room to track it.

        An untracked key is counted as a candidate, so that ``rebalance`` can admit it later.
        """
        counts = self.counts.get(key)
        if counts is None:
            if len(self.counts) < self._capacity:
                counts = self.counts[key] = TimeSeriesCounters(SITE_COUNTERS, self._ring_sizes)
            elif key in self._candidates or len(self._candidates) < MAX_CANDIDATES:
                self._candidates[key] += count
        return counts

    def rebalance(self, now: int) -> None:
        """Replace the quietest keys with busier candidates, at most once a minute."""
        if now - self._rebalanced_at < 60:
            return
        self._rebalanced_at = now
        candidates, self._candidates = self._candidates, Counter()
        if not candidates:
            return
        quietest_keys = sorted(
            (self._count_recent_attempts(key, now), position, key) for position, key in enumerate(self.counts)
        )
        for (attempt_count, _, key), (candidate, candidate_count) in zip(
            quietest_keys, candidates.most_common(self._capacity // 4), strict=False
        ):
            if candidate_count <= attempt_count:
                break
            del self.counts[key]
            self.counts[candidate] = TimeSeriesCounters(SITE_COUNTERS, self._ring_sizes)

    def _count_recent_attempts(self, key: K, now: int) -> int:
        """Return the number of attempts for *key* in the last hour, including the current minute."""
        counts = self.counts[key]
        return sum(counts.total(name, now + 60, HOUR_S) for name in ("delivered", "deferred", "failed"))


class TrafficStats:
    """Statistics from all processes.

    Attributes:
        since: The time of the first frame, or 0 if none has arrived.
        gaps: The intervals during which no console was collecting. The last one ends at the first frame.
        all: The overall counters.
        arrivals: Received messages, by the set of queues that their transaction was published to.
        processes: The processes by node and name.
        events: Recent instance events, oldest first.
        timeline: The last day's chart annotations.
        rejections: Recently rejected clients.
    """

    def __init__(self) -> None:
        self.since = 0
        self.gaps: list[list[int]] = [[0, 1 << 60]]
        self.all = TimeSeriesCounters(ALL_COUNTERS, _TOTAL_RINGS)
        self.arrivals: dict[frozenset[str], TimeSeriesCounters] = {}
        self.coverage = CountedIntervals()
        self.processes: dict[tuple[str, str], ProcessStatus] = {}
        self.events: deque[InstanceEvent] = deque(maxlen=500)
        self.timeline = Timeline()
        self.rejections = RejectionTracker()
        self._sites: _TopCounters[str] = _TopCounters(MAX_SITES, _SITE_RINGS)
        self._sources: _TopCounters[tuple[str, str]] = _TopCounters(MAX_SOURCES, _SOURCE_RINGS)

    def add_frame(self, frame: Frame) -> None:
        """Add one second of counters from a process."""
        at, node, name = int(frame["at"]), str(frame["node"]), str(frame["process"])
        if not self.since:
            self.since = at
            self.gaps[-1][1] = at
        previous_status = self.processes.get((node, name))
        if SUPERVISOR_NAME.fullmatch(name) and previous_status is not None and previous_status.pid != int(frame["pid"]):
            self.timeline.add_restart(at, node)
        self.processes[node, name] = ProcessStatus(
            node, name, int(frame["pid"]), at, frame.get("broker"), frame.get("lag_s", 0.0), "stopped" in frame
        )
        self.add_counts(at, frame["counts"])
        self._sites.rebalance(at)
        self._sources.rebalance(at)
        for event_record in frame["notes"]:
            fields = dict(event_record)
            event = str(fields.pop("event"))
            self.events.append(InstanceEvent(at, event, fields))
            self.timeline.add_event(at, event, fields)

    def add_counts(self, at: int, counts: Iterable[Sequence[Any]]) -> None:
        """Add one second of event counts (``Tally.counts``) to the statistics; *at* is their Unix time."""
        totals = [0] * len(ALL_COUNTERS)
        for event, site, source, detail, count in counts:
            if event in REJECTION_EVENTS:
                self.rejections.add(at, source, detail or "A login failed", count)
            elif event == "message.accepted":
                self._count_arrivals(at, frozenset(detail.split()), count)
            if (columns := _COLUMNS_BY_EVENT.get((event, detail == "first"))) is None:
                continue
            increments = [(column, count) for column in columns]
            for column in columns:
                totals[column] += count
            if event == "delivery.parked" and detail == "pause" and site not in self._sites.counts:
                continue  # mail that is paused before its MX lookup names its domain, which is not a site
            if site and (by_site := self._sites.track(site, count, at)) is not None:
                by_site.add_all(at, increments)
                if source and (by_source := self._sources.track((site, source), count, at)) is not None:
                    by_source.add_all(at, increments)
        self.all.add_all(at, list(enumerate(totals)))

    def _count_arrivals(self, at: int, queues: frozenset[str], count: int) -> None:
        if queues not in self.arrivals and len(self.arrivals) < MAX_QUEUE_SETS:
            self.arrivals[queues] = TimeSeriesCounters(("received",), ((HOUR_S, 1),))
        if queues in self.arrivals:
            self.arrivals[queues].add(at, "received", count)

    def sites(self) -> Iterable[str]:
        """Return the names of the busiest sites."""
        return self._sites.counts.keys()

    def site(self, name: str) -> TimeSeriesCounters | None:
        """Return a site's counters, or ``None`` if it is not tracked."""
        return self._sites.counts.get(name)

    def by_site(self) -> dict[str, TimeSeriesCounters]:
        """Return the counters of all tracked sites."""
        return dict(self._sites.counts)

    def add_site(self, name: str) -> TimeSeriesCounters:
        """Start tracking a site and return its counters."""
        return self._sites.counts.setdefault(name, TimeSeriesCounters(SITE_COUNTERS, _SITE_RINGS))

    def by_source(self) -> dict[tuple[str, str], TimeSeriesCounters]:
        """Return the counters of all tracked pairs of site and source IP."""
        return dict(self._sources.counts)

    def add_source(self, site: str, source: str) -> TimeSeriesCounters:
        """Start tracking a source IP for a site and return its counters."""
        return self._sources.counts.setdefault((site, source), TimeSeriesCounters(SITE_COUNTERS, _SOURCE_RINGS))

    def is_unknown(self, start: int, end: int) -> bool:
        """Return whether the whole interval falls in a period when no statistics were collected."""
        return any(since <= start and end <= until for since, until in self.gaps)

    def counts_by_source(self, site: str) -> dict[str, TimeSeriesCounters]:
        """Return a site's counters by source IP."""
        return {source: counts for (name, source), counts in self._sources.counts.items() if name == site}

    def source_addresses(self) -> list[str]:
        """Return the recently used source IPs."""
        return sorted({source for _, source in self._sources.counts})

    def source_counts(self, address: str) -> list[TimeSeriesCounters]:
        """Return a source IP's counters, one set per site."""
        return [counts for (_, source), counts in self._sources.counts.items() if source == address]

    def nodes(self, now: int) -> dict[str, list[ProcessStatus]]:
        """Return the processes of each node, except those that shut down cleanly or stopped reporting long ago."""
        by_node: dict[str, list[ProcessStatus]] = {}
        for key, process in list(self.processes.items()):
            if now - process.seen_at > DROP_AFTER_S:
                del self.processes[key]
            elif not process.has_stopped:
                by_node.setdefault(process.node, []).append(process)
        return by_node

    def max_clock_lag_s(self) -> float:
        """Return the most seconds by which another host's clock may lag behind the local clock."""
        return max([0.0, *(process.lag_s for process in self.processes.values())])


def ratio(counts: TimeSeriesCounters, numerator: str, denominator: str, now: int, seconds: int) -> float | None:
    """Return the ratio of two named counters, or ``None`` if the denominator is zero."""
    total = counts.total(denominator, now, seconds)
    return counts.total(numerator, now, seconds) / total if total else None
