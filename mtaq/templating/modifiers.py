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
from functools import lru_cache
from typing import Any
from urllib.parse import quote, unquote_plus

import orjson
import re2

from mtaq.model.errors import BadMessage
from mtaq.templating.formats import format_date, format_number
from mtaq.templating.values import Html, Literal, RenderContext, Undefined, is_true, to_int, to_text

Modifier = Callable[..., Any]

#: Memory that RE2 may use for one pattern.
_MAX_PATTERN_BYTES = 2**18
#: The cost of searching one character with RE2, relative to copying it.
_SEARCH_COST = 20
#: The fixed cost of each match.
_MATCH_COST = 200


def apply_modifier(context: RenderContext, name: str, value: Any, arguments: list[Any]) -> Any:
    """Apply the named template modifier to a value. Unknown modifiers are ignored.

    Raises:
        BadMessage: The arguments are invalid, or the output would be too large.
    """
    name = _ALIASES.get(name, name)
    arguments = arguments[: _MAX_ARGUMENTS.get(name)]
    context.spend(sum(len(item) for item in (value, *arguments) if isinstance(item, str | list | dict)))
    try:
        if name in _JSON_ENCODING_MODIFIERS and isinstance(value, list | dict):
            context.spend(len(orjson.dumps(value)))
        if name in _GENERIC_MODIFIERS:
            return _GENERIC_MODIFIERS[name](value, *arguments)
        if context.is_html and isinstance(value, Html):
            arguments = _escape_arguments(name, arguments)
        if isinstance(value, Undefined):
            return value
        if name in _EXPANDING_MODIFIERS:
            return (
                value
                if isinstance(value, list | dict)
                else _preserve_html(value, _EXPANDING_MODIFIERS[name](context, value, *arguments))
            )
        if name not in _TEXT_MODIFIERS or isinstance(value, list | dict):
            return value
        result = _TEXT_MODIFIERS[name](to_text(value), *arguments)
    except BadMessage:
        raise
    except (TypeError, ValueError) as error:
        raise BadMessage(f"{name}: invalid arguments or input value") from error
    return result if name in _DECODING_MODIFIERS else _preserve_html(value, result)


def _escape_arguments(name: str, arguments: list[Any]) -> list[Any]:
    """HTML-escape a modifier's string arguments, except literals written in the template.

    A modifier applied to HTML returns HTML, which is not escaped again, so template variables must be escaped here.
    """
    skip_count = 1 if name == "regex_replace" else 0  # a pattern never reaches the output
    return arguments[:skip_count] + [
        to_html(item) if isinstance(item, str) and not isinstance(item, Literal) else item
        for item in arguments[skip_count:]
    ]


def _preserve_html(value: Any, result: Any) -> Any:
    """Mark a modifier's result as HTML if its input was HTML, so that it is not escaped again."""
    return Html(result) if isinstance(value, Html) and isinstance(result, str) else result


def to_html(value: Any) -> Html:
    """Return the text of *value* as HTML: escaped, unless it is HTML already."""
    return value if isinstance(value, Html) else Html(html.escape(to_text(value)))


def matches(context: RenderContext, text: str, pattern: str) -> bool:
    """Return whether *pattern* matches anywhere in *text* (``=~``)."""
    context.spend(len(text) * _SEARCH_COST)
    return _compile_pattern(pattern).search(text) is not None


@lru_cache(maxsize=256)
def _compile_pattern(pattern: str) -> Any:
    options = re2.Options()
    options.max_mem = _MAX_PATTERN_BYTES
    options.log_errors = False
    try:
        return re2.compile(pattern, options)
    except re2.error as error:
        raise BadMessage(f"{pattern[:80]!r} is not a valid RE2 regular expression") from error


# Modifiers for any value, including missing ones.


def _default_modifier(value: Any, fallback: Any = "") -> Any:
    return fallback if isinstance(value, Undefined) or value in ("", [], {}) else value


