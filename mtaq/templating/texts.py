"""Render message headers and bodies: substitute variables, inline CSS and apply a transfer encoding."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from typing import Any
from urllib.parse import quote

from mtaq.model.errors import BadMessage
from mtaq.protocols.mime.transfer import to_base64, to_quoted_printable
from mtaq.protocols.mime.words import decode_words, encode_words, has_encoded_word
from mtaq.templating.mailboxes import escape_specials, to_single_line
from mtaq.templating.modifiers import to_html
from mtaq.templating.template import MAX_TAGS, ValueFormatter, compile_template
from mtaq.templating.values import MAX_WORK, WorkBudget, to_text

#: Limits for CSS inlining, per message. Parse time is quadratic in nesting depth, and reaches a few seconds at these.
MAX_INLINE_CSS_CHARS = 2_000_000
MAX_INLINE_CSS_TAGS = 20_000
#: Limits the size of the style sheets times the number of elements, since every rule may apply to every element.
_MAX_INLINE_CSS_COST = 200_000_000
#: The cost of compiling one tag, in character equivalents.
_TAG_COST = 400

_STYLE_SHEET = re.compile(r"<style.*?(?:</style|\Z)", re.IGNORECASE | re.DOTALL)
#: Headers that hold URLs in angle brackets (RFC 2369).
_URL_HEADERS = {"list-unsubscribe", "list-subscribe", "list-help", "list-post", "list-owner", "list-archive"}
_ANGLE_BRACKETED_PATTERN = re.compile(r"<\s*+([^<>]*+)>")

_STYLED_TAG = re.compile(r"""(<[a-z][^<>]*?\sstyle=")([^"]*!\s*important[^"]*)\"""", re.IGNORECASE)
_IMPORTANT_PATTERN = re.compile(r"\s*!\s*important", re.IGNORECASE)
_DOCTYPE_PATTERN = re.compile(r"\s*<!doctype[^<>]*>", re.IGNORECASE)
#: ``<![if !mso]>`` and ``<![endif]>``, which the inliner turns into comments.
_OUTLOOK_TAG = re.compile(r"<!--(\[(?:if\s[^\]<>]*|endif)\])-->", re.IGNORECASE)
#: One CSS declaration. Entities such as ``&amp;``, strings and ``url(…)`` may contain semicolons.
_CSS_DECLARATION_PATTERN = re.compile(r"(?>(?:&#?\w+;|'(?:[^'\\]|\\.)*+'|\([^()]*\)|[^;&'(]++|[^;])+)")


