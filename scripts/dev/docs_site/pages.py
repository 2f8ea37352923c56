"""Read the pages as a code host does (CommonMark with tables), and write them for Zensical."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode

COMMONMARK = MarkdownIt("commonmark").enable("table")

_NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"
_LIST_MARKER = re.compile(r" *(?P<marker>(?:[-*+]|\d+[.)]) +)")
_CODE_SPAN = re.compile(r"(`+).+?\1")


def find_links(text: str) -> set[str]:
    """Return the targets of a page's links and images."""
    nodes = SyntaxTreeNode(COMMONMARK.parse(text)).walk(include_self=False)
    return {str(node.attrs.get("href") or node.attrs.get("src")) for node in nodes if node.type in ("link", "image")}


def read_navigation(index: str) -> dict[str, dict[str, str]]:
    """Return the title and link in the first column of each table row, by the heading of that column."""
    sections: dict[str, dict[str, str]] = {}
    for table in SyntaxTreeNode(COMMONMARK.parse(index)).children:
        if table.type == "table":
            heading, *cells = (row.children[0] for row in table.walk() if row.type == "tr")
            links = (node for cell in cells for node in cell.walk() if node.type == "link")
            sections[_get_text(heading)] = {_get_text(link): str(link.attrs["href"]) for link in links}
    return sections


def _get_text(node: SyntaxTreeNode) -> str:
    return "".join(each.content for each in node.walk() if each.type in ("text", "code_inline"))


def to_python_markdown(text: str) -> str:
    """Rewrite what Zensical's parser, Python-Markdown, would read differently.

    It wants a blank line before a list, table or code block, and four spaces of indentation in a list item. In a table,
    it would show the backslash of an escaped ``|`` in a code span.
    """
    original = text.split("\n")
    lines = list(original)
    block_starts = set()
    for node in SyntaxTreeNode(COMMONMARK.parse(text)).walk(include_self=False):
        if node.map is None:
            continue
        start, end = node.map
        if node.type == "tr":
            lines[start] = _CODE_SPAN.sub(lambda span: span[0].replace("\\|", "|"), lines[start])
        elif node.type == "list_item" and (item := _LIST_MARKER.match(original[start])):
            indent = " " * (4 - len(item["marker"]))
            lines[start + 1 : end] = [line and indent + line for line in lines[start + 1 : end]]
        if node.type in ("table", "fence") or (node.type.endswith("_list") and node.level == 0):
            block_starts.add(start)
        elif node.type == "list_item" and any(child.type in ("table", "fence") for child in node.children):
            block_starts.add(end)
    for start in block_starts:
        if 0 < start < len(lines) and original[start - 1].strip():
            lines[start] = "\n" + lines[start]
    return "\n".join(lines)


def render_file(path: Path, content: str) -> str:
    """Return a page that shows a source file, with a link to the file itself."""
    fence = "`" * max([3, *(len(run) + 1 for run in re.findall("`+", content))])
    download = f'<a href="{path.name}" download>Download</a>'
    return (
        f"{_NOT_SEARCHED}# `{path}`\n\n{download}\n\n{fence}{path.suffix[1:] or 'text'}\n{content.rstrip()}\n{fence}\n"
    )


def render_directory(path: Path, names: Iterable[str]) -> str:
    """Return a page that links to the files of a directory."""
    return f"{_NOT_SEARCHED}# `{path}/`\n\n" + "".join(f"- [`{name}`]({name})\n" for name in names)
