# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Times as the JSON writes them, UTC, ``YYYY-MM-DD HH:MM:SS``; and durations as people read them."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from math import floor
from typing import Final

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def format_time(moment: datetime) -> str:
    """Return *moment* (timezone-aware) in UTC, to the second."""
    # Far from 1970 a float has no room for microseconds, and may have been rounded up to the next second.
    return _second_text(floor(moment.timestamp() - moment.microsecond / 1e6 + 0.5))


@lru_cache(maxsize=4)
def _second_text(seconds: int) -> str:
    # Busy servers write the same one hundreds of times.
    return (_EPOCH + timedelta(seconds=seconds)).isoformat(" ", "seconds")[:19]


def parse_time(text: str) -> datetime:
    """
    Read a time of the JSON.

    Raises:
        ValueError: *text* has another form; ISO 8601's ``T``, fractions and offsets are understood too.
    """
    moment = datetime.fromisoformat(text.strip())
    try:
        return moment.replace(tzinfo=UTC) if moment.tzinfo is None else moment.astimezone(UTC)
    except OverflowError as error:
        raise ValueError(f"{text} is beyond the years 1 to 9999 in UTC") from error


def duration_text(seconds: float) -> str:
    """Return how long something takes, in at most two units: ``9 ms``, ``1.2 s``, ``4 min 11 s``, ``3 d 2 h``."""
    if seconds < 0.95:
        return f"{seconds * 1000:.0f} ms" if seconds else "0 s"
    if seconds < 9.95:
        return f"{seconds:.1f} s".replace(".0 s", " s")
    left = round(seconds)
    names = (("d", 86_400), ("h", 3600), ("min", 60), ("s", 1))
    first = next(place for place, (_, length) in enumerate(names) if left >= length)
    parts = []
    for name, length in names[first : first + 2]:
        number, left = divmod(left, length)
        if number:
            parts.append(f"{number} {name}")
    return " ".join(parts)


#: The clock of the services: the time of day in UTC.
utc_now: Final = partial(datetime.now, UTC)