def _count_modifier(value: Any) -> int:
    return len(value) if isinstance(value, list | dict) else 0


def _length_modifier(value: Any) -> int:
    return 0 if isinstance(value, Undefined | list | dict) else len(to_text(value))


def _count_characters(value: Any, include_whitespace: Any = False) -> int:
    return (
        _length_modifier(value)
        if is_true(include_whitespace) or not _length_modifier(value)
        else len("".join(to_text(value).split()))
    )


def _range_modifier(value: Any, start: Any, end: Any = None) -> Any:
    if not isinstance(value, list | dict):
        return value
    first, last = (0, start) if end is None else (start, end)
    bounds = slice(to_int(first), to_int(last))
    return value[bounds] if isinstance(value, list) else dict(list(value.items())[bounds])


def _make_hash_modifier(name: str) -> Modifier:
    def compute_digest(value: Any) -> Any:
        values = value.values() if isinstance(value, dict) else value if isinstance(value, list) else [value]
        if isinstance(value, Undefined):
            return value
        return hashlib.new(name, "".join(map(to_text, values)).encode(), usedforsecurity=False).hexdigest()

    return compute_digest


# Text modifiers. Those that can greatly expand their input charge the work budget first.


def _indent(context: RenderContext, value: Any, width: Any = 1, char: Any = " ") -> str:
    text, count = to_text(value), max(to_int(width), 0)
    context.spend((text.count("\n") + 1) * count * len(to_text(char)))
    prefix = to_text(char) * count
    return prefix + text.replace("\n", "\n" + prefix)


def _spacify(context: RenderContext, value: Any, separator: Any = " ") -> str:
    text = to_text(value)
    context.spend(len(text) * len(to_text(separator)))
    return to_text(separator).join(text)


def _replace(context: RenderContext, value: Any, old: Any, new: Any) -> str:
    text, old, new = to_text(value), to_text(old), to_text(new)
    if not old:
        return text
    context.spend(text.count(old) * len(new))
    return text.replace(old, new)


def _regex_replace(context: RenderContext, value: Any, pattern: Any, new: Any) -> str:
    text, new = to_text(value), to_text(new)
    context.spend(len(text) * _SEARCH_COST)

    def build_replacement(match: Any) -> str:
        expanded_text = _BACKREFERENCE.sub(lambda group: _get_group_text(match, int(group[1].replace("&", "0"))), new)
        context.spend(len(expanded_text) + _MATCH_COST)
        return expanded_text

    return str(_compile_pattern(to_text(pattern)).sub(build_replacement, text))


#: Backreferences: ``\1`` or ``$1`` for a group, ``$&`` for the whole match.
_BACKREFERENCE = re.compile(r"[\\$]([0-9]|(?<=\$)&)")


def _get_group_text(match: Any, group: int) -> str:
    return match.group(group) or "" if group <= match.re.groups else ""


def _cat_modifier(context: RenderContext, value: Any, *suffixes: Any) -> str:
    text = "".join(map(to_text, suffixes))
    context.spend(len(text))
    return to_text(value) + text


def _strstr(text: str, needle: Any, before: Any = False) -> str:
    index = text.find(to_text(needle))
    if index < 0:
        return ""
    return text[:index] if is_true(before) else text[index:]


def _substr(text: str, start: Any, length: Any = None) -> str:
    first = to_int(start)
    return text[first:] if length is None else text[first:][: to_int(length)]


def _truncate(text: str, length: Any = 80, suffix: Any = "...", break_words: Any = False) -> str:
    max_chars, suffix = to_int(length), to_text(suffix)
    if len(text) <= max_chars:
        return text
    keep_chars = max(0, max_chars - len(suffix))
    truncated_text = text[:keep_chars]
    if (
        not is_true(break_words)
        and not text[keep_chars : keep_chars + 1].isspace()
        and re.search(r"\s", truncated_text)
    ):
        truncated_text = truncated_text[: max(truncated_text.rfind(space) for space in " \t\n")]
    return truncated_text.rstrip() + suffix if max_chars else ""


