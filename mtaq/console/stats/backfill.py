"""Rebuild the statistics that the console missed in the last hour, using the message history.

Statistics are missed because processes count events only while a console is connected, and because a killed console
loses what it has not saved. Each frame (batch of counters) that a process sends states the interval it covers, so the
gaps are known exactly for every process. Other hosts' gaps are filled only if their history is shared.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from mtaq.console.stats.replies import ReplyStats
from mtaq.console.stats.traffic import HOUR_S, TrafficStats
from mtaq.rules.blocking import start_in_thread
from mtaq.runtime.ipc.frames import Frame
from mtaq.storage.history.files import get_process_name, is_copy, list_history_files, parse_line, seek_to_time
from mtaq.storage.history.local import HistoryExchange
from mtaq.storage.history.shared import SETTLE_S
from mtaq.storage.history.writer import file_start_time
from mtaq.telemetry.event_types import (
    DELIVERY_DEFERRED,
    DELIVERY_DELIVERED,
    DELIVERY_FAILED,
    DELIVERY_PARKED,
    MESSAGE_ACCEPTED,
)
from mtaq.telemetry.events import Record
from mtaq.telemetry.tally import ATTEMPT_EVENTS, Tally

#: Processes write their history within this time.
FLUSH_S = 2.0
_CATCH_UP_TIMEOUT_S = 60.0

#: The process, as in ``CountedIntervals``, and the start and end by its clock.
Gap = tuple[str, float, float]

_COUNTED_EVENTS = {
    event.name: event
    for event in (MESSAGE_ACCEPTED, DELIVERY_DELIVERED, DELIVERY_DEFERRED, DELIVERY_FAILED, DELIVERY_PARKED)
}


class Backfill:
    """Fills gaps in the traffic and SMTP reply statistics by reading the message history."""

    def __init__(self, traffic: TrafficStats, replies: ReplyStats, directory: Path, exchange: HistoryExchange) -> None:
        self._traffic = traffic
        self._replies = replies
        self._directory = directory
        self._exchange = exchange
        self._local_node = ""
        self._gap_detected_at: dict[Gap, float] = {}
        self._started_at = replies.live_since = time.time()

    def add_frame(self, frame: Frame) -> None:
        """Record the time interval that a frame (batch of counters) covers, and any gap since the previous frame."""
        coverage, process = self._traffic.coverage, str(frame["process"]).replace(" ", "-")
        if "lag_s" not in frame:
            self._local_node = frame["node"]
        elif self._exchange.includes_other_hosts:
            process += f"@{frame['node']}"
        else:
            return
        counted_until = coverage.counted_until.get(process, coverage.saved_at)
        if frame.get("from", 0) > counted_until:  # older releases do not state the interval
            coverage.missing.append((process, counted_until, frame["from"]))
            self._gap_detected_at[coverage.missing[-1]] = time.time()
        coverage.counted_until[process] = frame.get("until") or frame["at"]

    async def run(self) -> None:
        """Restore the SMTP reply counts, then fill gaps in the statistics as they appear, until cancelled."""
        await asyncio.sleep(FLUSH_S)
        await self._exchange.catch_up(_CATCH_UP_TIMEOUT_S)
        await start_in_thread(self.replay_replies)
        while True:
            await self.fill_gaps(time.time())
            await asyncio.sleep(FLUSH_S / 2)

    def replay_replies(self) -> None:
        """Count the SMTP replies from the hour before the console started. This call blocks."""
        for at, record in self._read_history(None, self._started_at - HOUR_S, self._started_at):
            if record["event"] in ATTEMPT_EVENTS:
                self._replies.add_past(record, at)

    async def fill_gaps(self, now: float) -> None:
        """Count the missed events in each gap whose history is now on disk."""
        coverage = self._traffic.coverage
        for gap in [gap for gap in coverage.missing if self._is_gap_in_history(gap, now)]:
            process, since, until = gap
            counts = await start_in_thread(lambda: self._count_events(process, max(since, now - HOUR_S), until))  # noqa: B023
            for at, rows in counts.items():
                self._traffic.add_counts(at, rows)
            coverage.missing.remove(gap)
            self._gap_detected_at.pop(gap, None)
            has_all_history = self._exchange.includes_other_hosts or len(self._traffic.nodes(int(now))) == 1
            if not coverage.missing and has_all_history:
                self._close_chart_gaps(now)
        # Containers get new names. Forgetting an old one is safe, since only the last hour is ever filled.
        coverage.counted_until = {
            process: until
            for process, until in coverage.counted_until.items()
            if "@" not in process or until > now - 2 * HOUR_S
        }

    def _is_gap_in_history(self, gap: Gap, now: float) -> bool:
        """Return whether the events missed during a gap have been written to the local history files by now."""
        process, _, until = gap
        if not self._exchange.includes_other_hosts or "@" not in process:
            return until <= now - FLUSH_S
        return self._exchange.is_settled and now - self._gap_detected_at.get(gap, self._started_at) >= SETTLE_S

    def _count_events(self, process: str, since: float, until: float) -> dict[int, list[Any]]:
        tallies: defaultdict[int, Tally] = defaultdict(Tally)
        for at, record in self._read_history(process, since, until):
            tallies[int(at)].add(_COUNTED_EVENTS[record["event"]], record)
        return {at: tally.drain()["counts"] for at, tally in sorted(tallies.items())}

    def _close_chart_gaps(self, now: float) -> None:
        paths = list_history_files(self._directory, ["mail"])
        if paths and (oldest_file_start := file_start_time(paths[-1])) is not None:
            known_since = int(max(now - HOUR_S, oldest_file_start.replace(tzinfo=UTC).timestamp()))
            gaps = self._traffic.gaps
            self._traffic.gaps = [[since, min(until, known_since)] for since, until in gaps if since < known_since]

    def _read_history(self, process: str | None, since: float, until: float) -> Iterator[tuple[float, Record]]:
        """Yield the history events in a time interval that count towards the statistics.

        *process* selects the events of one process; ``None`` selects all.
        """
        name, _, node = (process or "").partition("@")
        for path in reversed(list_history_files(self._directory, ["mail"])):
            if process is not None and (name != get_process_name(path) or (node and not is_copy(path))):
                continue
            # Copies come from all hosts, including this one if it has lost its disk.
            node_field = f'"node":"{node or self._local_node}"'.encode() if process and is_copy(path) else b""
            with contextlib.suppress(OSError), path.open("rb") as file:
                seek_to_time(file, f"{datetime.fromtimestamp(since - FLUSH_S, UTC):%Y-%m-%dT%H:%M:%S}".encode())
                for record in filter(None, map(parse_line, (line for line in file if node_field in line))):
                    if record.get("event") in _COUNTED_EVENTS:
                        at = datetime.fromisoformat(record["at"]).timestamp()
                        if at > until + FLUSH_S:
                            break
                        if since <= at < until:
                            yield at, record
