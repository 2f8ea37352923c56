"""A sliding window counter with fixed-size buckets.

One extra bucket is kept, so the count never underestimates but may include events up to 1/12 of the window too old. A
client may use its whole allowance at once; a client with a steady rate gets 12/13 of it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

#: Twelve complete buckets plus the current one.
PARTS = 13

MOST = 2**32 - 1


class Window(NamedTuple):
    """Event counts for the most recent buckets.

    Attributes:
        bucket: Index of the newest bucket: the time divided by the bucket length.
        counts: ``BUCKET_COUNT`` counts, newest first.
    """

    part: int
    counts: Sequence[int]

    @property
    def total(self) -> int:
        """The number of events in the window."""
        return sum(self.counts)

    def at(self, part: int) -> Window:
        """Return the window advanced to *bucket*. It never moves backwards."""
        passed = min(part - self.part, PARTS)
        if passed <= 0:
            return self
        return Window(part, (*(0,) * passed, *self.counts[: PARTS - passed]))

    def with_more(self, count: int = 1) -> Window:
        """Return the window with *count* added to the current bucket."""
        newest, *others = self.counts
        return Window(self.part, (min(newest + count, MOST), *others))

    def parts_until_room(self, limit: int, count: int = 1) -> int:
        """Return how many buckets must expire before *count* more events fit under *limit* (at least 1).

        A count larger than the limit is allowed once the window is empty.
        """
        left = self.total + min(count, limit)
        for passed in range(PARTS):
            if left <= limit:
                return passed
            left -= self.counts[PARTS - 1 - passed]
        return PARTS


EMPTY = Window(0, (0,) * PARTS)
