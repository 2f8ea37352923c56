"""Render a message's texts: substitute variables, inline CSS and apply a transfer encoding."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

from mtaq.letters.mailboxes import disguised, one_line
from mtaq.letters.modifiers import to_html
from mtaq.letters.template import Show, template
from mtaq.letters.values import MOST_WORK, text_of
from mtaq.mime.transfer import to_base64, to_quoted_printable
from mtaq.model.errors import BadMessage

#: Size limits for CSS inlining. Parse time is quadratic in nesting depth, and reaches a few seconds at these limits.
CHARACTERS_LIMIT = 2_000_000
TAGS_LIMIT = 20_000

_STYLED_TAG = re.compile(r"""(<[a-z][^<>]*?\sstyle=")([^"]*!\s*important[^"]*)\"""", re.IGNORECASE)
_IMPORTANT = re.compile(r"\s*!\s*important", re.IGNORECASE)
_DOCTYPE = re.compile(r"\s*<!doctype[^<>]*>", re.IGNORECASE)
#: ``<![if !mso]>`` and ``<![endif]>``, which the inliner turns into comments.
_OUTLOOK_TAG = re.compile(r"<!--(\[(?:if\s[^\]<>]*|endif)\])-->", re.IGNORECASE)
#: One CSS declaration. Entities such as ``&amp;``, strings and ``url(…)`` may contain semicolons.
_DECLARATION = re.compile(r"(?>(?:&#?\w+;|'(?:[^'\\]|\\.)*+'|\([^()]*\)|[^;&'(]++|[^;])+)")


@dataclass(frozen=True, slots=True)
class Filler:
    """Renders the texts of one message.

    Attributes:
        variables: The template variables; ``None`` disables templating.
        inline_css: Whether to inline CSS into ``style`` attributes.
        max_work: The work budget per text, in characters processed.
    """

    variables: Mapping[str, Any] | None
    inline_css: bool = False
    most_work: int = MOST_WORK

    def plain(self, text: str, where: str) -> str:
        """Render a plain-text template."""
        return self._filled(text, text_of, where)

    def html(self, text: str, where: str) -> str:
        """Render an HTML template and inline its CSS if requested."""
        text = self._filled(text, to_html, where)
        if not self.inline_css or "<style" not in text.lower():
            return text
        if text.count("<") > TAGS_LIMIT or len(text) > CHARACTERS_LIMIT:
            raise BadMessage(f"{where}: too large for CSS inlining")
        return _as_before(text, _STYLED_TAG.sub(_without_important, _inliner().inline(text)))

    def line(self, text: str, where: str) -> str:
        """Render a header value, removing line breaks from substituted values."""
        return self._filled(text, _in_line, where)

    def addresses(self, text: str, where: str) -> str:
        """Render an address header, escaped for ``parse_mailboxes``."""
        return self._filled(text, disguised, where)

    def _filled(self, text: str, show: Show, where: str) -> str:
        if self.variables is None or ("{" not in text and "%7" not in text):
            return text
        try:
            return template(text, show).fill(self.variables, self.most_work)
        except BadMessage as error:
            raise type(error)(f"{where}: {error}") from error


def _in_line(value: Any) -> str:
    return one_line(text_of(value))


@cache
def _inliner() -> Any:
    """Return an inliner that loads no remote stylesheets and keeps rules it cannot inline, such as ``@media``."""
    import css_inline  # imported only when needed

    return css_inline.CSSInliner(
        keep_style_tags=True, remove_inlined_selectors=True, keep_link_tags=True, load_remote_stylesheets=False
    )


def _without_important(tag: re.Match[str]) -> str:
    """Remove ``!important`` from inline styles: Outlook ignores such declarations, and they defeat ``@media``.

    Those declarations are moved last, so that a ``padding`` cannot override an important ``padding-left``.
    """
    declarations = sorted(_DECLARATION.findall(tag[2]), key=lambda each: _IMPORTANT.search(each) is not None)
    return f'{tag[1]}{_IMPORTANT.sub("", ";".join(map(str.strip, declarations)))}"'


def _as_before(source: str, styled: str) -> str:
    """Restore the doctype and Outlook conditionals, which the inliner rewrites."""
    if (kind := _DOCTYPE.match(source)) is not None:
        styled = _DOCTYPE.sub(lambda _: kind[0], styled, count=1)
    return _OUTLOOK_TAG.sub(r"<!\1>", styled) if "<![" in source else styled


def encoded(text: str) -> tuple[str, bytes]:
    """Encode *text* as UTF-8 with CRLF in the shorter transfer encoding; return its name and the result."""
    lines = text.replace("\r\n", "\n").replace("\r", "\n").removesuffix("\n") + "\n"
    octets = lines.replace("\n", "\r\n").encode("utf-8", "replace")
    if len(octets) > 1.5 * len(lines) + lines.count("\n"):
        return "base64", to_base64(octets, b"\r\n") + b"\r\n"
    return "quoted-printable", to_quoted_printable(octets, b"\r\n")
