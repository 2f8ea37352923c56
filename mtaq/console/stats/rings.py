"""Fixed-size ring buffers of counters over time."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence


class RingBuffer:
    """A ring buffer of time buckets, each holding several counters.

    Attributes:
        step_s: The duration of a bucket.
        steps: The number of buckets.
        values: The counters, stored bucket by bucket.
        newest: The latest bucket that was written or read.
    """

    def __init__(self, steps: int, step_s: int, columns: int) -> None:
        self.steps = steps
        self.step_s = step_s
        self._column_count = columns
        self.values = array("I", bytes(4 * steps * columns))
        self.newest = 0

    def add(self, at: int, increments: Iterable[tuple[int, int]]) -> None:
        """Increment counters, given as (column, amount) pairs, in the bucket for a Unix time.

        Times before the oldest bucket are ignored.
        """
        step = at // self.step_s
        if step > self.newest:
            self._advance_to(step)
        if step > self.newest - self.steps:
            values, offset = self.values, step % self.steps * self._column_count
            for column, amount in increments:
                values[offset + column] += amount

    def _advance_to(self, step: int) -> None:
        if step <= self.newest:
            return
        empty_row = array("I", bytes(4 * self._column_count))
        for bucket in range(max(self.newest + 1, step - self.steps + 1), step + 1):
            offset = bucket % self.steps * self._column_count
            self.values[offset : offset + self._column_count] = empty_row
        self.newest = step

    def last(self, column: int, now: int, steps: int | None = None) -> list[int]:
        """Return the values of the last *steps* complete buckets, oldest first."""
        self._advance_to(now // self.step_s)
        end, count = now // self.step_s, min(steps or self.steps - 1, self.steps - 1)
        return [self.values[bucket % self.steps * self._column_count + column] for bucket in range(end - count, end)]

    def current(self, column: int) -> int:
        """Return the value of the current, incomplete bucket."""
        return self.values[self.newest % self.steps * self._column_count + column]

    def total(self, column: int, now: int, seconds: int) -> int:
        """Return a counter's sum over the last *seconds* seconds, counting only complete buckets."""
        return sum(self.last(column, now, seconds // self.step_s))


class TimeSeriesCounters:
    """Named counters, kept at several time resolutions.

    Attributes:
        rings: The ring buffers, finest resolution first.
    """

    def __init__(self, names: Sequence[str], rings: Sequence[tuple[int, int]]) -> None:
        """Create the counters. *rings* lists (bucket count, bucket seconds) pairs, finest first."""
        self._column_by_name = {name: column for column, name in enumerate(names)}
        # Add one bucket for the current, incomplete interval.
        self.rings = [RingBuffer(steps + 1, step_s, len(names)) for steps, step_s in rings]

    def add(self, at: int, name: str, amount: int = 1) -> None:
        """Increment the counter *name* by *amount*."""
        self.add_all(at, ((self._column_by_name[name], amount),))

    def add_all(self, at: int, increments: Sequence[tuple[int, int]]) -> None:
        """Increment several counters, given as (column, amount) pairs."""
        for ring in self.rings:
            ring.add(at, increments)

    def total(self, name: str, now: int, seconds: int) -> int:
        """Return the named counter's total over the last *seconds* seconds."""
        return self._select_ring(seconds).total(self._column_by_name[name], now, seconds)

    def total_until_now(self, name: str, now: int, seconds: int) -> int:
        """Like ``total``, but including the current, incomplete bucket."""
        ring, column = self._select_ring(seconds), self._column_by_name[name]
        return ring.total(column, now, seconds) + ring.current(column)

    def series(self, name: str, now: int, seconds: int, step_s: int) -> list[int]:
        """Return a counter's recent values as a time series, oldest first.

        *seconds* is the length of the series, and *step_s* is the interval that each value covers.
        """
        rings = reversed(self.rings)  # prefer the coarsest ring, which has the fewest values
        candidates = (ring for ring in rings if ring.steps * ring.step_s > seconds and ring.step_s <= step_s)
        ring = next(candidates, self.rings[-1])
        values = ring.last(self._column_by_name[name], now // step_s * step_s, seconds // ring.step_s)
        buckets_per_step = step_s // ring.step_s
        return (
            [sum(values[offset : offset + buckets_per_step]) for offset in range(0, len(values), buckets_per_step)]
            if buckets_per_step > 1
            else values
        )

    def _select_ring(self, seconds: int) -> RingBuffer:
        return next((ring for ring in self.rings if ring.steps * ring.step_s > seconds), self.rings[-1])
