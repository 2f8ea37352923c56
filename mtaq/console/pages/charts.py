"""Responsive SVG charts.

Horizontal positions are percentages, so lines stretch to any screen width while text does not. JavaScript adds only the
hover cursor, and reads its values from the table below each chart.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import pairwise
from typing import NamedTuple

from mtaq.console.formatting import format_duration, format_short_number, format_time
from mtaq.console.schemas.common import Rates
from mtaq.console.schemas.traffic import DueBucket

#: Chart dimensions in viewBox units.
RATES_HEIGHT, SHARES_HEIGHT, SPARK_WIDTH, SPARK_HEIGHT = 172, 48, 120, 20


#: The minimum length of the time axis.
MIN_STEPS = 15


class Tick(NamedTuple):
    """A grid line or time label. Minor ticks are hidden on small screens."""

    at: float
    text: str
    is_minor: bool = False


class EventMarker(NamedTuple):
    """A labelled vertical line for an event, positioned as a percentage of the width."""

    at: float
    text: str
    anchor: str


@dataclass(frozen=True, slots=True)
class Series:
    """One data series of a chart.

    Attributes:
        name: The legend label.
        state: The colour: ``gone``, ``later``, ``held``, ``lost`` or ``plain``.
        values: One value per time step; ``None`` leaves a gap.
        is_dashed: Whether the line is dashed.
    """

    name: str
    state: str
    values: Sequence[float | None]
    is_dashed: bool = False


@dataclass(frozen=True, slots=True)
class Chart:
    """A line chart of rates, with stacked bars of deferral and failure rates below it.

    Attributes:
        first: The start of the first time step.
        step: The duration of each step.
        rates: The series drawn as lines.
        shares: The series of fractions drawn as stacked bars.
        events: The time and label of each annotation.
    """

    first: datetime
    step: timedelta
    rates: Sequence[Series]
    shares: Sequence[Series] = ()
    events: Sequence[tuple[datetime, str]] = ()
    top: float = field(init=False)
    share_top: float = field(init=False)

    def __post_init__(self) -> None:
        values = [value for series in self.rates for value in series.values if value is not None]
        object.__setattr__(self, "top", round_up(max(values, default=0)))
        sums = [sum(filter(None, values)) for values in zip(*(series.values for series in self.shares), strict=True)]
        object.__setattr__(self, "share_top", min(max(round_up(max(sums, default=0) * 100), 5), 100) / 100)

    @property
    def steps(self) -> int:
        """The number of time steps."""
        return max((len(rate.values) for rate in self.rates), default=0)

    @property
    def period(self) -> str:
        """A label for the period covered."""
        seconds = self.steps * self.step.total_seconds()
        return {3600: "Last hour", 86_400: "Last day"}.get(int(seconds), f"Last {format_duration(seconds)}")

    def line(self, series: Series) -> str:
        """Return the SVG path of a line, with x coordinates from 0 to 100."""
        return build_line_path(series.values, self.top, width=100, height=RATES_HEIGHT)

    def area(self, series: Series) -> str:
        """Return the path of the area below a line."""
        return build_area_path(series.values, self.top, width=100, height=RATES_HEIGHT)

    def rules(self) -> list[Tick]:
        """Return the horizontal grid lines."""
        return [
            Tick(RATES_HEIGHT * (1 - fraction), format_short_number(self.top * fraction)) for fraction in (1, 0.5, 0)
        ]

    def columns(self) -> list[tuple[str, float, float, float, float]]:
        """Return the stacked bars as (state, left, top, width, height)."""
        width = 100 / max(self.steps, 1)
        bars = []
        for index in range(self.steps):
            stacked_height = 0.0
            for share in reversed(self.shares):
                height = (share.values[index] or 0) / self.share_top * SHARES_HEIGHT
                if height > 0:
                    top = SHARES_HEIGHT - stacked_height - height
                    bars.append((share.state, index * width + width * 0.08, max(top, 0), width * 0.84, height))
                    stacked_height += height
        return bars

    def times(self) -> list[Tick]:
        """Return the labels of the time axis, at round intervals."""
        duration = self.step * self.steps
        interval = next(
            (tick_interval for tick_interval in _TICK_INTERVALS if duration / tick_interval <= 6), _TICK_INTERVALS[-1]
        )
        start_s, interval_s = self.first.timestamp(), interval.total_seconds()
        ticks = []
        moment_s = math.ceil(start_s / interval_s) * interval_s
        while moment_s <= start_s + duration.total_seconds():
            at = (moment_s - start_s) / max(duration.total_seconds(), 1) * 100
            if 4 <= at <= 97:
                text = format_time(datetime.fromtimestamp(moment_s, tz=self.first.tzinfo))
                ticks.append(Tick(at, text, round(moment_s / interval_s) % 2 == 1))
            moment_s += interval_s
        return ticks

    def marks(self) -> list[EventMarker]:
        """Return the annotations within the chart's period. If labels would overlap, the newest wins."""
        duration = self.step * self.steps
        marks: list[EventMarker] = []
        occupied_ranges: list[tuple[float, float]] = []
        for timestamp, text in reversed(self.events):
            at = (timestamp - self.first) / duration * 100 if duration else -1
            if 0 <= at <= 100:
                label, is_left_half = f"{format_time(timestamp)} {text}", at < 55
                width = len(label) * _CHAR_WIDTH
                start, end = (at, at + width) if is_left_half else (at - width, at)
                if any(start < other_end and other_start < end for other_start, other_end in occupied_ranges):
                    label = ""  # still listed in the table
                else:
                    occupied_ranges.append((start, end))
                marks.append(EventMarker(at, label, "start" if is_left_half else "end"))
        return marks[::-1]

    def changes(self) -> list[str]:
        """Return the annotation text for each step, or an empty list if there are no annotations."""
        labels: list[list[str]] = [[] for _ in range(self.steps)]
        for timestamp, text in self.events:
            index = int((timestamp - self.first) / self.step)
            if 0 <= index < self.steps:
                labels[index].append(f"{format_time(timestamp)} {text}")
        return [", ".join(texts) for texts in labels] if any(labels) else []

    def rows(self) -> list[tuple[str, list[float | None], list[float | None]]]:
        """Return the chart as a table, with one row per step: its time, rates and fractions."""
        return [
            (
                format_time(self.first + index * self.step),
                [series.values[index] for series in self.rates],
                [series.values[index] for series in self.shares],
            )
            for index in range(self.steps)
        ]