class TextRenderer:
    """Renders the header, plain-text and HTML templates of one message.

    Attributes:
        variables: The template variables; ``None`` disables templating.
        inline_css: Whether to inline CSS into ``style`` attributes.
    """

    def __init__(self, variables: Mapping[str, Any] | None, inline_css: bool = False, max_work: int = MAX_WORK) -> None:
        """Create a renderer. *max_work* limits the total number of characters processed across all templates."""
        self.variables = variables
        self.inline_css = inline_css
        self._budget = WorkBudget(max_work)
        self._html_tag_count = self._html_char_count = self._inline_css_cost = 0

    def render_text(self, text: str, location: str) -> str:
        """Render a plain-text template."""
        return self._render(text, to_text, location)

    def render_html(self, text: str, location: str) -> str:
        """Render an HTML template and inline its CSS if requested."""
        text = self._render(text, to_html, location)
        if not self.inline_css or "<style" not in text.lower():
            return text
        self._html_tag_count += text.count("<")
        self._html_char_count += len(text)
        self._inline_css_cost += (text.count("<") - text.count("</")) * sum(map(len, _STYLE_SHEET.findall(text)))
        if (
            self._html_tag_count > MAX_INLINE_CSS_TAGS
            or self._html_char_count > MAX_INLINE_CSS_CHARS
            or self._inline_css_cost > _MAX_INLINE_CSS_COST
        ):
            raise BadMessage(f"{location}: too large for CSS inlining")
        return _restore_markup(text, _STYLED_TAG.sub(_strip_important, _get_css_inliner().inline(text)))

    def render_header(self, text: str, location: str) -> str:
        """Render a header value, removing line breaks from substituted values."""
        return self._render(text, _format_header_value, location)

    def render_field(self, name: str, text: str, location: str) -> str:
        """Render the complete value of a header that is not an address header.

        The result is escaped where necessary, so that mail clients do not decode substituted data as encoded-words. In
        URL headers, the URLs are percent-encoded.
        """
        if name.lower() in _URL_HEADERS:
            return _ANGLE_BRACKETED_PATTERN.sub(
                lambda url: f"<{quote_url(url[1].rstrip())}>", self.render_header(text, location)
            )
        if self.variables is None or "{" not in text:
            return self.render_header(text, location)
        rendered_text = self.render_header(decode_words(text), location)
        return encode_words(rendered_text) if has_encoded_word(rendered_text) else rendered_text

    def render_addresses(self, text: str, location: str) -> str:
        """Render an address header, escaped for ``parse_mailboxes``."""
        return self._render(text, escape_specials, location)

    def _render(self, text: str, formatter: ValueFormatter, location: str) -> str:
        if self.variables is None or ("{" not in text and "%7" not in text):
            return text
        try:
            self._budget.spend(len(text) + min(text.count("{"), MAX_TAGS) * _TAG_COST)
            return compile_template(text, formatter).render(self.variables, self._budget)
        except BadMessage as error:
            raise type(error)(f"{location}: {error}") from error


def quote_url(url: str) -> str:
    """Percent-encode the characters that a URL cannot contain (RFC 3986 §2)."""
    return quote(url, safe="%:/?#[]@!$&'()*+,;=")


def _format_header_value(value: Any) -> str:
    return to_single_line(to_text(value))


@cache
def _get_css_inliner() -> Any:
    """Return an inliner that loads no remote stylesheets and keeps rules it cannot inline, such as ``@media``."""
    import css_inline  # imported only when needed

    return css_inline.CSSInliner(
        keep_style_tags=True, remove_inlined_selectors=True, keep_link_tags=True, load_remote_stylesheets=False
    )


def _strip_important(tag: re.Match[str]) -> str:
    """Remove ``!important`` from inline styles.

    Outlook ignores inline declarations that have it, and in other clients they override ``@media`` rules. The affected
    declarations are moved to the end so that they keep their precedence: otherwise a later ``padding`` would override a
    ``padding-left`` that was marked ``!important``.
    """
    declarations = sorted(
        _CSS_DECLARATION_PATTERN.findall(tag[2]),
        key=lambda declaration: _IMPORTANT_PATTERN.search(declaration) is not None,
    )
    return f'{tag[1]}{_IMPORTANT_PATTERN.sub("", ";".join(map(str.strip, declarations)))}"'


def _restore_markup(source: str, inlined_html: str) -> str:
    """Restore the doctype and Outlook conditionals, which the inliner rewrites."""
    if (doctype := _DOCTYPE_PATTERN.match(source)) is not None:
        inlined_html = _DOCTYPE_PATTERN.sub(lambda _: doctype[0], inlined_html, count=1)
    return _OUTLOOK_TAG.sub(r"<!\1>", inlined_html) if "<![" in source else inlined_html


def encode_body_text(text: str) -> tuple[str, bytes]:
    """Encode *text* as UTF-8 with CRLF line endings, using whichever transfer encoding is shorter.

    Return the name of the transfer encoding and the encoded bytes.
    """
    normalized_text = text.replace("\r\n", "\n").replace("\r", "\n").removesuffix("\n") + "\n"
    data = normalized_text.replace("\n", "\r\n").encode("utf-8", "replace")
    if len(data) > 1.5 * len(normalized_text) + normalized_text.count("\n"):
        return "base64", to_base64(data, b"\r\n") + b"\r\n"
    return "quoted-printable", to_quoted_printable(data, b"\r\n")
