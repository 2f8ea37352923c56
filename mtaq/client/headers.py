"""``message.headers``: a message's headers as decoded text."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any

from mtaq.client.content import MessageContent
from mtaq.model.errors import BadMessage
from mtaq.protocols.mime.edit import edit_headers
from mtaq.protocols.mime.header_text import (
    decode_header_text,
    encode_header_text,
    find_header_limit,
    find_header_values,
)
from mtaq.protocols.mime.headers import header_end, headers_to_dict


class HeaderView(MutableMapping[str, str]):
    """The value of ``Message.headers``: a mutable mapping from header names to decoded text.

    ``headers["Reply-To"] = "help@example.com"`` sets a header, and ``del headers["Reply-To"]`` removes it. mtaq encodes
    and folds the text. The view is live, and includes the edits in the message's ``headers`` JSON property.

    Names are case-insensitive, and are listed in lower case. Reading a repeated header gives its first value, and
    assigning or deleting it affects all of them. Deleting a missing header is not an error.
    """

    def __init__(self, message: MessageContent) -> None:
        self._message = message

    def _read(self) -> bytes:
        content, edits = self._message._read_header(), self._message._json.get("headers")
        try:
            content[: header_end(content)].decode()
        except UnicodeDecodeError:  # the charset of the body is the best guess
            with contextlib.suppress(BadMessage):
                content = self._message._get_editor().to_bytes()
        if edits and isinstance(edits, Mapping):
            with contextlib.suppress(BadMessage):  # delivery reports that
                content = edit_headers(content, edits, smtputf8=True)
        return content

    def _read_values(self, name: str, *, only_first: bool = False) -> list[str]:
        values, limit = find_header_values(self._read(), name, only_first=only_first)
        self._message._record_limit(f"headers[{name!r}]", limit)
        return values

    def _read_names(self) -> list[str]:
        content = self._read()
        self._message._record_limit("headers", find_header_limit(content))
        return list(headers_to_dict(content))

    def _peek(self, name: str) -> list[str]:
        """Like ``get_all``, for values that the script does not see."""
        return [decode_header_text(name, value) for value in find_header_values(self._read(), name)[0]]

    def get_all(self, name: str) -> list[str]:
        """Return every value of the header *name*, from top to bottom; an empty list if there is none."""
        return [decode_header_text(name, value) for value in self._read_values(name)]

    def __getitem__(self, name: str) -> str:
        for value in self._read_values(name, only_first=True):
            return decode_header_text(name, value)
        raise KeyError(name)

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and bool(self._peek(name))

    def __iter__(self) -> Iterator[str]:
        return iter(self._read_names())

    def __len__(self) -> int:
        return len(self._read_names())

    def __repr__(self) -> str:
        return f"<HeaderView {', '.join(headers_to_dict(self._read()))}>"

    def __setitem__(self, name: str, text: str) -> None:
        value = self._encode(name, text)
        if self._peek(name) != [text]:
            self._edit(name, {"replace": {name: value}})
            self._cancel_json_edits(name)
        self._message._record_edit()

    def __delitem__(self, name: str) -> None:
        if name in self:
            self._edit(name, {"remove": name})
            self._cancel_json_edits(name)
        self._message._record_edit()

    def add(self, name: str, text: str) -> None:
        """Add the header *name* with the value *text* above the others, and keep any that have the same name."""
        value, edits = self._encode(name, text), self._message._json.get("headers")
        if isinstance(edits, Mapping) and _without_header(edits, name) != edits:  # they would be applied to it too
            values = self._read_values(name)
            self._edit(name, {"remove": name, "append": {name: values}})
            self._cancel_json_edits(name)
        self._edit(name, {"prepend": {name: value}})
        self._message._record_edit()

    def _encode(self, name: str, text: str) -> str:
        if not isinstance(name, str) or not isinstance(text, str):
            raise TypeError(f"the name and value of header {name!r} must be strings, not {type(text).__name__}")
        return encode_header_text(name, text)

    def _edit(self, name: str, edits: Mapping[str, Any]) -> None:
        self._message._edit_header(edits, changes_body=name.lower().startswith("content-"))

    def _cancel_json_edits(self, name: str) -> None:
        """Drop the earlier edits of a header from the ``headers`` property, because delivery would apply them last."""
        properties = self._message._json
        if isinstance(properties.get("headers"), Mapping):
            properties["headers"] = _without_header(properties["headers"], name)


def _without_header(edits: Mapping[str, Any], name: str) -> dict[str, Any]:
    result = dict(edits)
    for operation, headers in edits.items():
        if isinstance(headers, Mapping):
            result[operation] = {each: value for each, value in headers.items() if str(each).lower() != name.lower()}
        elif isinstance(headers, list):
            result[operation] = [each for each in headers if str(each).lower() != name.lower()]
        elif str(headers).lower() == name.lower():
            del result[operation]
    return result
