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

from mtaq.protocols.reports.report import MAX_VALUE_CHARS, NotAReport, Report

MAX_ELEMENTS = 200_000
MAX_DEPTH = 30
MAX_RECORDS = 5_000
#: Size limit for a tag with its attributes, which expat buffers in full.
MAX_TAG_BYTES = 262_144

_MAX_NAME_CHARS = 100
#: Elements that are always arrays.
_ARRAY_ELEMENTS = frozenset(("record", "reason", "error", "extension"))
#: Elements that are arrays inside ``auth_results`` and strings elsewhere.
_AUTH_RESULT_ELEMENTS = frozenset(("dkim", "spf"))
_NUMERIC_ELEMENTS = frozenset(("begin", "end", "count", "pct"))
_is_number = re.compile(r"[0-9]{1,15}").fullmatch
_REQUIRED_ELEMENTS = ("report_metadata", "policy_published")

#: Some reports start with whitespace, which expat rejects.
_LEADING_WHITESPACE = b" \t\r\n"
_UTF8_BOM = b"\xef\xbb\xbf"


class _StopParsing(Exception):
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
        existing_value = self.children.get(name)
        if isinstance(existing_value, list):
            existing_value.append(value)
        elif existing_value is not None:
            self.children[name] = [existing_value, value]
        else:
            is_array = name in _ARRAY_ELEMENTS or (self.name == "auth_results" and name in _AUTH_RESULT_ELEMENTS)
            self.children[name] = [value] if is_array else value

    @property
    def value(self) -> Any:
        """The element's JSON value."""
        if self.children:
            return self.children
        text = self.text.strip()
        return int(text) if self.name in _NUMERIC_ELEMENTS and _is_number(text) else text


class _FeedbackHandler:
    """Expat event handler that collects the ``feedback`` element."""

    def __init__(self) -> None:
        self.feedback: dict[str, Any] = {}
        self.truncated = False
        self._stack: list[_Element] = []
        self._element_count = 0
        self._record_count = 0

    def start(self, qualified_name: str, _: Any) -> None:
        name = qualified_name.rpartition(" ")[2]
        self._element_count += 1
        if len(self._stack) == MAX_DEPTH or len(name) > _MAX_NAME_CHARS:
            raise NotAReport("elements are nested too deeply")
        if not self._stack and name not in ("feedback", "schema"):  # some reporters wrap it in a schema element
            raise NotAReport("unexpected root element")
        if self._element_count > MAX_ELEMENTS or self._record_count == MAX_RECORDS:
            self._truncate()
        self._stack.append(_Element(name))

    def end(self, _: str) -> None:
        element = self._stack.pop()
        value = element.value
        self._record_count += element.name == "record"
        if element.name == "feedback":
            if isinstance(value, dict):
                self.feedback = value
            raise _StopParsing
        if self._stack and value != "":
            self._stack[-1].add(element.name, value)

    def text(self, text: str) -> None:
        if self._stack and len(self._stack[-1].text) < MAX_VALUE_CHARS:
            self._stack[-1].text = (self._stack[-1].text + text)[:MAX_VALUE_CHARS]

    def reject_entity(self, *_: Any) -> NoReturn:
        raise NotAReport("XML entities are not allowed")

    def _truncate(self) -> NoReturn:
        self.truncated = True
        self.feedback = next((element.children for element in self._stack if element.name == "feedback"), {})
        raise _StopParsing


def parse_aggregate(chunks: Iterable[bytes]) -> Report:
    """Parse an aggregate report from chunks of XML.

    Raises:
        NotAReport: The document is not a report, is malformed, or declares entities.
    """
    handler = _FeedbackHandler()
    try:
        _parse(chunks, handler)
    except _StopParsing:
        pass
    except (expat.ExpatError, ValueError, LookupError) as error:  # the last two mean an unknown encoding
        raise NotAReport(f"not XML: {error}") from error
    if not all(isinstance(handler.feedback.get(name), dict) for name in _REQUIRED_ELEMENTS):
        raise NotAReport("not an aggregate report")
    properties: dict[str, Any] = {"feedback": handler.feedback}
    if handler.truncated:
        properties["truncated"] = True
    truncatable_path = ("feedback", "record") if isinstance(handler.feedback.get("record"), list) else ()
    return Report("dmarc", properties, truncatable_path)


def _parse(chunks: Iterable[bytes], handler: _FeedbackHandler) -> None:
    parser = expat.ParserCreate(namespace_separator=" ")
    parser.buffer_text = True
    parser.StartElementHandler = handler.start
    parser.EndElementHandler = handler.end
    parser.CharacterDataHandler = handler.text
    parser.EntityDeclHandler = handler.reject_entity
    parser.ExternalEntityRefHandler = handler.reject_entity
    parser.SkippedEntityHandler = handler.reject_entity
    fed_bytes = 0
    for chunk in chunks:
        if not fed_bytes:
            chunk = chunk.removeprefix(_UTF8_BOM).lstrip(_LEADING_WHITESPACE)
        parser.Parse(chunk, False)
        fed_bytes += len(chunk)
        if fed_bytes - parser.CurrentByteIndex > MAX_TAG_BYTES:
            raise NotAReport("XML tag too long")
    parser.Parse(b"", True)
