"""Template modifiers, as in ``{$name|tolower|ucfirst}``.

Each modifier receives a value and its arguments. Missing values pass through all except ``default``, ``empty`` and the
counting modifiers. Arrays pass through text modifiers unchanged.
"""

from __future__ import annotations

import base64
import hashlib
import html
import inspect
import re
from collections.abc import Callable
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any
from urllib.parse import quote, unquote_plus

import orjson
import re2

from mtaq.letters.values import Html, Missing, Run, is_true, number_of, text_of
from mtaq.model.errors import BadMessage

Modifier = Callable[..., Any]

#: Memory that RE2 may use for one pattern.
_MOST_PATTERN_BYTES = 2**18
#: The cost of searching one character with RE2, relative to copying it.
_SEARCH_COST = 20
#: The fixed cost of each match.
_MATCH_COST = 200


def apply(run: Run, name: str, value: Any, arguments: list[Any]) -> Any:
    """Apply modifier *name* to *value*. Unknown modifiers are ignored.

    Raises:
        BadMessage: The arguments are invalid, or the output would be too large.
    """
    run.spend(len(value) if isinstance(value, str | list | dict) else 0)
    name = _SPELLINGS.get(name, name)
    arguments = arguments[: _MOST_ARGUMENTS.get(name)]
    try:
        if name in _ANY:
            return _ANY[name](value, *arguments)
        if isinstance(value, Missing):
            return value
        if name in _GROWING:
            return value if isinstance(value, list | dict) else _kept(value, _GROWING[name](run, value, *arguments))
        if name not in _TEXT or isinstance(value, list | dict):
            return value
        changed = _TEXT[name](text_of(value), *arguments)
    except BadMessage:
        raise
    except (TypeError, ValueError) as error:
        raise BadMessage(f"{name}: invalid arguments or input value") from error
    return changed if name in _DECODERS else _kept(value, changed)


def _kept(value: Any, changed: Any) -> Any:
    """Mark *result* as HTML if *value* was."""
    return Html(changed) if isinstance(value, Html) and isinstance(changed, str) else changed


def to_html(value: Any) -> Html:
    """Return the text of *value* as HTML: escaped, unless it is HTML already."""
    return value if isinstance(value, Html) else Html(html.escape(text_of(value)))


def matches(run: Run, text: str, pattern: str) -> bool:
    """Return whether *pattern* matches anywhere in *text* (``=~``)."""
    run.spend(len(text) * _SEARCH_COST)
    return _pattern(pattern).search(text) is not None


@lru_cache(maxsize=256)
def _pattern(pattern: str) -> Any:
    options = re2.Options()
    options.max_mem = _MOST_PATTERN_BYTES
    options.log_errors = False
    try:
        return re2.compile(pattern, options)
    except re2.error as error:
        raise BadMessage(f"{pattern[:80]!r} is not a valid RE2 regular expression") from error


# Modifiers for any value, including missing ones.


def _default(value: Any, other: Any = "") -> Any:
    return other if isinstance(value, Missing) or value in ("", [], {}) else value


def _count(value: Any) -> int:
    return len(value) if isinstance(value, list | dict) else 0


def _length(value: Any) -> int:
    return 0 if isinstance(value, Missing | list | dict) else len(text_of(value))


def _characters(value: Any, with_blanks: Any = False) -> int:
    return _length(value) if is_true(with_blanks) or not _length(value) else len("".join(text_of(value).split()))


def _range(value: Any, start: Any, end: Any = None) -> Any:
    if not isinstance(value, list | dict):
        return value
    first, last = (0, start) if end is None else (start, end)
    chosen = slice(_whole(first), _whole(last))
    return value[chosen] if isinstance(value, list) else dict(list(value.items())[chosen])


def _hash(name: str) -> Modifier:
    def digest(value: Any) -> Any:
        values = value.values() if isinstance(value, dict) else value if isinstance(value, list) else [value]
        if isinstance(value, Missing):
            return value
        return hashlib.new(name, "".join(map(text_of, values)).encode(), usedforsecurity=False).hexdigest()

    return digest


# Text modifiers. Those that can greatly expand their input charge the work budget first.


def _indent(run: Run, value: Any, width: Any = 1, sign: Any = " ") -> str:
    text, before = text_of(value), ""
    run.spend((text.count("\n") + 1) * _whole(width) * len(text_of(sign)))
    before = text_of(sign) * _whole(width)
    return before + text.replace("\n", "\n" + before)


def _spacify(run: Run, value: Any, separator: Any = " ") -> str:
    text = text_of(value)
    run.spend(len(text) * len(text_of(separator)))
    return text_of(separator).join(text)


def _replace(run: Run, value: Any, old: Any, new: Any) -> str:
    text, old, new = text_of(value), text_of(old), text_of(new)
    if not old:
        return text
    run.spend(text.count(old) * len(new))
    return text.replace(old, new)


def _regex_replace(run: Run, value: Any, pattern: Any, new: Any) -> str:
    text, new = text_of(value), text_of(new)
    run.spend(len(text) * _SEARCH_COST)

    def replacement(match: Any) -> str:
        made = _GROUP.sub(lambda group: _matched(match, int(group[1].replace("&", "0"))), new)
        run.spend(len(made) + _MATCH_COST)
        return made

    return str(_pattern(text_of(pattern)).sub(replacement, text))


#: Backreferences: ``\1`` or ``$1`` for a group, ``$&`` for the whole match.
_GROUP = re.compile(r"[\\$]([0-9]|(?<=\$)&)")


def _matched(match: Any, group: int) -> str:
    return match.group(group) or "" if group <= match.re.groups else ""


