"""Type conversions for template values, and the rendering work budget.

Values come from JSON. Forms and CSV files produce only strings, so ``"33"`` is accepted wherever a number is expected.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from mtaq.model.errors import BadMessage

#: The default work budget of a message, in characters processed; about two seconds at worst.
MAX_WORK = 50_000_000
#: The fixed cost of one step, in character equivalents.
STEP_COST = 100

_is_number = re.compile(r"\s*[+-]?[0-9]{1,18}(?:\.[0-9]{1,18})?\s*", re.ASCII).fullmatch

#: Localized prices from spreadsheets: 12,5 or 1.234,50 or 1 234,50 or 1,234.50. Ambiguous ones such as 1,234 do not
#: match.
_is_price = re.compile(
    r"\s*[+-]?(?:(?:[0-9]{1,15}|[0-9]{1,3}(?:[.\s'’][0-9]{3}){1,4}),[0-9]{1,2}|[0-9]{1,3}(?:,[0-9]{3}){1,4}\.[0-9]{1,2})\s*"
).fullmatch

#: Zero, and FALSE as spreadsheets export it in some languages.
_is_false = re.compile(r"\s*(?:0|-?0[.,]0+|false|falsch|faux|falso|onwaar)\s*", re.IGNORECASE).fullmatch


class Undefined:
    """An undefined variable. It propagates through expressions and raises an error when converted to text."""

    __slots__ = ("name",)

    def __init__(self, name: str) -> None:
        self.name = name

    def __bool__(self) -> bool:
        return False


class Html(str):
    """A string that already contains HTML and must not be escaped again."""

    __slots__ = ()


class Literal(str):
    """A string written in the template itself, as opposed to one from the data."""

    __slots__ = ()


class WorkLimitExceeded(BadMessage):
    """Rendering exceeded its work budget."""


class WorkBudget:
    """The remaining rendering budget, in characters processed, shared by all templates of one message."""

    __slots__ = ("remaining",)

    def __init__(self, max_work: int = MAX_WORK) -> None:
        self.remaining = max_work

    def spend(self, characters: int) -> None:
        """Deduct the number of characters processed from the budget. Raises ``WorkLimitExceeded`` if it runs out."""
        self.remaining -= max(characters, 0) + STEP_COST
        if self.remaining < 0:
            raise WorkLimitExceeded("the template exceeds the limit on output size or rendering steps")


class RenderContext:
    """The variables for rendering one template, and the work budget of its message."""

    __slots__ = ("is_html", "spend", "variables")

    def __init__(self, variables: Mapping[str, Any], budget: WorkBudget, *, is_html: bool = False) -> None:
        budget.spend(len(variables))
        self.variables = dict(variables)
        self.spend = budget.spend
        self.is_html = is_html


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
        raise BadMessage(f"the template data has no {value.name} variable")
    raise BadMessage("cannot print an array or object: select a member, or use {foreach}")


def to_number(value: Any) -> int | float | None:
    """Convert *value* to a number, or return ``None``. Missing and empty values are 0."""
    if isinstance(value, int | float):
        return value
    if isinstance(value, Undefined) or value == "":
        return 0
    decimal_text = to_decimal_text(value) if isinstance(value, str) else None
    if decimal_text is None:
        return None
    return float(decimal_text) if "." in decimal_text else int(decimal_text)


def to_decimal_text(text: str) -> str | None:
    """Normalize a numeric string to use a decimal point and no thousands separators; ``None`` if not numeric."""
    if _is_number(text) is not None:
        return text.strip()
    if _is_price(text) is None:
        return None
    integer_part, _, cents = text.replace(",", ".").rpartition(".")
    return "".join(re.findall("[-0-9]", integer_part)) + "." + cents.strip()


def to_int(value: Any) -> int:
    """Convert a modifier's argument to an integer. Raises ``BadMessage`` if it is not a number or is too large."""
    number = to_number(value)
    if number is None or abs(number) > 10**9:
        raise BadMessage("the argument must be a whole number")
    return int(number)


def is_true(value: Any) -> bool:
    """Return the truth value for ``{if}``: missing, empty, zero and ``"false"`` (ignoring case) are false."""
    return bool(value) and not (isinstance(value, str) and len(value) < 40 and _is_false(value))


def compare(left: Any, right: Any, *, is_ordering: bool = False) -> int:
    """Return -1, 0 or 1, comparing numerically if possible and otherwise as text. Missing values are empty.

    Raises:
        BadMessage: *is_ordering* is true, and text from the data is compared with a number.
    """
    if isinstance(left, bool) or isinstance(right, bool):
        left, right = is_true(left), is_true(right)
    elif None not in (numbers := (to_number(left), to_number(right))):
        left, right = numbers
    else:
        text, other_operand = (left, right) if numbers[0] is None else (right, left)
        is_numeric_comparison = numbers != (None, None) and _to_comparable(other_operand) != ""
        if is_ordering and is_numeric_comparison and isinstance(text, str) and not isinstance(text, Literal):
            raise BadMessage(f"cannot compare text with a number: {text[:40]!r}")
        left, right = _to_comparable(left), _to_comparable(right)
    return int(left > right) - int(left < right)


def _to_comparable(value: Any) -> str:
    if not value and not isinstance(value, int | float):
        return ""
    return "array" if isinstance(value, list | dict) else to_text(value)