#: The approximate width of a character, as a percentage of the chart width.
_CHAR_WIDTH = 1.1


def _trim_leading_gap(rates: Rates) -> Rates:
    """Drop the empty time steps at the start of a chart, but keep at least ``MIN_STEPS``."""
    steps = max(map(len, rates.series.values()), default=0)
    leading_gap_steps = min((_count_leading_gaps(values) for values in rates.series.values()), default=0)
    skipped_steps = max(min(leading_gap_steps, steps - MIN_STEPS), 0)
    start = rates.starts_at + timedelta(seconds=skipped_steps * rates.step_s)
    return rates.model_copy(
        update={"starts_at": start, "series": {name: values[skipped_steps:] for name, values in rates.series.items()}}
    )


def _count_leading_gaps(values: Sequence[int | None]) -> int:
    return next((index for index, value in enumerate(values) if value is not None), len(values))


def build_traffic_chart(rates: Rates) -> Chart:
    """Chart messages received and delivered per minute, with deferral and failure rates."""
    rates = _trim_leading_gap(rates)
    received_rates, delivered_rates = (
        _compute_rate_per_minute(rates, "received"),
        _compute_rate_per_minute(rates, "delivered"),
    )
    lines = [Series("Delivered", "gone", delivered_rates), Series("Received", "plain", received_rates, is_dashed=True)]
    return _build_chart(rates, lines)


def build_site_traffic_chart(rates: Rates) -> Chart:
    """Chart a site's deliveries per minute, with held messages stacked on top."""
    rates = _trim_leading_gap(rates)
    delivered_rates, held_rates = _compute_rate_per_minute(rates, "delivered"), _compute_rate_per_minute(rates, "held")
    lines = [Series("Delivered", "gone", delivered_rates)]
    if any(held_rates):
        stacked_rates = [
            None if delivered_rate is None else delivered_rate + (held_rate or 0)
            for delivered_rate, held_rate in zip(delivered_rates, held_rates, strict=True)
        ]
        lines.append(Series("Held", "held", stacked_rates, is_dashed=True))
    return _build_chart(rates, lines)


def _compute_rate_per_minute(rates: Rates, name: str) -> list[float | None]:
    minutes = rates.step_s / 60
    values = rates.series.get(name) or [None] * max(map(len, rates.series.values()), default=0)
    return [None if value is None else value / minutes for value in values]