def _cat(run: Run, value: Any, *more: Any) -> str:
    text = "".join(map(text_of, more))
    run.spend(len(text))
    return text_of(value) + text


def _date_format(run: Run, value: Any, form: Any = "%b %e, %Y") -> str:
    """Format a time in UTC. Unparsable values are returned unchanged."""
    text, clock = text_of(value).strip(), run.variables.get("smarty")
    if text.lower() == "now" and isinstance(clock, dict):
        text = str(clock.get("now"))
    text = _GERMAN_DATE.sub(lambda match: f"{match[3]}-{match[2]:0>2}-{match[1]:0>2}", text)
    try:
        moment = datetime.fromtimestamp(int(text), UTC) if text.isdecimal() else datetime.fromisoformat(text)
        return moment.strftime(text_of(form)[:200])
    except (ValueError, OverflowError, OSError):
        return text_of(value)


_GERMAN_DATE = re.compile(r"\A([0-9]{1,2})\.([0-9]{1,2})\.([0-9]{4})\b")


def _strstr(text: str, wanted: Any, before: Any = False) -> str:
    place = text.find(text_of(wanted))
    if place < 0:
        return ""
    return text[:place] if is_true(before) else text[place:]


def _substr(text: str, start: Any, length: Any = None) -> str:
    first = _whole(start)
    return text[first:] if length is None else text[first:][: _whole(length)]


def _truncate(text: str, length: Any = 80, ending: Any = "...", break_words: Any = False) -> str:
    most, ending = _whole(length), text_of(ending)
    if len(text) <= most:
        return text
    room = max(0, most - len(ending))
    cut = text[:room]
    if not is_true(break_words) and not text[room : room + 1].isspace() and re.search(r"\s", cut):
        cut = cut[: max(cut.rfind(blank) for blank in " \t\n")]
    return cut.rstrip() + ending if most else ""


def _unbase64(text: str) -> str:
    try:
        return base64.b64decode(text).decode("utf-8", "replace")
    except ValueError:
        return text


def _nl2br(text: str) -> Html:
    return Html(re.sub(r"\r?\n", "<br />\n", to_html(text)))


def _escape(text: str, form: Any = "html") -> str:
    if form == "url":
        return quote(text, safe="")
    if form == "json":
        return orjson.dumps(text).decode()[1:-1]
    return base64.b64encode(text.encode()).decode() if form == "base64" else to_html(text)


def _number_format(text: str, decimals: Any = None, point: Any = ".", thousands: Any = "") -> str:
    number = number_of(text)
    if number is None:
        raise BadMessage("number_format: not a number")
    if decimals is None:
        return text
    written = f"{number:,.{min(max(_whole(decimals), 0), 20)}f}"
    return written.translate({ord(","): text_of(thousands), ord("."): text_of(point)})


def _whole(value: Any) -> int:
    number = number_of(value)
    if number is None or abs(number) > 10**9:
        raise BadMessage("the argument must be a whole number")
    return int(number)


_ANY: dict[str, Modifier] = {
    "default": _default,
    "empty": lambda value: _default(value, None) is None,
    "count": _count,
    "count_characters": _characters,
    "strlen": _length,
    "count_words": lambda value: len(text_of(value).split()) if _length(value) else 0,
    "count_paragraphs": lambda value: len(re.findall(r"[^\r\n]+", text_of(value))) if _length(value) else 0,
    "range": _range,
    "md5": _hash("md5"),
    "sha1": _hash("sha1"),
    "sha256": _hash("sha256"),
    "sha512": _hash("sha512"),
    "jsonencode": lambda value: value if isinstance(value, Missing) else orjson.dumps(value).decode(),
}
_GROWING: dict[str, Modifier] = {
    "cat": _cat,
    "date_format": _date_format,
    "indent": _indent,
    "regex_replace": _regex_replace,
    "replace": _replace,
    "spacify": _spacify,
}
_TEXT: dict[str, Modifier] = {
    "base64_encode": lambda text: base64.b64encode(text.encode()).decode(),
    "base64_decode": _unbase64,
    "capitalize": lambda text: re.sub(r"\S+", lambda word: word[0][:1].upper() + word[0][1:], text),
    "escape": _escape,
    "nl2br": _nl2br,
    "number_format": _number_format,
    "raw": Html,
    "strpos": lambda text, wanted: text.find(text_of(wanted)),
    "strstr": _strstr,
    "substr": _substr,
    "tolower": lambda text: text.lower(),
    "toupper": lambda text: text.upper(),
    "trim": lambda text, signs=" \t\r\n\v\0": text.strip(text_of(signs)),
    "truncate": _truncate,
    "ucfirst": lambda text: text[:1].upper() + text[1:],
    "urlencode": lambda text: quote(text, safe=""),
    "urldecode": unquote_plus,
}
_DECODERS = {"base64_decode", "urldecode"}
"""Modifiers whose output is never treated as safe HTML."""
_SPELLINGS = {"lower": "tolower", "upper": "toupper"}


def _most_arguments(modifier: Modifier, given: int) -> int | None:
    """Return the number of template arguments that *modifier* accepts; ``None`` if unlimited."""
    parameters = inspect.signature(modifier).parameters.values()
    return None if any(each.kind is each.VAR_POSITIONAL for each in parameters) else len(parameters) - given


#: Extra arguments are ignored.
_MOST_ARGUMENTS = {
    **{name: _most_arguments(modifier, 1) for name, modifier in {**_ANY, **_TEXT}.items() if modifier is not Html},
    **{name: _most_arguments(modifier, 2) for name, modifier in _GROWING.items()},
    "raw": 0,
    "urldecode": 0,
}
