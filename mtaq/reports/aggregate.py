"""Convert DMARC aggregate reports from XML to JSON (RFC 9990, RFC 7489 Appendix C).

Element names and order are preserved; namespaces and attributes are dropped. Numeric elements become numbers, and
repeatable elements are always arrays. To prevent XXE and resource exhaustion, entity declarations are rejected and
depth, element count and text length are limited.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, NoReturn
from xml.parsers import expat

from mtaq.reports.report import VALUE_LIMIT, NotAReport, Report

ELEMENTS_LIMIT = 200_000
DEPTH_LIMIT = 30
RECORDS_LIMIT = 5_000
#: Size limit for a tag with its attributes, which expat buffers in full.
TAG_BYTES = 262_144

_NAME_LIMIT = 100
#: Elements that are always arrays.
_ARRAYS = frozenset(("record", "reason", "error", "extension"))
#: Elements that are arrays inside ``auth_results`` and strings elsewhere.
_RESULTS = frozenset(("dkim", "spf"))
_NUMBERS = frozenset(("begin", "end", "count", "pct"))
_is_number = re.compile(r"[0-9]{1,15}").fullmatch
_NEEDED = ("report_metadata", "policy_published")

#: Some reports start with whitespace, which expat rejects.
_BEFORE_XML = b" \t\r\n"
_UTF8_MARK = b"\xef\xbb\xbf"


class _Read(Exception):
    """Stops the parser once the report is complete or truncated."""


class _Element:
    """An open XML element."""

    __slots__ = ("children", "name", "text")

    def __init__(self, name: str) -> None:
        self.name = name
        self.text = ""
        self.children: dict[str, Any] = {}

    def add(self, name: str, value: Any) -> None:
        """Add a child element."""
        known = self.children.get(name)
        if isinstance(known, list):
            known.append(value)
        elif known is not None:
            self.children[name] = [known, value]
        else:
            is_array = name in _ARRAYS or (self.name == "auth_results" and name in _RESULTS)
            self.children[name] = [value] if is_array else value

    @property
    def value(self) -> Any:
        """The element's JSON value."""
        if self.children:
            return self.children
        text = self.text.strip()
        return int(text) if self.name in _NUMBERS and _is_number(text) else text


class _Reader:
    """Expat event handler that collects the ``feedback`` element."""

    def __init__(self) -> None:
        self.feedback: dict[str, Any] = {}
        self.truncated = False
        self._open: list[_Element] = []
        self._elements = 0
        self._records = 0

    def start(self, qualified: str, _: Any) -> None:
        name = qualified.rpartition(" ")[2]
        self._elements += 1
        if len(self._open) == DEPTH_LIMIT or len(name) > _NAME_LIMIT:
            raise NotAReport("elements are nested too deep")
        if not self._open and name not in ("feedback", "schema"):  # some reporters wrap it in a schema element
            raise NotAReport("unexpected root element")
        if self._elements > ELEMENTS_LIMIT or self._records == RECORDS_LIMIT:
            self._cut()
        self._open.append(_Element(name))

    def end(self, _: str) -> None:
        element = self._open.pop()
        value = element.value
        self._records += element.name == "record"
        if element.name == "feedback":
            if isinstance(value, dict):
                self.feedback = value
            raise _Read
        if self._open and value != "":
            self._open[-1].add(element.name, value)

    def text(self, text: str) -> None:
        if self._open and len(self._open[-1].text) < VALUE_LIMIT:
            self._open[-1].text = (self._open[-1].text + text)[:VALUE_LIMIT]

    def refuse(self, *_: Any) -> NoReturn:
        raise NotAReport("XML entities are not allowed")

    def _cut(self) -> NoReturn:
        self.truncated = True
        self.feedback = next((element.children for element in self._open if element.name == "feedback"), {})
        raise _Read


def read_aggregate(pieces: Iterable[bytes]) -> Report:
    """Parse an aggregate report from chunks of XML.

    Raises:
        NotAReport: The document is not a report, is malformed, or declares entities.
    """
    reader = _Reader()
    try:
        _parse(pieces, reader)
    except _Read:
        pass
    except (expat.ExpatError, ValueError, LookupError) as error:  # the last two mean an unknown encoding
        raise NotAReport(f"not XML: {error}") from error
    if not all(isinstance(reader.feedback.get(name), dict) for name in _NEEDED):
        raise NotAReport("not an aggregate report")
    properties: dict[str, Any] = {"feedback": reader.feedback}
    if reader.truncated:
        properties["truncated"] = True
    long = ("feedback", "record") if isinstance(reader.feedback.get("record"), list) else ()
    return Report("dmarc", properties, long)


def _parse(pieces: Iterable[bytes], reader: _Reader) -> None:
    parser = expat.ParserCreate(namespace_separator=" ")
    parser.buffer_text = True
    parser.StartElementHandler = reader.start
    parser.EndElementHandler = reader.end
    parser.CharacterDataHandler = reader.text
    parser.EntityDeclHandler = reader.refuse
    parser.ExternalEntityRefHandler = reader.refuse
    parser.SkippedEntityHandler = reader.refuse
    fed = 0
    for piece in pieces:
        if not fed:
            piece = piece.removeprefix(_UTF8_MARK).lstrip(_BEFORE_XML)
        parser.Parse(piece, False)
        fed += len(piece)
        if fed - parser.CurrentByteIndex > TAG_BYTES:
            raise NotAReport("XML tag too long")
    parser.Parse(b"", True)
