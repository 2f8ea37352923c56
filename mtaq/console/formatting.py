"""Display formatting for numbers, durations and times. Unknown values are shown as a dash, never as 0."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

from mtaq.model.times import humanize_duration

UNKNOWN = "–"

_NUMBER_WORDS = ("No", "One", "Two", "Three", "Four", "Five", "Six", "Seven", "Eight", "Nine", "Ten")


def format_number(value: float | None) -> str:
    """Format a number with thousands separators, and with one decimal place for fractions below 10."""
    if value is None:
        return UNKNOWN
    if value != int(value) and abs(value) < 10:
        return f"{value:,.1f}".removesuffix(".0")
    return f"{value:,.0f}"


def format_short_number(value: float) -> str:
    """Abbreviate a number for a chart axis: ``20k``, ``1.5M``."""
    for threshold, suffix in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if value >= threshold:
            return f"{value / threshold:.1f}".removesuffix(".0") + suffix
    return f"{value:.1f}".removesuffix(".0")


def to_plural(noun: str) -> str:
    """Return the plural of a regular English noun: “messages”, “addresses”, “entries”."""
    if noun.endswith(("s", "x", "ch", "sh")):
        return f"{noun}es"
    return f"{noun[:-1]}ies" if noun.endswith("y") and not noun.endswith(("ay", "ey", "oy", "uy")) else f"{noun}s"


def pluralize(count: int, singular: str, plural: str = "") -> str:
    """Return “1 message” or “8,412 messages”."""
    return f"{count:,} {singular if count == 1 else plural or to_plural(singular)}"


def spell_count(count: int, singular: str, plural: str = "") -> str:
    """Like ``pluralize``, but spell out small numbers for the start of a sentence."""
    word = _NUMBER_WORDS[count] if 0 <= count < len(_NUMBER_WORDS) else f"{count:,}"
    return f"{word} {singular if count == 1 else plural or to_plural(singular)}"


def format_percent(fraction: float | None) -> str:
    """Format a fraction as a percentage (``99.8 %``), never rounding to exactly 0 or 100."""
    if fraction is None:
        return UNKNOWN
    percentage = fraction * 100
    if 99 <= percentage < 100 or 0 < percentage < 1:
        return f"{min(max(round(percentage, 1), 0.1), 99.9):g} %"
    return f"{percentage:.0f} %"


def format_duration(seconds: float | None) -> str:
    """Format a duration given in seconds."""
    return UNKNOWN if seconds is None else humanize_duration(seconds)


def format_size(size_bytes: float | None) -> str:
    """Format a size in bytes: ``84 KB``."""
    if size_bytes is None:
        return UNKNOWN
    for threshold, unit in ((1e9, "GB"), (1e6, "MB"), (1e3, "KB")):
        if size_bytes >= threshold:
            return (
                f"{size_bytes / threshold:.1f}".removesuffix(".0") + f" {unit}"
                if size_bytes < 10 * threshold
                else f"{size_bytes / threshold:.0f} {unit}"
            )
    return f"{size_bytes:.0f} bytes"


def format_time(timestamp: datetime | None, *, now: datetime | None = None) -> str:
    """Format a time of day in UTC, adding the date unless it is today."""
    if timestamp is None:
        return UNKNOWN
    timestamp = timestamp.astimezone(UTC)
    text = f"{timestamp:%H:%M}"
    return text if now is None or timestamp.date() == now.astimezone(UTC).date() else f"{format_day(timestamp)}, {text}"


def format_day(timestamp: datetime, *, now: datetime | None = None) -> str:
    """Format a date. If *now* is given, use ``Today``, ``Yesterday`` or the weekday where appropriate."""
    timestamp = timestamp.astimezone(UTC)
    if now is not None:
        today = now.astimezone(UTC).date()
        if timestamp.date() == today:
            return "Today"
        if timestamp.date() == today - timedelta(days=1):
            return "Yesterday"
        if (today - timestamp.date()).days > 300:
            return f"{timestamp.day} {timestamp:%B %Y}"
        return f"{timestamp:%A}, {timestamp.day} {timestamp:%B}"
    return f"{timestamp.day} {timestamp:%B}"


_replace_invisible = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\u00ad\u200b\u200e\u200f\u202a-\u202e\u2028\u2029\u2060\u2066-\u2069\ufeff]"
).sub


def sanitize_text(text: object) -> str:
    """Replace invisible and bidirectional control characters in untrusted text."""
    return _replace_invisible("\ufffd", str(text))
