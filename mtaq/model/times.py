# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""JSON timestamps (``YYYY-MM-DD HH:MM:SS`` in UTC) and human-readable durations."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from math import floor
from typing import Final

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def format_time(timestamp: datetime) -> str:
    """Format a timezone-aware *timestamp* in UTC, truncated to the second."""
    # Far from 1970, a float loses microsecond precision and may round up to the next second.
    return _format_unix_time(floor(timestamp.timestamp() - timestamp.microsecond / 1e6 + 0.5))


@lru_cache(maxsize=4)
def _format_unix_time(seconds: int) -> str:
    # Cached because a busy server formats the same second hundreds of times.
    return (_EPOCH + timedelta(seconds=seconds)).isoformat(" ", "seconds")[:19]


def to_unix_ms(timestamp: datetime) -> int:
    """Return a time in whole Unix milliseconds."""
    return round(timestamp.timestamp() * 1_000_000) // 1000


def parse_time(text: str) -> datetime:
    """Parse a JSON timestamp. ISO 8601's ``T``, fractions and offsets are accepted too.

    Raises:
        ValueError: *text* is not a valid timestamp.
    """
    timestamp = datetime.fromisoformat(text.strip())
    try:
        return timestamp.replace(tzinfo=UTC) if timestamp.tzinfo is None else timestamp.astimezone(UTC)
    except OverflowError as error:
        raise ValueError(f"{text} is out of range: the year in UTC must be 1 to 9999") from error


def humanize_duration(seconds: float) -> str:
    """Format a duration in at most two units: ``9 ms``, ``1.2 s``, ``4 min 11 s``, ``3 d 2 h``."""
    if seconds < 0.95:
        return f"{seconds * 1000:.0f} ms" if seconds else "0 s"
    if seconds < 9.95:
        return f"{seconds:.1f} s".replace(".0 s", " s")
    remaining_s = round(seconds)
    units = (("d", 86_400), ("h", 3600), ("min", 60), ("s", 1))
    largest_unit_index = next(index for index, (_, unit_s) in enumerate(units) if remaining_s >= unit_s)
    parts = []
    for name, unit_s in units[largest_unit_index : largest_unit_index + 2]:
        count, remaining_s = divmod(remaining_s, unit_s)
        if count:
            parts.append(f"{count} {name}")
    return " ".join(parts)


#: The services' wall clock, in UTC.
utc_now: Final = partial(datetime.now, UTC)
