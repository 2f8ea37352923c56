"""Convert untrusted HTML to readable plain text, in time proportional to its size.

The markup is read once, and no tree is built. Every pattern consumes what it scans, even if a tag is never closed.
"""

from __future__ import annotations

import html
import re
from collections import defaultdict
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

#: The number of tags, attributes and character references that are interpreted in one message.
MAX_TOKENS = 200_000
_TOKEN_LIMIT = f"more than {MAX_TOKENS:,} HTML tags, attributes and character references"
#: Deeper lists are not indented further.
_MAX_LIST_DEPTH = 5
_LIST_INDENT = 4
_BULLETS = "**+o-*"  # by depth

#: A tag, a comment or a declaration (HTML Standard §13.2.5). The repeat is bounded because each round needs memory.
_TAG = re.compile(
    r"""<(?:(/?)([a-zA-Z][^\s/>]*+)((?>(?:[^=>]*+=\s*+(?:"[^"]*+"?|'[^']*+'?|[^\s>]*+)){0,1000})([^>]*+))>?"""
    r"|!--(?:-?>|.*?(?:--!?>|\Z))|[!?/][^>]*+>?)",
    re.DOTALL,
)
_ATTRIBUTE = re.compile(r"""([^\s/=]++)(?:\s*+=\s*+(?:"([^"]*+)"?|'([^']*+)'?|(\S*+)))?""")
_REFERENCE = re.compile(r"&(?:#0*[0-9]{1,20}|#[xX]0*[0-9a-fA-F]{1,20}|[a-zA-Z][a-zA-Z0-9]{1,31});?")
_LEADING_ZEROS = re.compile("(?<=#)0+")  # int() rejects very long numbers
_DISPLAY = re.compile(r"(?<![\w-])display\s*+:\s*+([\w-]++)")
_is_preformatted = re.compile(r"white-space\s*+:\s*+pre").search
_CONTROL_CHARACTERS = re.compile("[\0-\x08\x0b\x0c\x0e-\x1f\x85\u2028\u2029\ud800-\udfff\ufffe\uffff]")
_BLANK_LINES = re.compile(r"\n{3,}")

#: Elements whose content is neither markup nor visible, each with the search for its end tag.
_RAW_TEXT_ENDS = {name: re.compile(rf"</{name}[\s/>]", re.IGNORECASE).search for name in ("script", "style", "title")}
_VOID_TAGS = frozenset(("area", "base", "br", "col", "embed", "hr", "img", "input", "link", "meta", "source", "wbr"))
_CELL_TAGS = frozenset(("td", "th", "button", "option"))
_LIST_TAGS = ("ul", "ol")
#: The line breaks around a block element; two leave a blank line.
_BLOCK_BREAKS = dict.fromkeys(("p", "figure", "h1", "h2", "h3", "h4", "h5", "h6"), 2) | dict.fromkeys((
    "address", "article", "aside", "blockquote", "caption", "center", "dd", "details", "div", "dl", "dt", "fieldset",
    "figcaption", "footer", "form", "header", "hgroup", "hr", "li", "main", "nav", "ol", "pre", "section", "summary",
    "table", "tr", "ul",
), 1)  # fmt: skip
#: Start tag → the open elements that it ends, and the containers that shield them.
_IMPLIED_ENDS = {
    "td": (("td", "th"), ()), "th": (("td", "th"), ()), "tr": (("td", "th", "tr"), ()),
    "tbody": (("td", "th", "tr", "thead", "tbody"), ()), "li": (("li",), _LIST_TAGS), "dt": (("dt", "dd"), ("dl",)),
    "dd": (("dt", "dd"), ("dl",)), "option": (("option",), ()), "body": (("head",), ()),
}  # fmt: skip


@dataclass
class Budget:
    """The number of tokens that may still be interpreted. All parts of a message share one budget."""

    tokens: int = MAX_TOKENS
    exceeded_limit: str = ""  #: describes the limit that left some markup uninterpreted


def _shorten_url(url: str) -> str:
    """Return *url* without the parts that people leave out when they write one."""
    return url.removeprefix("https://").removeprefix("http://").removeprefix("www.").removesuffix("/")


def text_of_html(markup: str, budget: Budget | None = None) -> str:
    """Return the visible text of *markup*. Links are followed by their URL, and quoted lines start with ``>``.

    Once the budget is spent, tags become spaces and character references stay as they are, so no word is lost.
    """
    markup = _CONTROL_CHARACTERS.sub(" ", markup).replace("\r\n", "\n").replace("\r", "\n")
    text = _Converter(budget or Budget()).convert(markup)
    return _BLANK_LINES.sub("\n\n", "\n".join(map(str.rstrip, text.split("\n")))).strip("\n")


