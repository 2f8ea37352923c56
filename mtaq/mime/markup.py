"""Convert untrusted HTML to readable plain text, in time proportional to its size."""

from __future__ import annotations

import html
import re
from typing import Any

#: The libraries take quadratic time, so longer HTML is converted without layout.
MAX_CHARACTERS = 500_000
MAX_TAGS = 20_000
#: Deeper lists are not indented further.
_MAX_LIST_DEPTH = 5

_INLINE_TAGS = "a|abbr|b|big|code|del|em|font|i|ins|mark|o:p|s|small|span|strike|strong|sub|sup|tt|u|wbr"
_INLINE_TAG = re.compile(rf"</?(?:{_INLINE_TAGS})(?:\s[^<>]*+)?/?>", re.IGNORECASE)
_TAGS = re.compile(r"(?>(?:<[a-z/!?][^<>]*+>\s*+)+)", re.IGNORECASE)
_INVISIBLE = re.compile(
    r"<!--(?:-?>|.*?(?:-->|\Z))|<(style|script|title|xml)[\s>].*?(?:</\1\s*+>|\Z)", re.IGNORECASE | re.DOTALL
)
#: Characters that lxml rejects.
_CONTROL_CHARACTERS = re.compile("[\0-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")
#: Other styles are ignored, because a margin can turn a few bytes into thousands of lines.
_KEPT_STYLE = re.compile(r"display\s*:\s*(?:none|block)|white-space\s*:\s*pre[a-z-]*", re.IGNORECASE)
#: Elements that inscriptis would run together, or pad into columns that scramble a page laid out with tables.
_BLOCK_TAGS = frozenset(
    ("table", "tr", "caption", "center", "section", "hr", "dl", "dt", "dd", "form", "fieldset", "details", "summary")
)
_BLANK_LINES = re.compile(r"\n{3,}")


def text_of_html(markup: str) -> str:
    """Return the visible text of *markup*. Links are followed by their URL, and quoted lines start with ``>``."""
    from lxml import etree

    from mtaq.mime.sanitize import has_long_tag

    markup = _CONTROL_CHARACTERS.sub(" ", markup)
    if len(markup) > MAX_CHARACTERS or markup.count("<") > MAX_TAGS or has_long_tag(markup):
        return _strip_tags(markup)
    parser = etree.HTMLParser(encoding="utf-8", remove_comments=True, remove_pis=True)
    # Without end tags for these elements, text that follows them is kept.
    root = etree.fromstring(re.sub(r"(?i)</(?:body|html)\s*+>", "", markup).encode(), parser)
    if root is None or parser.error_log.filter_from_fatals():  # nested too deeply
        return _strip_tags(markup)
    for element in root.iter():
        _simplify(element)
    for quote in root.xpath("//blockquote[not(ancestor::blockquote)]"):
        tail, quote.tail = quote.tail, None
        quoted_text = "\n".join(f"> {line}" for line in _render(quote).splitlines())
        quote.clear()
        quote.tag, quote.text, quote.tail = "pre", _escape(quoted_text), tail
    return _render(root)


def _simplify(element: Any) -> None:
    """Prepare an lxml element for inscriptis."""
    url, style = element.get("href", "").strip(), ";".join(_KEPT_STYLE.findall(element.get("style", "")))
    element.attrib.clear()
    element.set("style", _escape(style))
    if element.tag == "a" and url.startswith(("http://", "https://")) and element.find(".//a") is None:
        label = "".join(element.itertext()).strip()
        if label and label not in url and "none" not in style:
            element.tail = _CONTROL_CHARACTERS.sub("", f" <{url}>{element.tail or ''}")
    elif element.tag in ("td", "th", "button", "option"):
        element.tag, element.tail = "span", _CONTROL_CHARACTERS.sub("", f" {element.tail or ''}")
    elif element.tag in _BLOCK_TAGS or (element.tag in ("ul", "ol") and _is_deep_list(element)):
        element.tag = "div"
    element.text, element.tail = _escape(element.text), _escape(element.tail)


def _is_deep_list(element: Any) -> bool:
    return len(list(element.iterancestors("ul", "ol"))) >= _MAX_LIST_DEPTH


def _escape(text: str | None) -> str:
    """Protect *text* from inscriptis, which decodes character references a second time."""
    return _CONTROL_CHARACTERS.sub(" ", text or "").replace("&", "&amp;")


def _render(element: Any) -> str:
    from inscriptis.css_profiles import CSS_PROFILES
    from inscriptis.html_engine import Inscriptis
    from inscriptis.model.config import ParserConfig

    return _tidy(Inscriptis(element, ParserConfig(css=CSS_PROFILES["strict"])).get_text())


def _strip_tags(markup: str) -> str:
    """Convert HTML without parsing it: every tag that is not inline ends a line."""
    markup = " ".join(_INLINE_TAG.sub("", _INVISIBLE.sub("", markup)).split())
    return _tidy(html.unescape(re.sub("&#[0-9]{10,}", "", _TAGS.sub("\n", markup))))


def _tidy(text: str) -> str:
    return _BLANK_LINES.sub("\n\n", "\n".join(line.rstrip() for line in text.splitlines())).strip("\n")
