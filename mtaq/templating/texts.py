"""Render a message's texts: substitute variables, inline CSS and apply a transfer encoding."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

from mtaq.mime.transfer import to_base64, to_quoted_printable
from mtaq.model.errors import BadMessage
from mtaq.templating.mailboxes import escape_specials, to_single_line
from mtaq.templating.modifiers import to_html
from mtaq.templating.template import ValueFormatter, compile_template
from mtaq.templating.values import MAX_WORK, to_text

#: Size limits for CSS inlining. Parse time is quadratic in nesting depth, and reaches a few seconds at these limits.
MAX_INLINE_CSS_CHARS = 2_000_000
MAX_INLINE_CSS_TAGS = 20_000

_STYLED_TAG = re.compile(r"""(<[a-z][^<>]*?\sstyle=")([^"]*!\s*important[^"]*)\"""", re.IGNORECASE)
_IMPORTANT = re.compile(r"\s*!\s*important", re.IGNORECASE)
_DOCTYPE = re.compile(r"\s*<!doctype[^<>]*>", re.IGNORECASE)
#: ``<![if !mso]>`` and ``<![endif]>``, which the inliner turns into comments.
_OUTLOOK_TAG = re.compile(r"<!--(\[(?:if\s[^\]<>]*|endif)\])-->", re.IGNORECASE)
#: One CSS declaration. Entities such as ``&amp;``, strings and ``url(…)`` may contain semicolons.
_DECLARATION = re.compile(r"(?>(?:&#?\w+;|'(?:[^'\\]|\\.)*+'|\([^()]*\)|[^;&'(]++|[^;])+)")


@dataclass(frozen=True, slots=True)
class TextRenderer:
    """Renders the texts of one message.

    Attributes:
        variables: The template variables; ``None`` disables templating.
        inline_css: Whether to inline CSS into ``style`` attributes.
        max_work: The work budget per text, in characters processed.
    """

    variables: Mapping[str, Any] | None
    inline_css: bool = False
    max_work: int = MAX_WORK

    def render_text(self, text: str, location: str) -> str:
        """Render a plain-text template."""
        return self._render(text, to_text, location)

    def render_html(self, text: str, location: str) -> str:
        """Render an HTML template and inline its CSS if requested."""
        text = self._render(text, to_html, location)
        if not self.inline_css or "<style" not in text.lower():
            return text
        if text.count("<") > MAX_INLINE_CSS_TAGS or len(text) > MAX_INLINE_CSS_CHARS:
            raise BadMessage(f"{location}: too large for CSS inlining")
        return _restore_markup(text, _STYLED_TAG.sub(_without_important, _inliner().inline(text)))

    def render_header(self, text: str, location: str) -> str:
        """Render a header value, removing line breaks from substituted values."""
        return self._render(text, _format_header_value, location)

    def render_addresses(self, text: str, location: str) -> str:
        """Render an address header, escaped for ``parse_mailboxes``."""
        return self._render(text, escape_specials, location)

    def _render(self, text: str, formatter: ValueFormatter, location: str) -> str:
        if self.variables is None or ("{" not in text and "%7" not in text):
            return text
        try:
            return compile_template(text, formatter).render(self.variables, self.max_work)
        except BadMessage as error:
            raise type(error)(f"{location}: {error}") from error


def _format_header_value(value: Any) -> str:
    return to_single_line(to_text(value))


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
    declarations = sorted(
        _DECLARATION.findall(tag[2]), key=lambda declaration: _IMPORTANT.search(declaration) is not None
    )
    return f'{tag[1]}{_IMPORTANT.sub("", ";".join(map(str.strip, declarations)))}"'


def _restore_markup(source: str, styled: str) -> str:
    """Restore the doctype and Outlook conditionals, which the inliner rewrites."""
    if (doctype := _DOCTYPE.match(source)) is not None:
        styled = _DOCTYPE.sub(lambda _: doctype[0], styled, count=1)
    return _OUTLOOK_TAG.sub(r"<!\1>", styled) if "<![" in source else styled


def encode_body_text(text: str) -> tuple[str, bytes]:
    """Encode *text* as UTF-8 with CRLF in the shorter transfer encoding; return its name and the result."""
    lines = text.replace("\r\n", "\n").replace("\r", "\n").removesuffix("\n") + "\n"
    data = lines.replace("\n", "\r\n").encode("utf-8", "replace")
    if len(data) > 1.5 * len(lines) + lines.count("\n"):
        return "base64", to_base64(data, b"\r\n") + b"\r\n"
    return "quoted-printable", to_quoted_printable(data, b"\r\n")
