"""The template language: ``{$name}``, ``{if}``, ``{foreach}``, ``{assign}`` and ``{literal}``.

Braces that do not start a tag are plain text, so CSS, scripts and JSON need no ``{literal}``. Tags from other
languages, such as ``{{name}}``, are rejected so that they do not reach the recipient unrendered. Compilation and
rendering both have resource limits, so templates need not be trusted.
"""

from __future__ import annotations

import html
import re
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from typing import Any
from urllib.parse import unquote

from mtaq.letters.expression import ExpressionParser, Value
from mtaq.letters.modifiers import to_html
from mtaq.letters.values import MOST_WORK, Missing, Run, is_true, text_of
from mtaq.model.errors import BadMessage

Writer = Callable[[Run, list[str]], None]
Show = Callable[[Any], str]

#: Larger templates are not cached, which bounds the cache's size.
_KEPT_CHARACTERS = 200_000
_DEEPEST = 30
#: Each tag takes about 40 µs to compile.
_MOST_TAGS = 5_000

#: The body of a tag; braces are allowed only inside quotes.
_INSIDE = r"""(?>(?:[^{}"']++|"(?:[^"\\]|\\.)*+"|'(?:[^'\\]|\\.)*+')*)"""
#: The first character of a name, which may be non-ASCII.
_LETTER = r"[^\W\d]"
#: A string literal with a modifier: ``{'now'|date_format:'%Y'}``.
_CHANGED_TEXT = rf"""(?:'[^'{{}}]*+'|"[^"{{}}]*+")\s*+\|\s*+{_LETTER}"""
_TAG = re.compile(
    rf"""\{{(?:
    literal\}}(?P<literal>.*?)(?:\{{/literal\}}|\Z)
    |(?P<comment>\*(?![a-z-]+\s*:)(?>(?:[^{{}}*]++|\*(?!\}})|\{{[^{{}}]*\}})*)\*)\}}
    |\s*+(?P<word>else|/if|endif|foreachelse|/foreach|ldelim|rdelim)\s*\}}
    |(?P<mode>escape|mode=\w+)\}}
    |(?P<block>(?:if|else\s*if|foreach|assign)(?:(?:[\s&]|\([\s(!]*\$){_INSIDE})?)\}}
    |(?P<shown>(?:\${_LETTER}|{_CHANGED_TEXT}){_INSIDE})\}}
    |(?P<open>(?:if|else\s*if|foreach|assign)\s|\${_LETTER})
    |(?P<torn>(?>(?:\s*+<[^<>{{}}]*+>)+)\s*+\${_LETTER}[^{{}}]*+)\}}
    |(?P<maybe>[^{{}}\n$]++\${_LETTER}[^{{}}\n]*+)\}}
    |(?P<unknown>/\w+|include\s[^{{}}]*+)\}}
    |(?P<foreign>\{{\s*{_LETTER}[\w.-]*\s*\}}\}}|{_LETTER}[\w-]*\}})
    )""",
    re.VERBOSE | re.DOTALL | re.IGNORECASE,
)
_block_name = re.compile(r"(else)?\s*(if|foreach|assign)", re.IGNORECASE).match
#: HTML editors percent-encode ``{$name}`` inside links.
_TAG_IN_A_LINK = re.compile(r"""%7B((?:\$|%24)(?>(?:(?!%7[BD])[^\s"<>{}])+))%7D""", re.IGNORECASE)
#: Soft hyphens and zero-width characters inserted by editors and chat apps.
_INVISIBLE = dict.fromkeys(map(ord, "\u00ad\u200b\u200c\u200d\u2060\ufeff"))
_DELIMITERS = {"ldelim": "{", "rdelim": "}"}
_assignment = re.compile(r"\$(\w+)\s*=(?![=~>])(.*)", re.DOTALL).fullmatch
_assignment_to = re.compile(r"(.*)\sto\s+\$(\w+)\s*", re.DOTALL | re.IGNORECASE).fullmatch
_each_in = re.compile(r"\s*\$(\w+)\s+in\s(.*)", re.DOTALL | re.IGNORECASE).fullmatch
_each_as = re.compile(r"(.*)\sas\s+(?:\$(\w+)\s*=>\s*)?\$(\w+)\s*", re.DOTALL | re.IGNORECASE).fullmatch


