"""Time series for charts, annotated with events and rule changes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Literal

from mtaq.console.schemas.common import Rates
from mtaq.console.snapshot import ConsoleState
from mtaq.console.stats.rings import TimeSeriesCounters

HOUR_S, DAY_S = 3600, 86_400

Span = Literal["hour", "day"]
"""The period that a chart covers."""

SPANS: Mapping[Span, tuple[int, int]] = {"hour": (HOUR_S, 60), "day": (DAY_S, 600)}
"""The total duration and step of each period, in seconds."""

_MAX_MARKS = 6


def build_rates(
    counts: TimeSeriesCounters,
    state: ConsoleState,
    now: int,
    names: Sequence[str],
    span: Span = "hour",
    site: str | None = None,
) -> Rates:
    """Return a time series for each named counter. Time steps during which the console was down are ``None``.

    With *site*, annotations for other sites are omitted.
    """
    seconds, step_s = SPANS[span]
    end = now // step_s * step_s
    start = end - seconds
    # Steps with partial data are still shown.
    unknown_steps = [state.traffic.is_unknown(at, at + step_s) for at in range(start, end, step_s)]
    series: dict[str, list[int | None]] = {}
    for name in names:
        values = counts.series(name, now, seconds, step_s)
        series[name] = [None if is_unknown else count for is_unknown, count in zip(unknown_steps, values, strict=True)]
    return Rates(
        starts_at=datetime.fromtimestamp(start, UTC), step_s=step_s, series=series,
        marks=state.traffic.timeline.marks(start, 5 * step_s, _MAX_MARKS, site),
    )  # fmt: skip
