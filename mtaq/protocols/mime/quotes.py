"""Remove the quoted original from the text of a reply. When in doubt, text is kept."""

from __future__ import annotations

import re

import quotequail

#: quotequail's patterns backtrack, so it sees only this many lines, and only their beginning.
MAX_LINES = 500
MAX_LINE_LENGTH = 200
#: Enough for a separator and the headers that Outlook puts above the original.
_HEADER_LINES = 10

_is_quoted = re.compile(r">(?!=|From )").match
_has_digit = re.compile(r"\d").search
_has_time_or_address = re.compile(r"\d:\d\d|@").search
#: An attribution in a language that quotequail does not know: a time, then an address.
_has_time_and_address = re.compile(r"(?>.*?\d[:.]\d\d).*<[^<>@]++@[^<>@]++>[^<>]{0,40}[:：]$").match
_may_start_headers = re.compile(r"[-_]{3}|\*?\w[\w ]{0,15}:").match


def remove_quotes(text: str) -> str:
    """Return what the sender of a reply wrote above, between and below the quotes, including a signature."""
    lines = text.strip().splitlines()
    samples = [" ".join(line[:MAX_LINE_LENGTH].split()) for line in lines[:MAX_LINES]]
    kept: list[str] = []
    attribution_end = 0
    for index, line in enumerate(lines):
        if _is_quoted(line) or index < attribution_end:
            continue
        window = samples[index : index + _HEADER_LINES]
        if length := _measure_attribution(window):
            if _is_quoted(next(filter(None, window[length:]), "")):
                attribution_end = index + length
                continue
            attribution = " ".join(window[:length])
            if _is_known_attribution(attribution) and _has_time_or_address(attribution):
                if any(kept):
                    break  # the original follows without ">"
                attribution_end = index + length  # nothing else would remain, so the answer must follow
                continue
        if _starts_with_headers(window):
            break
        if line.strip() or (kept and kept[-1]):
            kept.append(line.rstrip())
    return "\n".join(kept).strip()


def _measure_attribution(lines: list[str]) -> int:
    """Return how many of the first *lines* form an attribution ("On …, Ann wrote:"): 0, 1, or 2 if it is wrapped."""
    if lines and _is_attribution(lines[0]):
        return 1
    is_wrapped = len(lines) > 1 and _has_digit(lines[0]) and not _is_quoted(lines[1]) and not _is_attribution(lines[1])
    return 2 if is_wrapped and _is_attribution(f"{lines[0]} {lines[1]}") else 0


def _is_attribution(line: str) -> bool:
    return line.endswith((":", "：")) and (_is_known_attribution(line) or _has_time_and_address(line) is not None)


def _is_known_attribution(line: str) -> bool:
    return _unwrap([line]).get("type") == "reply"


def _unwrap(lines: list[str]) -> dict[str, str]:
    # One of the patterns takes cubic time on angle brackets. It is for attributions without a colon, which we ignore.
    return quotequail.unwrap("\n".join(lines).replace("<", "(")) or {}


def _starts_with_headers(lines: list[str]) -> bool:
    """Return whether *lines* start with the headers of a quoted message, after an optional separator."""
    if not lines or not _may_start_headers(lines[0]):
        return False
    original = _unwrap(lines)
    if "from" not in original or "subject" not in original or "text_top" in original:
        return False
    # A line of the reply can look like a header too ("Order: 17"), but then it adds nothing to the result.
    return lines[0].startswith(("-", "_")) or _unwrap(lines[1:]).keys() - {"text_top"} != original.keys()
