"""The ``number_format`` and ``date_format`` modifiers, for values from JSON, forms and spreadsheets."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from decimal import ROUND_HALF_UP, Context, Decimal
from typing import Any

from mtaq.model.errors import BadMessage
from mtaq.templating.values import RenderContext, to_decimal_text, to_int, to_text

_ROUNDING_CONTEXT = Context(prec=80, rounding=ROUND_HALF_UP)

_GERMAN_DATE = re.compile(r"\A([0-9]{1,2})\.([0-9]{1,2})\.([0-9]{4})\b")
_is_compact_date = re.compile(r"(?:19|2[01])[0-9]{6}(?:[0-9]{6})?").fullmatch
_is_numeric = re.compile(r"[0-9]{1,14}(?:[.,][0-9]{1,20})?").fullmatch
#: Spreadsheets count days from this date. The range covers 1927 to 2119.
_SPREADSHEET_EPOCH = datetime(1899, 12, 30, tzinfo=UTC)
_SPREADSHEET_DAYS = range(10_000, 80_000)
#: Unix times in seconds from 1973 on; larger ones are in milliseconds.
_UNIX_SECONDS = range(10**8, 10**11)


def format_number(
    context: RenderContext, value: Any, decimals: Any = None, decimal_point: Any = ".", thousands_separator: Any = ""
) -> str:
    """Format a number, rounding halves away from zero as on an invoice. An empty value stays empty."""
    text = to_text(value)
    if not text.strip():
        return ""
    decimal_text = to_decimal_text(text)
    if decimal_text is None:
        raise BadMessage("number_format: the value is not a number")
    if decimals is None:
        return text
    number = Decimal(decimal_text).quantize(
        Decimal(10) ** -min(max(to_int(decimals), 0), 20), context=_ROUNDING_CONTEXT
    )
    formatted_number = f"{number or number.copy_abs():,f}"
    context.spend(formatted_number.count(",") * len(to_text(thousands_separator)) + len(to_text(decimal_point)))
    return formatted_number.translate({ord(","): to_text(thousands_separator), ord("."): to_text(decimal_point)})


def format_date(context: RenderContext, value: Any, date_format: Any = "%b %e, %Y") -> str:
    """Format a date or time in UTC.

    Text that cannot be parsed is returned unchanged, but a number that is not a valid date raises an error.
    """
    text, smarty_variables = to_text(value).strip(), context.variables.get("smarty")
    if text.lower() == "now" and isinstance(smarty_variables, dict):
        value = smarty_variables.get("now")
        text = str(value)
    text = _GERMAN_DATE.sub(lambda match: f"{match[3]}-{match[2]:0>2}-{match[1]:0>2}", text)
    try:
        timestamp = (
            _parse_numeric_date(text, isinstance(value, str)) if _is_numeric(text) else datetime.fromisoformat(text)
        )
        return timestamp.strftime(to_text(date_format)[:200])
    except (ValueError, OverflowError, OSError):
        return to_text(value)


def _parse_numeric_date(text: str, is_string: bool) -> datetime:
    number = float(text.replace(",", "."))
    if _is_compact_date(text):
        try:
            return datetime.fromisoformat(f"{text[:8]}T{text[8:] or '00'}")
        except ValueError:
            raise BadMessage(f"date_format: {text} is not a valid date") from None
    if int(number) in _SPREADSHEET_DAYS:
        return _SPREADSHEET_EPOCH + timedelta(seconds=round(number * 86400))
    if is_string and number < _UNIX_SECONDS.start:
        raise BadMessage(f"date_format: {text} is not a date; write it as YYYY-MM-DD")
    return datetime.fromtimestamp(number if number < _UNIX_SECONDS.stop else number / 1000, UTC)
