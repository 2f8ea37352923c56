"""Remove the quoted original from the text of a reply. When in doubt, text is kept.

A mail client introduces the original with an attribution ("On …, Ann wrote:"), a title ("Original Message") or a block
of headers. If lines that start with ``>`` follow, only those are removed; otherwise the original is all the rest.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from mtaq.protocols.mime.quote_phrases import DATE_OPENERS, HEADER_ROLES, ORIGINAL_TITLES, WROTE_PHRASES

#: Introductions are looked for only in this many lines, and only in their beginning.
MAX_LINES = 2000
MAX_LINE_LENGTH = 300
_MAX_ATTRIBUTION_LINES = 3
_MAX_ATTRIBUTION_WORDS = 25
_MAX_HEADER_LINES = 20
#: Mail clients do not wrap shorter lines.
_WRAP_WIDTH = 72
_RULE_CHARACTERS = "-_=*—–~"

_DIRECTION_MARKS = re.compile("[\u200b-\u200f\u202a-\u202e\u2066-\u2069\ufeff]")
_ADDRESS = re.compile(r"(?<![\w.+=-])[\w.+=-]++@[\w.-]++")
_BRACKETS = re.compile(r'<[^<>]*+>|"[^"]*+"|\[[^\[\]]*+\]')
#: East Asian scripts have no spaces between words.
_WROTE = re.compile(
    "|".join(
        rf"\b{phrase}\b" if phrase < "\u0900" else phrase for phrase in sorted(WROTE_PHRASES, key=len, reverse=True)
    ),
    re.IGNORECASE,
)
_is_quoted = re.compile(r">(?!=|From )").match
_is_python_prompt = re.compile(r">>>(?: |$)").match
_is_greeting = re.compile(r"(?i)(?:hi|hey|hello|dear|hallo|bonjour|hola|ciao) \w+[!:]?|.*[,，、]").fullmatch
_announces_inline_answers = re.compile(
    r"(?i)\b(?:answer|comment|repl|respon|see)\w{0,5} .{0,20}\bin-?line\b"
    r"|\b(?:answers|comments|replies|responses) .{0,20}\b(?:below|in red|in blue)\b"
).search
_has_time = re.compile(r"\d[:.h]\d\d(?!\d)|\d\s?[时時시]\s?\d").search
_has_date = re.compile(r"(?<!\d)(?:19|20|25)\d\d(?!\d)|\d[./-]\d\d?[./-]\d\d|\d[月월]").search
_match_weekday = re.compile(r"\d|\w{2,3}\.?,? \d").match
_match_header = re.compile(r"\*{0,2}([^:：*]{1,20})\*{0,2}[:：](.*)").match


class _Introduction(NamedTuple):
    """The lines that introduce a quote.

    Attributes:
        is_certain: Whether only a mail client would write them, so that they count even if no ``>`` follows.
        is_attribution: Whether they are an attribution, rather than a title or headers.
    """

    line_count: int
    is_certain: bool
    is_attribution: bool = False


def remove_quotes(text: str) -> str:
    """Return what the sender of a reply wrote above, between and below the quotes, including a signature.

    If nothing would remain, the whole text is returned.
    """
    lines = text.strip().splitlines()
    samples = [" ".join(_DIRECTION_MARKS.sub("", line[:MAX_LINE_LENGTH]).split()) for line in lines[:MAX_LINES]]
    kept: list[str] = []
    index, is_in_quote, has_inline_answers = 0, False, False
    while index < len(lines):
        line, window = lines[index], samples[index : index + _MAX_HEADER_LINES]
        end = index + 1
        if _is_quoted(line) and (is_in_quote or not _is_python_prompt(line)):
            index, is_in_quote = end, True
            continue
        if window and window[0] and (introduction := _find_introduction(window)):
            end = index + introduction.line_count
            quote_start = next((number for number in range(end, len(samples)) if samples[number]), None)
            if quote_start is not None and _is_quoted(samples[quote_start]):
                index, is_in_quote = quote_start, True
                continue
            # After a colon, the sender has pasted something and may continue below it.
            is_pasted = next(filter(None, kept[:-3:-1]), "").endswith((":", "："))
            if introduction.is_certain and not is_pasted and not has_inline_answers:
                if _has_message(kept):
                    break
                if introduction.is_attribution:  # the sender deleted the quote and answered below
                    index = end
                    continue
        for line in lines[index:end]:
            if line.strip() or (kept and kept[-1]):
                kept.append(line.rstrip())
        has_inline_answers = has_inline_answers or bool(window and _announces_inline_answers(window[0]))
        index, is_in_quote = end, False
    return "\n".join(kept).strip() or text.strip()


def _has_message(lines: list[str]) -> bool:
    """Return whether *lines* are more than a greeting."""
    return bool(lines) and (any(lines[1:3]) or len(lines[0]) > MAX_LINE_LENGTH or not _is_greeting(lines[0]))


def _find_introduction(lines: list[str]) -> _Introduction | None:
    """Return the introduction that *lines* start with, if any."""
    title = _parse_title(lines[0])
    label = lines[0].rstrip(" :：") if lines[0].endswith((":", "：")) else ""
    is_known_title = (title or label).lower() in ORIGINAL_TITLES
    if is_known_title or title == "":
        start = next((index for index, line in enumerate(lines) if index and line), len(lines))
        if rest := _find_headers(lines[start:]) or _find_attribution(lines[start:]):
            return rest._replace(line_count=start + rest.line_count, is_certain=rest.is_certain or is_known_title)
        return _Introduction(1, is_certain=True) if is_known_title else None
    return _find_headers(lines) or _find_attribution(lines)


def _parse_title(line: str) -> str | None:
    """Return the title in ``--- Title ---``, ``""`` for a plain rule, or ``None`` for any other line."""
    is_framed = len(line) > 2 and not (line[:2] + line[-2:]).strip(_RULE_CHARACTERS)
    return line.strip(_RULE_CHARACTERS + " ") if is_framed else None


def _find_attribution(lines: list[str]) -> _Introduction | None:
    """Recognize an attribution, which may be wrapped."""
    if not lines:
        return None
    if (introduction := _parse_attribution(lines[:1])) or not _may_start_wrapped_attribution(lines[0]):
        return introduction
    for count in range(2, min(len(lines), _MAX_ATTRIBUTION_LINES) + 1):
        line, previous = lines[count - 1], lines[count - 2]
        if not line or (_is_quoted(line) and not previous.count("<") > previous.count(">")):
            return None
        fits_one_line = len(" ".join(lines[:count])) < _WRAP_WIDTH
        if (_has_date(line) and _has_date(lines[0])) or (fits_one_line and line[0].isupper() and _WROTE.search(line)):
            return None  # a line of the reply stands directly above an attribution
        if introduction := _parse_attribution(lines[:count]):
            return introduction
    return None


def _may_start_wrapped_attribution(line: str) -> bool:
    if _ADDRESS.search(line) and _WROTE.search(line):
        return True
    return _starts_with_date(line) and not line.endswith((".", "!", "?"))


def _starts_with_date(line: str) -> bool:
    """Return whether *line* starts with a date, which may follow a word such as "On" or an abbreviated weekday."""
    return bool(_has_date(line) and (line.split()[0] in DATE_OPENERS or (_has_time(line) and _match_weekday(line))))


def _parse_attribution(lines: list[str]) -> _Introduction | None:
    """Return an introduction if *lines* are an attribution and nothing else."""
    line = " ".join(lines)
    title = _parse_title(line)
    if not (title or line.endswith((":", "："))) or line.count(" ") > _MAX_ATTRIBUTION_WORDS:
        return None
    line = (title or line).strip(_RULE_CHARACTERS + " :：")
    has_address, has_date, has_time = bool(_ADDRESS.search(line)), bool(_has_date(line)), bool(_has_time(line))
    words, verb_count = _WROTE.subn(" ", _ADDRESS.sub(" ", _BRACKETS.sub(" ", line)))
    if not verb_count and not (has_address and _starts_with_date(line)):
        return None
    if any(mark in words for mark in "!?。！？"):
        return None
    # Apart from the date, an attribution consists of names and a few particles. A sentence has more words.
    pieces = re.split(r"\d+", words)
    before, after = pieces[0].split(), pieces[-1].split()
    if any(word in DATE_OPENERS for word in before[1:]):
        return None  # the reply ends on the same line
    if len(pieces) == 1:
        is_name = all(word.istitle() and word.isalpha() for word in before) or (has_address and "<" in line)
        return _Introduction(len(lines), False, is_attribution=True) if is_name and len(before) <= 5 else None
    particles = _count_particles(after)
    max_particles = 4 if has_address and (verb_count or line[0].isdigit()) else 2
    if _count_particles(before) > 2 or particles > max_particles:
        return None
    is_certain = has_date + has_time + has_address >= 2 and (particles <= 1 or (has_time and has_address))
    is_certain = is_certain and (verb_count > 0 or particles == 0)
    return _Introduction(len(lines), is_certain, is_attribution=True)


def _count_particles(words: list[str]) -> int:
    """Count the words that are neither names nor abbreviations."""
    return sum(word[0].islower() and not (len(word) <= 2 and word.endswith(".")) for word in words)


def _find_headers(lines: list[str]) -> _Introduction | None:
    """Recognize the headers that Outlook and others put above the original. They may be wrapped or spaced out."""
    values: dict[str, str] = {}
    role, end, gap = "", 0, 0
    for index, line in enumerate(lines):
        header = _match_header(line)
        if header and (name := header[1].lower().replace(" ", "")) in HEADER_ROLES:
            role, end, gap = HEADER_ROLES[name], index + 1, 0
            if (role == "to" and not values) or (role != "to" and role in values):
                return None  # the first one belongs to the reply
            values[role] = header[2]
            continue
        gap += 1
        if "sender" not in values or gap > 3 or ("subject" in values and not line):
            break
        values[role] += line
    if "sender" not in values:
        return None
    has_timestamp = bool(_has_date(values.get("date", "")) and _has_time(values.get("date", "")))
    has_address = _ADDRESS.search(values["sender"]) is not None
    if ("subject" in values and "date" in values) or (has_timestamp and has_address):
        return _Introduction(end, is_certain=True)
    return _Introduction(end, is_certain=has_address) if "subject" in values and "to" in values else None
