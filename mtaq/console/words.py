"""Display formatting for numbers, durations and times. Unknown values are shown as a dash, never as 0."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

from mtaq.model.times import duration_text

UNKNOWN = "–"

_SMALL = ("No", "One", "Two", "Three", "Four", "Five", "Six", "Seven", "Eight", "Nine", "Ten")


def number(value: float | None) -> str:
    """Format a number with thousands separators, and with one decimal place for fractions below 10."""
    if value is None:
        return UNKNOWN
    if value != int(value) and abs(value) < 10:
        return f"{value:,.1f}".removesuffix(".0")
    return f"{value:,.0f}"


def short_number(value: float) -> str:
    """Abbreviate a number for a chart axis: ``20k``, ``1.5M``."""
    for size, sign in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if value >= size:
            return f"{value / size:.1f}".removesuffix(".0") + sign
    return f"{value:.1f}".removesuffix(".0")


def count(number: int, one: str, many: str = "") -> str:
    """Return “1 message” or “8,412 messages”."""
    return f"{number:,} {one if number == 1 else many or f'{one}s'}"


def begin(number: int, one: str, many: str = "") -> str:
    """Like ``pluralize``, but spell out small numbers for the start of a sentence."""
    word = _SMALL[number] if 0 <= number < len(_SMALL) else f"{number:,}"
    return f"{word} {one if number == 1 else many or f'{one}s'}"


def percent(part: float | None) -> str:
    """Format a fraction as a percentage (``99.8 %``), never rounding to exactly 0 or 100."""
    if part is None:
        return UNKNOWN
    hundredths = part * 100
    if 99 <= hundredths < 100 or 0 < hundredths < 1:
        return f"{min(max(round(hundredths, 1), 0.1), 99.9):g} %"
    return f"{hundredths:.0f} %"


def duration(seconds: float | None) -> str:
    """Format a duration given in seconds."""
    return UNKNOWN if seconds is None else duration_text(seconds)


def size(octets: float | None) -> str:
    """Format a size in bytes: ``84 KB``."""
    if octets is None:
        return UNKNOWN
    for most, unit in ((1e9, "GB"), (1e6, "MB"), (1e3, "KB")):
        if octets >= most:
            return (
                f"{octets / most:.1f}".removesuffix(".0") + f" {unit}"
                if octets < 10 * most
                else f"{octets / most:.0f} {unit}"
            )
    return f"{octets:.0f} bytes"


def clock(moment: datetime | None, *, now: datetime | None = None, seconds: bool = False) -> str:
    """Format a time of day in UTC, adding the date if it differs from that of *now*."""
    if moment is None:
        return UNKNOWN
    moment = moment.astimezone(UTC)
    text = f"{moment:%H:%M:%S}" if seconds else f"{moment:%H:%M}"
    return text if now is None or moment.date() == now.astimezone(UTC).date() else f"{day(moment)}, {text}"


def day(moment: datetime, *, now: datetime | None = None) -> str:
    """Format a date. If *now* is given, use ``Today``, ``Yesterday`` or the weekday where appropriate."""
    moment = moment.astimezone(UTC)
    if now is not None:
        today = now.astimezone(UTC).date()
        if moment.date() == today:
            return "Today"
        if moment.date() == today - timedelta(days=1):
            return "Yesterday"
        if (today - moment.date()).days > 300:
            return f"{moment.day} {moment:%B %Y}"
        return f"{moment:%A}, {moment.day} {moment:%B}"
    return f"{moment.day} {moment:%B}"


_find_unseen = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\u00ad\u200b\u200e\u200f\u202a-\u202e\u2028\u2029\u2060\u2066-\u2069\ufeff]"
).sub


def plain(text: object) -> str:
    """Replace invisible and bidirectional control characters in untrusted text."""
    return _find_unseen("\ufffd", str(text))
