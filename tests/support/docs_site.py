"""Read the pages of a built documentation site."""

from __future__ import annotations

import html
import os
import re
from importlib.util import find_spec
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

needs_zensical = pytest.mark.skipif(
    find_spec("zensical") is None and not os.environ.get("CI"), reason="needs Zensical, which ./scripts/docs installs"
)


def read_article(page: Path) -> str:
    """Return a page's content, without the theme around it and the permalinks of its headings."""
    (article,) = re.findall(r"<article.*?(<h1.*)</article>", page.read_text(encoding="utf-8"), flags=re.DOTALL)
    return re.sub(r'<a class="headerlink".*?</a>', "", article)


def render_commonmark(text: str) -> str:
    """Return the HTML that a code host would show."""
    return str(MarkdownIt("commonmark").enable("table").render(text))


def list_structure(markup: str) -> list[str]:
    """Return the words and the names of the tags, except the tags that only affect spacing or highlighting."""
    markup = re.sub(r"</?(?:span|div|p)\b[^>]*>|<!--.*?-->", lambda tag: "" if "span" in tag[0] else " ", markup)
    return [html.unescape(word) for word in re.sub(r"(</?\w+)[^>]*>", r" \1> ", markup).split()]