class _Element(NamedTuple):
    """An open element. The fields after *breaks* are inherited."""

    name: str = ""
    breaks: int = 0
    block_index: int = 0  #: the position of the innermost block element or table cell in the stack
    list_depth: int = 0
    is_hidden: bool = False
    is_quoted: bool = False
    is_preformatted: bool = False


class _Converter:
    """Tracks the open elements of one document. Each tag takes constant time, however deeply it is nested."""

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self._writer = _Writer()
        self._stack = [_Element()]
        self._indexes: defaultdict[str, list[int]] = defaultdict(list)  # positions in the stack, by name
        self._item_counts: dict[int, int] = {}  # by the position of the list
        self._link_url = ""
        self._link_label: list[str] = []

    def convert(self, markup: str) -> str:
        position = 0
        while self._budget.tokens > 0 and (tag := _TAG.search(markup, position)):
            if tag.start() > position:
                self._add_text(markup[position : tag.start()])
            self._budget.tokens -= 1
            position, name = tag.end(), (tag[2] or "").lower()
            if tag[4] and "=" in tag[4]:  # the tag may not end here
                self._budget.exceeded_limit = "an HTML tag with more than 1,000 attributes"
            if tag[1]:
                self._end_tag(name)
            elif name in _RAW_TEXT_ENDS:
                if not tag[3].endswith("/"):
                    end_tag = _RAW_TEXT_ENDS[name](markup, position)
                    position = end_tag.start() if end_tag else len(markup)
            elif name:
                self._start_tag(name, tag[3])
        if self._budget.tokens <= 0:
            self._close_from(1)  # or all the rest could be hidden or quoted
        rest, tag_count = _TAG.subn(" ", markup[position:])
        if tag_count:
            self._budget.exceeded_limit = _TOKEN_LIMIT
        self._add_text(rest)
        self._close_from(1)
        return "".join(self._writer.pieces)

    def _add_text(self, text: str) -> None:
        element = self._stack[-1]
        if not element.is_hidden:
            text = self._decode_references(text)
            self._writer.write(text, element)
            if self._link_url:
                self._link_label.append(text)

    def _decode_references(self, text: str, *, is_url: bool = False) -> str:
        def decode(match: re.Match[str]) -> str:
            is_parameter = is_url and not match[0].endswith(";")  # as in "?a=1&copy=2"
            return match[0] if is_parameter else html.unescape(_LEADING_ZEROS.sub("0", match[0]))

        if "&" not in text:
            return text
        tokens = max(self._budget.tokens, 0)
        if text.count("&") > tokens and any(islice(_REFERENCE.finditer(text), tokens, None)):
            self._budget.exceeded_limit = _TOKEN_LIMIT
        if not tokens:
            return text
        text, count = _REFERENCE.subn(decode, text, self._budget.tokens)
        self._budget.tokens -= count
        return _CONTROL_CHARACTERS.sub(" ", text).replace("\r", " ")

    def _start_tag(self, name: str, attribute_text: str) -> None:
        breaks = _BLOCK_BREAKS.get(name, 0)
        if breaks:
            self._close_from(self._find_open("p"))
        if name in _IMPLIED_ENDS:
            ended_names, containers = _IMPLIED_ENDS[name]
            for ended_name in ended_names:
                self._close_from(self._find_open(ended_name, *containers))
        parent = self._stack[-1]
        if name in _VOID_TAGS:
            if not parent.is_hidden:
                self._writer.break_line(self._writer.breaks + 1 if name == "br" else breaks)
            return
        attributes = self._parse_attributes(attribute_text) if "=" in attribute_text else {}
        style = attributes.get("style", "").lower()
        display = ["", *_DISPLAY.findall(style)][-1]
        breaks = breaks or int(display == "block")
        # Word puts its settings in an <xml> element.
        is_hidden = display == "none" or (name == "xml" and bool(self._find_open("head")))
        element = _Element(
            name,
            breaks,
            len(self._stack) if name in _BLOCK_BREAKS or name in _CELL_TAGS else parent.block_index,
            min(parent.list_depth + (name in _LIST_TAGS), _MAX_LIST_DEPTH),
            parent.is_hidden or (is_hidden and not attribute_text.endswith("/")),
            parent.is_quoted or name == "blockquote",
            parent.is_preformatted or name == "pre" or _is_preformatted(style) is not None,
        )
        self._indexes[name].append(len(self._stack))
        self._stack.append(element)
        if not element.is_hidden:
            self._open(element, attributes)

    def _parse_attributes(self, text: str) -> dict[str, str]:
        attributes: dict[str, str] = {}
        for match in _ATTRIBUTE.finditer(text):
            if self._budget.tokens <= 0:
                self._budget.exceeded_limit = _TOKEN_LIMIT
                break
            self._budget.tokens -= 1
            attributes.setdefault(match[1].lower(), match[2] or match[3] or match[4] or "")
        return attributes

    def _open(self, element: _Element, attributes: dict[str, str]) -> None:
        if element.name == "a":
            self._end_link()
            url = self._decode_references(attributes.get("href", ""), is_url=True).strip().replace("\n", "")
            self._link_url = url if url.lower().startswith(("http://", "https://")) else ""
        elif element.name in _LIST_TAGS:
            self._item_counts[element.block_index] = 0
        elif element.name == "li":
            self._writer.bullet = f"{_BULLETS[element.list_depth]} "
            if index := self._find_open("ol", "ul"):
                self._item_counts[index] += 1
                self._writer.bullet = f"{self._item_counts[index]}. "
        self._mark_edge(element)

    def _end_tag(self, name: str) -> None:
        if name == "a":
            self._end_link()
        index = self._find_open(name)
        if name == "br" or (name == "p" and not index):  # browsers read these as start tags
            self._start_tag("br", "")
        elif index and name not in ("body", "html"):  # mailing lists add their footer after these
            is_misnested = index < self._stack[-1].block_index and self._stack[index].block_index != index
            if not is_misnested or self._stack[index].is_hidden or name in ("head", "thead", "tbody"):
                self._close_from(index)

    def _find_open(self, name: str, *containers: str) -> int:
        """Return the position of the innermost open *name*, or 0 if it is outside the current table or *containers*."""
        indexes = self._indexes.get(name)
        if not indexes:
            return 0
        for container in ("table", *containers):
            if (container_indexes := self._indexes.get(container)) and container_indexes[-1] > indexes[-1]:
                return 0
        return indexes[-1]

    def _close_from(self, index: int) -> None:
        """Close the element at *index* and those inside it. Does nothing for 0."""
        while 0 < index < len(self._stack):
            element = self._stack[-1]
            if not element.is_hidden:
                if element.name == "a":
                    self._end_link()
                elif element.name == "li":
                    self._writer.bullet = ""
                self._mark_edge(element)
            self._stack.pop()
            self._indexes[element.name].pop()

    def _mark_edge(self, element: _Element) -> None:
        """Separate the content of *element* from its neighbours."""
        if element.breaks:
            self._writer.break_line(element.breaks)
        elif element.name in _CELL_TAGS:
            self._writer.needs_space = True
        elif element.name == "q":
            self._writer.write('"', element)

    def _end_link(self) -> None:
        label = "".join(self._link_label).strip()
        if self._link_url and label and _shorten_url(label) != _shorten_url(self._link_url):
            self._writer.pieces.append(f" <{self._link_url}>")  # ahead of any line break that ends the label
        self._link_url, self._link_label = "", []


