"""Time series for charts, annotated with events and rule changes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Literal

from mtaq.console.answers import Rates
from mtaq.console.known import Known
from mtaq.console.rings import Counts

HOUR_S, DAY_S = 3600, 86_400

Span = Literal["hour", "day"]
"""The period that a chart covers."""

SPANS: Mapping[Span, tuple[int, int]] = {"hour": (HOUR_S, 60), "day": (DAY_S, 600)}
"""The total duration and step of each period, in seconds."""

_MOST_MARKS = 6


def rates_of(
    counts: Counts, known: Known, now: int, names: Sequence[str], span: Span = "hour", site: str | None = None
) -> Rates:
    """Return the series *names* from *counts*. Steps during which the console was down are ``None``.

    With *site*, annotations for other sites are omitted.
    """
    seconds, step_s = SPANS[span]
    end = now // step_s * step_s
    begin = end - seconds
    # Steps with partial data are still shown.
    unknown = [known.traffic.is_unknown(at, at + step_s) for at in range(begin, end, step_s)]
    series: dict[str, list[int | None]] = {}
    for name in names:
        numbers = counts.series(name, now, seconds, step_s)
        series[name] = [None if missing else number for missing, number in zip(unknown, numbers, strict=True)]
    return Rates(
        starts_at=datetime.fromtimestamp(begin, UTC), step_s=step_s, series=series,
        marks=known.traffic.timeline.marks(begin, 5 * step_s, _MOST_MARKS, site),
    )  # fmt: skip