def _base64_decode(text: str) -> str:
    try:
        return base64.b64decode(text).decode("utf-8", "replace")
    except ValueError:
        return text


def _nl2br(text: str) -> Html:
    return Html(re.sub(r"\r?\n", "<br />\n", to_html(text)))


def _escape(text: str, mode: Any = "html") -> str:
    if mode == "url":
        return quote(text, safe="")
    if mode == "json":
        return orjson.dumps(text).decode()[1:-1]
    return base64.b64encode(text.encode()).decode() if mode == "base64" else to_html(text)


_GENERIC_MODIFIERS: dict[str, Modifier] = {
    "default": _default_modifier,
    "empty": lambda value: _default_modifier(value, None) is None,
    "count": _count_modifier,
    "count_characters": _count_characters,
    "strlen": _length_modifier,
    "count_words": lambda value: len(to_text(value).split()) if _length_modifier(value) else 0,
    "count_paragraphs": lambda value: len(re.findall(r"[^\r\n]+", to_text(value))) if _length_modifier(value) else 0,
    "range": _range_modifier,
    "md5": _make_hash_modifier("md5"),
    "sha1": _make_hash_modifier("sha1"),
    "sha256": _make_hash_modifier("sha256"),
    "sha512": _make_hash_modifier("sha512"),
    "jsonencode": lambda value: value if isinstance(value, Undefined) else orjson.dumps(value).decode(),
}
_EXPANDING_MODIFIERS: dict[str, Modifier] = {
    "cat": _cat_modifier,
    "date_format": format_date,
    "indent": _indent,
    "number_format": format_number,
    "regex_replace": _regex_replace,
    "replace": _replace,
    "spacify": _spacify,
}
_TEXT_MODIFIERS: dict[str, Modifier] = {
    "base64_encode": lambda text: base64.b64encode(text.encode()).decode(),
    "base64_decode": _base64_decode,
    "capitalize": lambda text: re.sub(r"\S+", lambda word: word[0][:1].upper() + word[0][1:], text),
    "escape": _escape,
    "nl2br": _nl2br,
    "raw": Html,
    "strpos": lambda text, needle: text.find(to_text(needle)),
    "strstr": _strstr,
    "substr": _substr,
    "tolower": lambda text: text.lower(),
    "toupper": lambda text: text.upper(),
    "trim": lambda text, characters=" \t\r\n\v\0": text.strip(to_text(characters)),
    "truncate": _truncate,
    "ucfirst": lambda text: text[:1].upper() + text[1:],
    "urlencode": lambda text: quote(text, safe=""),
    "urldecode": unquote_plus,
}
_JSON_ENCODING_MODIFIERS = {"md5", "sha1", "sha256", "sha512", "jsonencode"}
_DECODING_MODIFIERS = {"base64_decode", "urldecode"}
"""Modifiers whose output is never treated as safe HTML."""
_ALIASES = {"lower": "tolower", "upper": "toupper"}


def _count_max_arguments(modifier: Modifier, implicit_count: int) -> int | None:
    """Return the number of template arguments that *modifier* accepts; ``None`` if unlimited."""
    parameters = inspect.signature(modifier).parameters.values()
    return (
        None
        if any(parameter.kind is parameter.VAR_POSITIONAL for parameter in parameters)
        else len(parameters) - implicit_count
    )


#: Extra arguments are ignored.
_MAX_ARGUMENTS = {
    **{
        name: _count_max_arguments(modifier, 1)
        for name, modifier in {**_GENERIC_MODIFIERS, **_TEXT_MODIFIERS}.items()
        if modifier is not Html
    },
    **{name: _count_max_arguments(modifier, 2) for name, modifier in _EXPANDING_MODIFIERS.items()},
    "raw": 0,
    "urldecode": 0,
}
