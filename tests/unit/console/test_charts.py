"""Number formatting and chart drawing."""

from __future__ import annotations

import pytest

from mtaq.console import formatting
from mtaq.console.pages.charts import build_area_path, build_line_path, round_up


@pytest.mark.parametrize(
    ("part", "text"), [(None, "–"), (1, "100 %"), (0.9999, "99.9 %"), (0.0001, "0.1 %"), (0.31, "31 %")]
)
def test_percentage_is_never_rounded_to_0_or_100(part: float | None, text: str) -> None:
    assert formatting.format_percent(part) == text


def test_missing_values_leave_a_gap_in_the_line() -> None:
    line = build_line_path([1, 1, None, 1, 1], 2, width=100, height=100)
    assert line.count("M") == 2
    assert "h" in build_line_path([None, 1, None], 2, width=100, height=100)
    assert build_area_path([1, 1, None, 1, 1], 2, width=100, height=100).count("Z") == 2


@pytest.mark.parametrize(("value", "top"), [(0, 2), (3, 3), (18_400, 20_000), (61, 80)])
def test_axis_maximum_is_rounded_up(value: float, top: float) -> None:
    assert round_up(value) == top
