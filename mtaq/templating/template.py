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

from mtaq.model.errors import BadMessage
from mtaq.templating.expression import Evaluator, ExpressionParser
from mtaq.templating.modifiers import to_html
from mtaq.templating.values import STEP_COST, RenderContext, Undefined, WorkBudget, is_true, to_text

Writer = Callable[[RenderContext, list[str]], None]
ValueFormatter = Callable[[Any], str]

#: Larger templates are not cached, which bounds the cache's size.
_MAX_CACHED_CHARS = 200_000
_MAX_DEPTH = 30
#: Each tag takes about 40 µs to compile.
MAX_TAGS = 5_000

#: The body of a tag; braces are allowed only inside quotes.
_TAG_BODY = r"""(?>(?:[^{}"']++|"(?:[^"\\]|\\.)*+"|'(?:[^'\\]|\\.)*+')*)"""
#: The first character of a name, which may be non-ASCII.
_LETTER_PATTERN = r"[^\W\d]"
#: A string literal with a modifier: ``{'now'|date_format:'%Y'}``.
_MODIFIED_LITERAL = rf"""(?:'[^'{{}}]*+'|"[^"{{}}]*+")\s*+\|\s*+{_LETTER_PATTERN}"""
_TAG = re.compile(
    rf"""\{{(?:
    literal\}}(?P<literal>.*?)(?:\{{/literal\}}|\Z)
    |(?P<comment>\*(?![a-z-]+\s*:)(?>(?:[^{{}}*]++|\*(?!\}})|\{{[^{{}}]*\}})*)\*)\}}
    |\s*+(?P<word>else|/if|endif|foreachelse|/foreach|ldelim|rdelim)\s*\}}
    |(?P<mode>escape|mode=\w+)\}}
    |(?P<block>(?:if|else\s*if|foreach|assign)(?:(?:[\s&]|\([\s(!]*\$){_TAG_BODY})?)\}}
    |(?P<shown>(?:\${_LETTER_PATTERN}|{_MODIFIED_LITERAL}){_TAG_BODY})\}}
    |(?P<open>(?:if|else\s*if|foreach|assign)\s|\${_LETTER_PATTERN})
    |(?P<torn>(?>(?:\s*+<[^<>{{}}]*+>)+)\s*+\${_LETTER_PATTERN}[^{{}}]*+)\}}
    |(?P<maybe>[^{{}}\n$]++\${_LETTER_PATTERN}[^{{}}\n]*+)\}}
    |(?P<unknown>/\w+|include\s[^{{}}]*+)\}}
    |(?P<foreign>\{{\s*{_LETTER_PATTERN}[\w.-]*\s*\}}\}}|{_LETTER_PATTERN}[\w-]*\}})
    )""",
    re.VERBOSE | re.DOTALL | re.IGNORECASE,
)
_match_block_name = re.compile(r"(else)?\s*(if|foreach|assign)", re.IGNORECASE).match
#: HTML editors percent-encode ``{$name}`` inside links.
_URL_ENCODED_TAG = re.compile(r"""%7B((?:\$|%24)(?>(?:(?!%7[BD])[^\s"<>{}])+))%7D""", re.IGNORECASE)
#: Soft hyphens and zero-width characters inserted by editors and chat apps.
_INVISIBLE_CHARS = dict.fromkeys(map(ord, "\u00ad\u200b\u200c\u200d\u2060\ufeff"))
_DELIMITERS = {"ldelim": "{", "rdelim": "}"}
_match_assignment = re.compile(r"\$(\w+)\s*=(?![=~>])(.*)", re.DOTALL).fullmatch
_match_assign_to = re.compile(r"(.*)\sto\s+\$(\w+)\s*", re.DOTALL | re.IGNORECASE).fullmatch
_match_foreach_in = re.compile(r"\s*\$(\w+)\s+in\s(.*)", re.DOTALL | re.IGNORECASE).fullmatch
_match_foreach_as = re.compile(r"(.*)\sas\s+(?:\$(\w+)\s*=>\s*)?\$(\w+)\s*", re.DOTALL | re.IGNORECASE).fullmatch


