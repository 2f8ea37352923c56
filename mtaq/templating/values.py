"""Type conversions for template values, and the rendering work budget.

Values come from JSON. Forms and CSV files produce only strings, so ``"33"`` is accepted wherever a number is expected.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from mtaq.model.errors import BadMessage

#: The default work budget, in characters processed; about two seconds at worst.
MAX_WORK = 50_000_000
#: The fixed cost of one step, in character equivalents.
STEP_COST = 100

_is_number = re.compile(r"\s*[+-]?[0-9]{1,18}(?:\.[0-9]{1,18})?\s*", re.ASCII).fullmatch

#: Localized prices from spreadsheets: 12,5 or 1.234,50 or 1 234,50 or 1,234.50. Ambiguous ones such as 1,234 do not
#: match.
_is_price = re.compile(
    r"\s*[+-]?(?:(?:[0-9]{1,15}|[0-9]{1,3}(?:[.\s'’][0-9]{3}){1,4}),[0-9]{1,2}|[0-9]{1,3}(?:,[0-9]{3}){1,4}\.[0-9]{1,2})\s*"
).fullmatch


class Undefined:
    """An undefined variable. It propagates through expressions and raises an error when converted to text."""

    __slots__ = ("name",)

    def __init__(self, name: str) -> None:
        self.name = name

    def __bool__(self) -> bool:
        return False


class Html(str):
    """Text that is HTML already, and not escaped again."""

    __slots__ = ()


class WorkLimitExceeded(BadMessage):
    """Rendering exceeded its work budget."""


class RenderContext:
    """The variables and remaining work budget while rendering one text."""

    __slots__ = ("remaining_work", "variables")

    def __init__(self, variables: Mapping[str, Any], max_work: int = MAX_WORK) -> None:
        self.variables = dict(variables)
        self.remaining_work = max_work

    def spend(self, characters: int) -> None:
        """Charge the budget for processing *characters*. Raises ``WorkLimitExceeded`` if it runs out."""
        self.remaining_work -= characters + STEP_COST
        if self.remaining_work < 0:
            raise WorkLimitExceeded("the template produces too much text or takes too many steps")


def to_text(value: Any) -> str:
    """Convert *value* to text. Raises ``BadMessage`` for a missing value, an array or an object."""
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int):
        return str(value)
    if isinstance(value, float):  # no exponent or rounding noise: 3 * 19.99 is 59.97
        return f"{value:.10f}".rstrip("0").rstrip(".")
    if isinstance(value, Undefined):
        raise BadMessage(f"data has no {value.name}")
    raise BadMessage("cannot print an array or object: select a member, or use {foreach}")


def to_number(value: Any) -> int | float | None:
    """Convert *value* to a number, or return ``None``. Missing and empty values are 0."""
    if isinstance(value, int | float):
        return value
    if isinstance(value, Undefined) or value == "":
        return 0
    if not isinstance(value, str):
        return None
    if _is_number(value) is None:
        if _is_price(value) is None:
            return None
        whole, _, cents = value.replace(",", ".").rpartition(".")
        value = "".join(re.findall("[-0-9]", whole)) + "." + cents
    return float(value) if "." in value else int(value)


def is_true(value: Any) -> bool:
    """Return the truth value for ``{if}``: missing, empty, 0 and ``"0"`` are false."""
    return bool(value) and value != "0"


def compare(left: Any, right: Any) -> int:
    """Return -1, 0 or 1, comparing numerically if possible and otherwise as text. Missing values are empty."""
    if isinstance(left, bool) or isinstance(right, bool):
        left, right = is_true(left), is_true(right)
    else:
        numbers = to_number(left), to_number(right)
        left, right = (_to_comparable(left), _to_comparable(right)) if None in numbers else numbers
    return int(left > right) - int(left < right)


def _to_comparable(value: Any) -> str:
    if not value and not isinstance(value, int | float):
        return ""
    return "array" if isinstance(value, list | dict) else to_text(value)