class _Writer:
    """Collects the text. Line breaks, bullets and spaces are held back until text follows them."""

    def __init__(self) -> None:
        self.pieces: list[str] = []
        self.breaks = 1
        self.bullet = ""
        self.needs_space = False
        self._is_line_quoted = False

    def break_line(self, count: int) -> None:
        self.breaks = max(self.breaks, count)

    def write(self, text: str, element: _Element) -> None:
        if element.is_preformatted:
            lines = text.strip("\n")
            self.breaks += len(text) - len(text.lstrip("\n"))
            if lines:
                self._write_words(lines.replace("\n", "\n> ") if element.is_quoted else lines, element)
                self.breaks = len(text) - len(text.rstrip("\n"))
        elif text:
            self.needs_space |= text[0].isspace()
            if words := " ".join(text.split()):
                self._write_words(words, element)
                self.needs_space = text[-1].isspace()

    def _write_words(self, words: str, element: _Element) -> None:
        if self.breaks:
            if self.breaks > 1:
                self.pieces.append("\n>" if self._is_line_quoted and element.is_quoted else "\n")
            self.pieces.append("\n> " if element.is_quoted else "\n")
            self.pieces.append(self.bullet.rjust(element.list_depth * _LIST_INDENT))
        elif self.needs_space:
            self.pieces.append(" ")
        self.pieces.append(words)
        self.breaks, self.bullet, self.needs_space, self._is_line_quoted = 0, "", False, element.is_quoted