class Template:
    """A compiled template."""

    def __init__(self, source: str, show: Show) -> None:
        """Compile *source*; *formatter* converts values to text. Raises ``BadMessage`` on a syntax error."""
        self._show = show
        self._assigned: set[str] = set()
        self._foreign: dict[str, str] = {}
        self._depth = 0
        self._write, _, _ = self._block(self._pieces(source), "")

    def fill(self, variables: Mapping[str, Any], most_work: int = MOST_WORK) -> str:
        """Render the template. Raises ``BadMessage`` if a variable is missing or the work budget is exceeded."""
        for name, tag in self._foreign.items():
            if name in variables:
                raise BadMessage(
                    f"{tag} would not be replaced: use {{${name}}} for a variable, or {{literal}} to keep the braces"
                )
        written: list[str] = []
        self._write(Run(variables, most_work), written)
        return "".join(written)

    def _pieces(self, source: str) -> Iterator[tuple[str, str]]:
        """Yield ``(kind, body)`` for each tag and run of text."""
        source, position = _TAG_IN_A_LINK.sub(lambda link: f"{{{unquote(link[1])}}}", source), 0
        for number, match in enumerate(_TAG.finditer(source)):
            if number == _MOST_TAGS:
                raise BadMessage(f"the template has more than {_MOST_TAGS} tags")
            if match.start() > position:
                yield "text", source[position : match.start()]
            position = match.end()
            kind = str(match.lastgroup)
            inside = match[kind]
            if self._show is to_html and "&" in inside and kind in ("block", "shown", "maybe"):
                inside = html.unescape(inside)  # HTML editors escape > and quotes
            if kind in ("block", "shown", "maybe") and not inside.isascii():
                inside = inside.translate(_INVISIBLE)
            if kind == "open":
                raise BadMessage(f"{source[match.start() :][:80]}: unclosed tag")
            if kind == "block":
                name = _block_name(inside)
                assert name is not None
                yield "".join(name.groups("")).lower(), inside[name.end() :]
            elif kind == "word":
                word = inside.lower().replace("endif", "/if")
                yield ("text", _DELIMITERS[word]) if word in _DELIMITERS else (word, "")
            elif kind == "torn":
                raise BadMessage(f"{match[0][:80]}: HTML tags are inside the braces; retype the tag without formatting")
            elif kind == "unknown":
                raise BadMessage(f"{match[0][:80]} is not a supported tag; use {{literal}} to keep the braces")
            elif kind == "foreign":
                self._note_foreign(match[0])
                yield "text", match[0]
            elif kind == "literal":
                yield "text", inside
            elif kind == "maybe":
                yield ("shown", inside) if self._is_expression(inside) else ("text", match[0])
            elif kind == "shown":
                yield kind, inside
        yield "text", source[position:]

    def _note_foreign(self, tag: str) -> None:
        name = tag.strip("{} \t\r\n")
        if tag.startswith("{{"):
            raise BadMessage(
                f"{tag[:80]} is not a valid tag: use {{${name}}} for a variable, or {{literal}} to keep the braces"
            )
        self._foreign[name] = tag

    def _is_expression(self, inside: str) -> bool:
        try:
            self._expression(inside)
        except BadMessage:
            return False
        return True

    def _expression(self, source: str, *, is_condition: bool = False) -> Value:
        try:
            parser = ExpressionParser(source, self._assigned, is_condition=is_condition)
            return parser.finished(parser.value())
        except BadMessage as error:
            raise BadMessage(f"{{{source.strip()[:80]}}}: {error}") from error

    def _block(self, pieces: Iterator[tuple[str, str]], *endings: str) -> tuple[Writer, str, str]:
        """Compile up to one of *end_tags* (``""`` is the end of input); return the writer and that tag."""
        writers: list[Writer] = []
        self._depth += 1
        if self._depth > _DEEPEST:
            raise BadMessage("blocks are nested too deeply")
        for kind, inside in pieces:
            if kind in endings:
                self._depth -= 1
                return _all_of(writers), kind, inside
            writers.append(self._writer(kind, inside, pieces))
        if "" not in endings:
            raise BadMessage(f"{{{endings[-1]}}} is missing")
        return _all_of(writers), "", ""

    def _writer(self, kind: str, inside: str, pieces: Iterator[tuple[str, str]]) -> Writer:
        if kind == "text":
            return _text(inside)
        if kind == "if":
            return self._if(inside, pieces)
        if kind == "foreach":
            return self._foreach(inside, pieces)
        if kind == "assign" and (match := _assignment_to(inside)) is not None:
            return self._assign(match[2], match[1])
        if kind == "shown":
            match = _assignment(inside)
            return self._shown(inside) if match is None else self._assign(match[1], match[2])
        raise BadMessage(f"{{{kind}{inside[:80]}}} is not expected here")

    def _shown(self, source: str) -> Writer:
        value, show = self._expression(source), self._show

        def write(run: Run, written: list[str]) -> None:
            try:
                text = show(value(run))
            except BadMessage as error:
                raise type(error)(f"{{{source[:80]}}}: {error}") from error
            run.spend(len(text))
            written.append(text)

        return write

    def _assign(self, name: str, source: str) -> Writer:
        self._assigned.add(name)
        value = self._expression(source)

        def write(run: Run, _: list[str]) -> None:
            found = value(run)
            run.variables[name] = None if isinstance(found, Missing) else found

        return write

    def _if(self, source: str, pieces: Iterator[tuple[str, str]]) -> Writer:
        branches: list[tuple[Value, Writer]] = []
        ending, otherwise = "elseif", _all_of([])
        while ending == "elseif":
            if not source.strip():
                raise BadMessage("{if} or {elseif} without a condition")
            condition = self._expression(source, is_condition=True)
            write, ending, source = self._block(pieces, "elseif", "else", "/if")
            branches.append((condition, write))
        if ending == "else":
            otherwise, _, _ = self._block(pieces, "/if")

        def write_one(run: Run, written: list[str]) -> None:
            run.spend(0)
            next((write for condition, write in branches if is_true(condition(run))), otherwise)(run, written)

        return write_one

    def _foreach(self, source: str, pieces: Iterator[tuple[str, str]]) -> Writer:
        if (match := _each_in(source)) is not None:
            key, name, values = None, match[1], self._expression(match[2])
        elif (match := _each_as(source)) is not None:
            key, name, values = match[2], match[3], self._expression(match[1])
        else:
            raise BadMessage(f"{{foreach{source[:80]}}}: {{foreach $item in $list}} is expected")
        write, ending, _ = self._block(pieces, "foreachelse", "/foreach")
        otherwise = self._block(pieces, "/foreach")[0] if ending == "foreachelse" else None

        def write_each(run: Run, written: list[str]) -> None:
            found = values(run)
            items = found.items() if isinstance(found, dict) else enumerate(found) if isinstance(found, list) else ()
            if not found or not isinstance(found, dict | list):
                if otherwise is not None:
                    otherwise(run, written)
                elif found not in ("", [], {}):
                    raise BadMessage(f"{{foreach{source[:80]}}}: {_why_no_list(found)}")
            for place, item in items:
                run.spend(0)
                run.variables[name] = item
                if key is not None:
                    run.variables[key] = place
                write(run, written)

        return write_each


def _why_no_list(value: Any) -> str:
    return f"data has no {value.name}" if isinstance(value, Missing) else "an array is expected"


def _all_of(writers: list[Writer]) -> Writer:
    if len(writers) == 1:
        return writers[0]

    def write(run: Run, written: list[str]) -> None:
        for each in writers:
            each(run, written)

    return write


def _text(text: str) -> Writer:
    def write(run: Run, written: list[str]) -> None:
        run.spend(len(text))
        written.append(text)

    return write


_kept = lru_cache(maxsize=64)(Template)


def template(source: str, show: Show = text_of) -> Template:
    """Compile *source*, with caching.

    Args:
        formatter: Converts values to text: ``to_text``, or ``to_html`` for HTML.

    Raises:
        BadMessage: The template has a syntax error.
    """
    return (_kept if len(source) <= _KEPT_CHARACTERS else Template)(source, show)
