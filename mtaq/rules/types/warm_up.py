"""Warm up new source IPs with daily sending caps."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Any

from mtaq.config.values import split_list
from mtaq.rules.rule import Row, Rule, RuleType, argument, cli_field, hash_rule_id, nested_field
from mtaq.rules.rule_set import LiveRules
from mtaq.rules.scopes import DeliveryPath, Scope, ScopeTable
from mtaq.rules.values import MAX_ITEMS, parse_count, parse_day

_GROWTH_FACTORS = {"double": 2.0, "steady": 1.5, "gentle": 1.2}


def _parse_steps(text: str) -> tuple[int, ...]:
    return tuple(parse_count(step) for step in split_list(text, ","))


def _parse_factor(text: str) -> float:
    try:
        return _GROWTH_FACTORS[text] if text in _GROWTH_FACTORS else float(text)
    except ValueError:
        raise ValueError(f"{text!r} is not a valid factor; expected a number, 'double', 'steady' or 'gentle'") from None


@dataclass(frozen=True, slots=True, kw_only=True)
class WarmUp(Rule):
    """A schedule of daily message caps for source IPs that have no reputation yet.

    Attributes:
        scope: The source IP or pool, and optionally a domain or site. Each source IP has its own counter, which all
            matching destinations share.
    """

    scope: Scope = nested_field(Scope)
    starts_on: date = cli_field("--starts", "DAY", parse_day, "the first day, in UTC; default: today")
    steps: tuple[int, ...] = cli_field(
        "--steps", "N,N,…", _parse_steps, "message caps for day 1, day 2 and so on; the last one repeats"
    )

    def _validate(self) -> None:
        if self.scope.source is None and self.scope.pool is None:
            raise ValueError("no source given; expected the source IP or pool to warm up")
        steps = self.steps
        if not 1 <= len(steps) <= MAX_ITEMS or any(step < 1 for step in steps[:-1]) or steps[-1] < 0:
            raise ValueError(f"expected 1 to {MAX_ITEMS} positive daily caps; the last one may be 0 for no cap")

    def check_usable(self) -> None:
        """See ``Rule``."""
        if self.expires_at is not None and self.expires_at.date() < self.starts_on:
            raise ValueError("the warm-up would expire before it starts")

    def _compute_id(self) -> str:
        return hash_rule_id("warm-up", self.scope)


@dataclass(frozen=True, slots=True)
class DailyCap:
    """The warm-up cap for one day.

    Attributes:
        messages: The number of messages allowed; at least 1.
        counter: The key of the counter that all processes share. It changes every day.
    """

    messages: int
    counter: bytes


def daily_cap(rules: LiveRules, path: DeliveryPath, *, today: date) -> DailyCap | None:
    """Return the warm-up cap for *today* (UTC), or ``None`` if there is none."""
    if "warm_ups" not in rules.tables:
        return None
    for warm_up in rules.find_matching("warm_ups", path):
        if messages := get_cap_for_day(today, warm_up):
            return DailyCap(messages, f"warm-up:{warm_up.id}:{path.source or ''}:{today}".encode())
        if messages == 0:
            return None
    return None


def get_cap_for_day(today: date, warm_up: WarmUp) -> int | None:
    """Return a warm-up schedule's message cap for one day: 0 if unlimited, or ``None`` before the start date."""
    day = (today - warm_up.starts_on).days
    return warm_up.steps[min(day, len(warm_up.steps) - 1)] if day >= 0 else None


def build_growth_steps(initial_cap: int, factor: float, target: int) -> tuple[int, ...]:
    """Return daily caps that start at *initial_cap* and grow by *factor* until they reach *target*.

    Raises:
        ValueError: The caps do not reach *target* within ``MAX_ITEMS`` days.
    """
    steps = [initial_cap]
    while steps[-1] < target and len(steps) <= MAX_ITEMS:
        steps.append(min(int(steps[-1] * factor), target))
        if steps[-1] <= steps[-2]:
            break
    if initial_cap < 1 or steps[-1] < target or len(steps) > MAX_ITEMS:
        raise ValueError(
            f"a cap of {initial_cap} cannot reach {target} within {MAX_ITEMS} days at a daily growth factor of "
            f"{factor:g}"
        )
    return tuple(steps)


def _convert_arguments(values: dict[str, Any]) -> dict[str, Any]:
    growth_arguments = [values[name] for name in ("first", "growth", "to") if name in values]
    if growth_arguments and "steps" in values:
        raise ValueError("--steps cannot be combined with --first, --growth or --to")
    if "steps" not in values and len(growth_arguments) < 3:
        raise ValueError("expected --steps, or all of --first, --growth and --to")
    steps = values["steps"] if "steps" in values else build_growth_steps(*growth_arguments)
    today = datetime.now(UTC).date()
    return {"starts_on": today} | values | {"steps": (*steps, 0) if "then_unlimited" in values else steps}


def _format_row(warm_up: WarmUp) -> Row:
    today = get_cap_for_day(datetime.now(UTC).date(), warm_up)
    return {
        **warm_up.scope.row(),
        "starts": str(warm_up.starts_on),
        "steps": ",".join(map(str, warm_up.steps[:6])) + (",…" if len(warm_up.steps) > 6 else ""),
        "today": str(today) if today else "no cap",
    }


RuleType(
    name="warm_ups",
    rule_class=WarmUp,
    table=ScopeTable,
    command="warm-up",
    add_help="gradually raise the daily volume of a new source IP, or of each IP in a pool",
    singular_name="warm-up",
    empty_text="no warm-up schedules",
    row=_format_row,
    arguments={
        "first": argument("--first", "N", parse_count, "the cap on the first day (instead of --steps)"),
        "growth": argument(
            "--growth",
            "FACTOR",
            _parse_factor,
            "the daily growth factor: a number, or a preset: double (2), steady (1.5) or gentle (1.2)",
        ),
        "to": argument("--to", "N", parse_count, "the final daily cap"),
        "then_unlimited": argument(
            "--then-unlimited", "", None, "remove the cap after the last step", action="store_true"
        ),
    },
    convert_arguments=_convert_arguments,
)