class Template:
    """A compiled template."""

    def __init__(self, source: str, formatter: ValueFormatter) -> None:
        """Compile *source*; *formatter* converts values to text. Raises ``BadMessage`` on a syntax error."""
        self._formatter = formatter
        self._assigned_names: set[str] = set()
        self._foreign_tags: dict[str, str] = {}
        self._depth = 0
        self._write, _, _ = self._compile_block(self._tokenize(source), "")

    def render(self, variables: Mapping[str, Any], budget: WorkBudget | None = None) -> str:
        """Render the template. Raises ``BadMessage`` if a variable is missing or the work budget is exceeded."""
        for name, tag in self._foreign_tags.items():
            if name in variables:
                raise BadMessage(
                    f"{tag} would not be replaced: use {{${name}}} for a variable, or {{literal}} to keep the braces"
                )
        output: list[str] = []
        self._write(RenderContext(variables, budget or WorkBudget(), is_html=self._formatter is to_html), output)
        return "".join(output)

    def _tokenize(self, source: str) -> Iterator[tuple[str, str]]:
        """Yield ``(kind, body)`` for each tag and run of text."""
        source, position = _URL_ENCODED_TAG.sub(lambda tag_match: f"{{{unquote(tag_match[1])}}}", source), 0
        for index, match in enumerate(_TAG.finditer(source)):
            if index == MAX_TAGS:
                raise BadMessage(f"the template has more than {MAX_TAGS} tags")
            if match.start() > position:
                yield "text", source[position : match.start()]
            position = match.end()
            kind = str(match.lastgroup)
            body = match[kind]
            if self._formatter is to_html and "&" in body and kind in ("block", "shown", "maybe"):
                body = html.unescape(body)  # HTML editors escape > and quotes
            if kind in ("block", "shown", "maybe") and not body.isascii():
                body = body.translate(_INVISIBLE_CHARS)
            if kind == "open":
                raise BadMessage(f"{source[match.start() :][:80]}: unclosed tag")
            if kind == "block":
                name = _match_block_name(body)
                assert name is not None
                yield "".join(name.groups("")).lower(), body[name.end() :]
            elif kind == "word":
                word = body.lower().replace("endif", "/if")
                yield ("text", _DELIMITERS[word]) if word in _DELIMITERS else (word, "")
            elif kind == "torn":
                raise BadMessage(f"{match[0][:80]}: the template tag contains HTML; retype it without formatting")
            elif kind == "unknown":
                raise BadMessage(f"{match[0][:80]} is not a supported tag; use {{literal}} to keep the braces")
            elif kind == "foreign":
                self._record_foreign_tag(match[0])
                yield "text", match[0]
            elif kind == "literal":
                yield "text", body
            elif kind == "maybe":
                yield ("shown", body) if self._is_expression(body) else ("text", match[0])
            elif kind == "shown":
                yield kind, body
        yield "text", source[position:]

    def _record_foreign_tag(self, tag: str) -> None:
        name = tag.strip("{} \t\r\n")
        if tag.startswith("{{"):
            raise BadMessage(
                f"{tag[:80]} is not a valid tag: use {{${name}}} for a variable, or {{literal}} to keep the braces"
            )
        self._foreign_tags[name] = tag

    def _is_expression(self, body: str) -> bool:
        try:
            self._compile_expression(body)
        except BadMessage:
            return False
        return True

    def _compile_expression(self, source: str, *, is_condition: bool = False) -> Evaluator:
        try:
            parser = ExpressionParser(source, self._assigned_names, is_condition=is_condition)
            return parser.expect_end(parser.parse_expression())
        except BadMessage as error:
            raise BadMessage(f"{{{source.strip()[:80]}}}: {error}") from error

    def _compile_block(self, tokens: Iterator[tuple[str, str]], *end_tags: str) -> tuple[Writer, str, str]:
        """Compile the template up to the next end tag, and return the block's render function and that tag.

        An empty string in *end_tags* stands for the end of the input.
        """
        writers: list[Writer] = []
        self._depth += 1
        if self._depth > _MAX_DEPTH:
            raise BadMessage("blocks are nested too deeply")
        for kind, body in tokens:
            if kind in end_tags:
                self._depth -= 1
                return _combine_writers(writers), kind, body
            writers.append(self._compile_token(kind, body, tokens))
        if "" not in end_tags:
            raise BadMessage(f"{{{end_tags[-1]}}} is missing")
        return _combine_writers(writers), "", ""

    def _compile_token(self, kind: str, body: str, tokens: Iterator[tuple[str, str]]) -> Writer:
        if kind == "text":
            return _make_text_writer(body)
        if kind == "if":
            return self._compile_if(body, tokens)
        if kind == "foreach":
            return self._compile_foreach(body, tokens)
        if kind == "assign" and (match := _match_assign_to(body)) is not None:
            return self._compile_assign(match[2], match[1])
        if kind == "shown":
            match = _match_assignment(body)
            return self._compile_output(body) if match is None else self._compile_assign(match[1], match[2])
        raise BadMessage(f"unexpected tag {{{kind}{body[:80]}}}")

    def _compile_output(self, source: str) -> Writer:
        value, formatter = self._compile_expression(source), self._formatter

        def write(context: RenderContext, output: list[str]) -> None:
            try:
                text = formatter(value(context))
            except BadMessage as error:
                raise type(error)(f"{{{source[:80]}}}: {error}") from error
            context.spend(len(text))
            output.append(text)

        return write

    def _compile_assign(self, name: str, source: str) -> Writer:
        self._assigned_names.add(name)
        value = self._compile_expression(source)

        def write(context: RenderContext, _: list[str]) -> None:
            context.spend(0)
            result = value(context)
            context.variables[name] = None if isinstance(result, Undefined) else result

        return write

    def _compile_if(self, source: str, tokens: Iterator[tuple[str, str]]) -> Writer:
        branches: list[tuple[Evaluator, Writer]] = []
        end_tag, else_writer = "elseif", _combine_writers([])
        while end_tag == "elseif":
            if not source.strip():
                raise BadMessage("{if} or {elseif} without a condition")
            condition = self._compile_expression(source, is_condition=True)
            write, end_tag, source = self._compile_block(tokens, "elseif", "else", "/if")
            branches.append((condition, write))
        if end_tag == "else":
            else_writer, _, _ = self._compile_block(tokens, "/if")

        def write_branch(context: RenderContext, output: list[str]) -> None:
            context.spend(STEP_COST * (len(branches) - 1))
            next((write for condition, write in branches if is_true(condition(context))), else_writer)(context, output)

        return write_branch

    def _compile_foreach(self, source: str, tokens: Iterator[tuple[str, str]]) -> Writer:
        if (match := _match_foreach_in(source)) is not None:
            key, name, evaluate_items = None, match[1], self._compile_expression(match[2])
        elif (match := _match_foreach_as(source)) is not None:
            key, name, evaluate_items = match[2], match[3], self._compile_expression(match[1])
        else:
            raise BadMessage(f"{{foreach{source[:80]}}}: expected {{foreach $item in $list}}")
        write, end_tag, _ = self._compile_block(tokens, "foreachelse", "/foreach")
        else_writer = self._compile_block(tokens, "/foreach")[0] if end_tag == "foreachelse" else None

        def write_each(context: RenderContext, output: list[str]) -> None:
            context.spend(0)
            result = evaluate_items(context)
            items = (
                result.items() if isinstance(result, dict) else enumerate(result) if isinstance(result, list) else ()
            )
            if not result or not isinstance(result, dict | list):
                if else_writer is not None:
                    else_writer(context, output)
                elif result not in ("", [], {}):
                    raise BadMessage(f"{{foreach{source[:80]}}}: {_explain_not_iterable(result)}")
            for item_key, item in items:
                context.spend(0)
                context.variables[name] = item
                if key is not None:
                    context.variables[key] = item_key
                write(context, output)

        return write_each


def _explain_not_iterable(value: Any) -> str:
    return f"the template data has no {value.name}" if isinstance(value, Undefined) else "expected an array"


def _combine_writers(writers: list[Writer]) -> Writer:
    if len(writers) == 1:
        return writers[0]

    def write(context: RenderContext, output: list[str]) -> None:
        for writer in writers:
            writer(context, output)

    return write


def _make_text_writer(text: str) -> Writer:
    def write(context: RenderContext, output: list[str]) -> None:
        context.spend(len(text))
        output.append(text)

    return write


_compile_template_cached = lru_cache(maxsize=64)(Template)


def compile_template(source: str, formatter: ValueFormatter = to_text) -> Template:
    """Compile *source*, with caching.

    Args:
        formatter: Converts values to text: ``to_text``, or ``to_html`` for HTML.

    Raises:
        BadMessage: The template has a syntax error.
    """
    return (_compile_template_cached if len(source) <= _MAX_CACHED_CHARS else Template)(source, formatter)