def _compute_shares(rates: Rates) -> list[Series]:
    """Return the deferred and failed fractions of attempts; ``None`` for steps without attempts."""
    names = ("delivered", "deferred", "failed")
    counts_by_outcome = [[value or 0 for value in rates.series.get(name, ())] for name in names]
    if not all(counts_by_outcome):
        return []
    attempt_totals = [sum(values) for values in zip(*counts_by_outcome, strict=True)]
    return [
        Series(
            name, tone, [value / total if total else None for value, total in zip(values, attempt_totals, strict=True)]
        )
        for name, tone, values in (
            ("deferred", "later", counts_by_outcome[1]),
            ("failed", "lost", counts_by_outcome[2]),
        )
    ]


def _build_chart(rates: Rates, lines: Sequence[Series]) -> Chart:
    events = [(mark.at, mark.text) for mark in rates.marks]
    return Chart(rates.starts_at, timedelta(seconds=rates.step_s), lines, _compute_shares(rates), events)


class WaitingColumn(NamedTuple):
    """A column of the retry schedule chart: its label, total and stacked parts."""

    text: str
    total: int
    parts: list[tuple[str, int]]


def build_due_columns(buckets: Sequence[DueBucket]) -> list[WaitingColumn]:
    """Return the retry schedule's columns, split into deferred, held and scheduled messages."""
    return [
        WaitingColumn(
            "later" if bucket.within_s is None else " ".join(format_duration(bucket.within_s).split()[:2]),
            bucket.later + bucket.held + bucket.scheduled,
            [("later", bucket.later), ("held", bucket.held), ("plain", bucket.scheduled)],
        )
        for bucket in buckets
    ]


_TICK_INTERVALS = tuple(timedelta(minutes=minutes) for minutes in (1, 2, 5, 15, 30, 60, 240, 1440))


def round_up(value: float) -> float:
    """Round a value up for use as an axis maximum: at least 2, and with a round number at the axis midpoint."""
    if value <= 2:
        return 2
    magnitude: float = 10 ** math.floor(math.log10(value))
    return next(step * magnitude for step in (1, 2, 3, 4, 5, 6, 8, 10) if step * magnitude >= value)


def build_line_path(values: Sequence[float | None], top: float, *, width: float, height: float) -> str:
    """Return the SVG path of a line through *values*, with gaps for ``None``."""
    parts, is_drawing, points = [], False, _scale_to_points(values, top, width, height)
    for (x, y), (_, next_y) in pairwise([*points, (width, None)]):
        if y is not None:
            parts.append(f"{'L' if is_drawing else 'M'}{x:.4g} {y:.4g}")
            if not is_drawing and next_y is None:  # draw an isolated point as a dash
                parts.append(f"h{'-' if x >= width else ''}{width / len(points):.4g}")
        is_drawing = y is not None
    return "".join(parts)


def build_area_path(values: Sequence[float | None], top: float, *, width: float, height: float) -> str:
    """Return the SVG path of the filled area between a line and the x-axis."""
    parts, previous_y = [], None
    for x, y in [*_scale_to_points(values, top, width, height), (width, None)]:
        if y is None:
            if previous_y is not None:
                parts.append(f"V{height}Z")
        elif previous_y is None:
            parts.append(f"M{x:.4g} {height}V{y:.4g}")
        else:
            parts.append(f"L{x:.4g} {y:.4g}")
        previous_y = y
    return "".join(parts)


def _scale_to_points(
    values: Sequence[float | None], top: float, width: float, height: float
) -> list[tuple[float, float | None]]:
    step = width / max(len(values) - 1, 1)
    return [
        (index * step, None if value is None else height * (1 - min(value / (top or 1), 1)))
        for index, value in enumerate(values)
    ]


class Sparkline(NamedTuple):
    """The SVG paths of a sparkline."""

    line: str
    area: str


def build_sparkline(values: Sequence[float | None]) -> Sparkline:
    """Draw a sparkline scaled to the largest of *values*."""
    if len(values) > _MAX_POINTS:  # downsample
        values = [_compute_mean(values[index : index + 2]) for index in range(0, len(values), 2)]
    top = max((value for value in values if value is not None), default=0) or 1
    top *= 1.15  # headroom, so the line is not clipped
    size = {"width": SPARK_WIDTH, "height": SPARK_HEIGHT}
    line = build_line_path(values, top, **size)
    if line.count("M") == 1 and None not in values:  # without gaps, the area can reuse the line's path
        return Sparkline(line, f"{line}V{SPARK_HEIGHT}H0Z")
    return Sparkline(line, build_area_path(values, top, **size))


_MAX_POINTS = 40


def _compute_mean(values: Sequence[float | None]) -> float | None:
    known_values = [value for value in values if value is not None]
    return sum(known_values) / len(known_values) if known_values else None
