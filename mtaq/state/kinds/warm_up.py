"""Warm up new source IPs with daily sending caps."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Any

from mtaq.config.values import split
from mtaq.state.control import LiveControl
from mtaq.state.entry import Entry, Kind, Row, argument, digest, part, typed
from mtaq.state.scopes import Scope, ScopeTable, Way
from mtaq.state.values import MOST_ITEMS, parse_count, parse_day

_GROWTH = {"double": 2.0, "steady": 1.5, "gentle": 1.2}


def _steps(text: str) -> tuple[int, ...]:
    return tuple(parse_count(step) for step in split(text, ","))


def _factor(text: str) -> float:
    try:
        return _GROWTH[text] if text in _GROWTH else float(text)
    except ValueError:
        raise ValueError(f"{text!r} is not a growth factor; expected a number, double, steady or gentle") from None


@dataclass(frozen=True, slots=True, kw_only=True)
class WarmUp(Entry):
    """A schedule of daily message caps for source IPs that have no reputation yet.

    Attributes:
        scope: The source IP or pool, and optionally a domain or site. Each source IP has its own counter, which all
            matching destinations share.
    """

    scope: Scope = part(Scope)
    starts_on: date = typed("--starts", "DAY", parse_day, "the first day, in UTC; default: today")
    steps: tuple[int, ...] = typed(
        "--steps", "N,N,…", _steps, "message caps for day 1, day 2 and so on; the last one repeats"
    )

    def _check(self) -> None:
        if self.scope.source is None and self.scope.pool is None:
            raise ValueError("no source given; expected the source IP or pool to warm up")
        steps = self.steps
        if not 1 <= len(steps) <= MOST_ITEMS or any(step < 1 for step in steps[:-1]) or steps[-1] < 0:
            raise ValueError(f"expected 1 to {MOST_ITEMS} daily caps above 0; only the last may be 0 (no cap)")

    def _id(self) -> str:
        return digest("warm-up", self.scope)


@dataclass(frozen=True, slots=True)
class DailyCap:
    """The warm-up cap for one day.

    Attributes:
        messages: The number of messages allowed; at least 1.
        counter: The key of the counter that all processes share. It changes every day.
    """

    messages: int
    counter: bytes


def daily_cap(control: LiveControl, way: Way, *, today: date) -> DailyCap | None:
    """Return the warm-up cap for *today* (UTC), or ``None`` if there is none."""
    if "warm_ups" not in control.tables:
        return None
    for warm_up in control.holding("warm_ups", way):
        if messages := messages_on(today, warm_up):
            return DailyCap(messages, f"warm-up:{warm_up.id}:{way.source or ''}:{today}".encode())
        if messages == 0:
            return None
    return None


def messages_on(today: date, warm_up: WarmUp) -> int | None:
    """Return the cap of *warm_up* for *today*: 0 if unlimited, or ``None`` before the start date."""
    day = (today - warm_up.starts_on).days
    return warm_up.steps[min(day, len(warm_up.steps) - 1)] if day >= 0 else None


def growth(first: int, factor: float, most: int) -> tuple[int, ...]:
    """Return daily caps that start at *first* and grow by *factor* until they reach *target*.

    Raises:
        ValueError: The caps do not reach *target* within ``MAX_ITEMS`` days.
    """
    steps = [first]
    while steps[-1] < most and len(steps) <= MOST_ITEMS:
        steps.append(min(int(steps[-1] * factor), most))
        if steps[-1] <= steps[-2]:
            break
    if first < 1 or steps[-1] < most or len(steps) > MOST_ITEMS:
        raise ValueError(f"{first} does not grow to {most} within {MOST_ITEMS} days at a daily factor of {factor:g}")
    return tuple(steps)


def _read(values: dict[str, Any]) -> dict[str, Any]:
    grown = [values[name] for name in ("first", "growth", "to") if name in values]
    if grown and "steps" in values:
        raise ValueError("--steps cannot be combined with --first, --growth or --to")
    if "steps" not in values and len(grown) < 3:
        raise ValueError("expected --steps, or all of --first, --growth and --to")
    steps = values["steps"] if "steps" in values else growth(*grown)
    today = datetime.now(UTC).date()
    return {"starts_on": today} | values | {"steps": (*steps, 0) if "then_unlimited" in values else steps}


def _row(warm_up: WarmUp) -> Row:
    today = messages_on(datetime.now(UTC).date(), warm_up)
    return {
        **warm_up.scope.row(),
        "starts": str(warm_up.starts_on),
        "steps": ",".join(map(str, warm_up.steps[:6])) + (",…" if len(warm_up.steps) > 6 else ""),
        "today": str(today) if today else "no cap",
    }


Kind(
    name="warm_ups",
    entry=WarmUp,
    table=ScopeTable,
    verb="warm-up",
    adding="gradually raise the daily volume of a new source IP, or of each IP in a pool",
    one="warm-up",
    nothing="no warm-up schedules",
    row=_row,
    arguments={
        "first": argument("--first", "N", parse_count, "the cap on the first day (instead of --steps)"),
        "growth": argument(
            "--growth", "FACTOR", _factor, "the daily growth factor: a number, double, steady (1.5) or gentle (1.2)"
        ),
        "to": argument("--to", "N", parse_count, "the final daily cap"),
        "then_unlimited": argument(
            "--then-unlimited", "", None, "remove the cap after the last step", action="store_true"
        ),
    },
    read=_read,
)
