"""Convert a JSON list of objects, or JSON Lines, to CSV, so that other providers' exports can be read as tables."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any

from mtaq.protocols.tables.columns import MAX_LINE_LENGTH, Column, TableError, normalize_name

#: JSON is not streamed.
_MAX_JSON_BYTES = 64 << 20
_MAX_JSON_COLUMNS = 100
is_json = re.compile(rb'(?:\xef\xbb\xbf)?\s*(?:\{\s*"|\[\s*[\]{"])').match
_find_non_space = re.compile(r"\S").search


def convert_json(blocks: Iterator[bytes], key: Column, columns: Mapping[str, Column]) -> Iterator[tuple[int, str]]:
    """Yield a header and the records of a JSON export as numbered CSV lines.

    Args:
        columns: The expected columns, by each of their normalized names.
    """

    def is_key_name(name: str) -> bool:
        return columns.get(normalize_name(name)) is key

    content = bytearray()
    for block in blocks:
        content += block
        if len(content) > _MAX_JSON_BYTES:
            raise TableError(1, f"a JSON file may have up to {_MAX_JSON_BYTES >> 20} MB; split it, or use CSV")
    records = [
        record if isinstance(record, dict) else {key.name: record}
        for document in _parse_json_documents(content.decode("utf-8-sig", "replace"))
        for record in _find_records(document, is_key_name)
    ]
    names = list(dict.fromkeys(chain.from_iterable(records)))
    if records and not any(map(is_key_name, names)):
        raise TableError(1, f"expected JSON objects with a property named {key.name}")
    names = sorted(names, key=lambda name: normalize_name(name) not in columns)[:_MAX_JSON_COLUMNS]
    if records:
        yield 1, _join_cells(names)
    known_names = {name for name in names if normalize_name(name) in columns}
    for number, record in enumerate(records, 1):
        cells = [record.get(name) if name in known_names else "-" for name in names]  # others may be long
        yield number, _join_cells(cells)


def _find_records(document: Any, is_key_name: Callable[[str], bool]) -> list[Any]:
    """Return the items of a list, also if it is wrapped as in ``{"items": […]}``, or else the document itself."""
    if isinstance(document, dict) and not any(map(is_key_name, document)):
        lists = [value for value in document.values() if isinstance(value, list)]
        return lists[0] if len(lists) == 1 else [document]
    return document if isinstance(document, list) else [document]


def _parse_json_documents(text: str) -> Iterator[Any]:
    """Yield each JSON value of *text*, such as the concatenated pages of an API's response."""
    decoder, position = json.JSONDecoder(), 0
    while match := _find_non_space(text, position):
        try:
            document, position = decoder.raw_decode(text, match.start())
        except (ValueError, RecursionError) as error:
            raise TableError(getattr(error, "lineno", 1), f"invalid JSON: {getattr(error, 'msg', error)}") from None
        yield document


def _join_cells(values: Sequence[Any]) -> str:
    """Return JSON values as one CSV line. Values other than strings and numbers become empty cells."""
    texts = (str(value)[: MAX_LINE_LENGTH // 4] if type(value) in (str, int, float) else "" for value in values)
    line = ",".join('"' + " ".join(text.replace('"', '""').splitlines()) + '"' for text in texts)
    return line.encode("utf-8", "surrogatepass").decode("utf-8", "replace")
