"""A sliding window counter with fixed-size buckets.

One extra bucket is kept, so the count never underestimates but may include events that left the window up to 1/12 of
its length ago. A client may use its whole allowance at once; a client with a steady rate gets 12/13 of it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

#: Twelve complete buckets plus the current one.
BUCKET_COUNT = 13

MAX_COUNT = 2**32 - 1


class SlidingWindow(NamedTuple):
    """Event counts for the most recent buckets.

    Attributes:
        bucket: Index of the newest bucket: the time divided by the bucket length.
        counts: ``BUCKET_COUNT`` counts, newest first.
    """

    bucket: int
    counts: Sequence[int]

    @property
    def total(self) -> int:
        """The number of events in the window."""
        return sum(self.counts)

    def advance_to(self, bucket: int) -> SlidingWindow:
        """Return a copy of the window, moved forward to the given bucket index. It never moves backwards."""
        elapsed_buckets = min(bucket - self.bucket, BUCKET_COUNT)
        if elapsed_buckets <= 0:
            return self
        return SlidingWindow(bucket, (*(0,) * elapsed_buckets, *self.counts[: BUCKET_COUNT - elapsed_buckets]))

    def add(self, count: int = 1) -> SlidingWindow:
        """Return the window with *count* added to the current bucket."""
        newest_count, *older_counts = self.counts
        return SlidingWindow(self.bucket, (min(newest_count + count, MAX_COUNT), *older_counts))

    def buckets_until_allowed(self, limit: int, count: int = 1) -> int:
        """Return how long to wait until the limit allows *count* more events, as a number of bucket intervals.

        *limit* must be at least 1. A count larger than the limit is allowed once the window is empty.
        """
        total = self.total + min(count, limit)
        for elapsed_buckets in range(BUCKET_COUNT):
            if total <= limit:
                return elapsed_buckets
            total -= self.counts[BUCKET_COUNT - 1 - elapsed_buckets]
        return BUCKET_COUNT
