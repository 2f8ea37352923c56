"""Apply the edits in the ``headers`` property to a message.

Operations always run in the order ``remove``, ``replace``, ``update``, ``prepend``, ``append`` (alias ``add``). Names
are case-insensitive. Other headers and the body are unchanged.

Values that would allow header injection raise ``BadMessage``. Long values are folded, and non-ASCII values become
encoded-words unless the message uses SMTPUTF8.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from mtaq.model.errors import BadMessage
from mtaq.protocols.mime.headers import header_end
from mtaq.protocols.mime.words import encode_words

#: RFC 5322 §2.1.1: the required and recommended line limits, excluding CRLF.
MAX_LINE_BYTES = 998
FOLD_LINE_BYTES = 78

_OPERATIONS = ("remove", "replace", "update", "prepend", "append", "add")
_RAW_FIELD = re.compile(rb"[^\n]*+(?:\n[ \t][^\n]*+)*+(?:\n|\Z)")
_RAW_NAME = re.compile(rb"([!-9;-~]++)[ \t]*+:")
_is_valid_header_name = re.compile(r"[!-9;-~]{1,76}").fullmatch
# Includes lone surrogates, which cannot be encoded as UTF-8.
_find_control_char = re.compile("[\x00-\x08\x0a-\x1f\x7f\ud800-\udfff]").search
_TOKEN = re.compile(rb"[ \t]*[^ \t]+")
_WHITESPACE_OR_WORD = re.compile(r"[ \t]+|[^ \t]+")
#: Address header tokens: whitespace, quoted string, bracketed address, display name word, or any other character.
_PHRASE_PIECE = re.compile(
    r'[ \t]+|"(?:[^"\\]++|\\.?)*+"?|<[^<>]*>|(?:[A-Za-z0-9!#$%&\'*+/=?^_`{|}~.-]|[^\x00-\x7f])+|.'
)
_find_encoded_address = re.compile(r"\?=@|@=\?").search
#: Address headers, in which only display names may be encoded (RFC 2047 §5).
_ADDRESS_FIELDS = {"from", "sender", "reply-to", "to", "cc", "bcc"}


class _HeaderSection:
    """Headers as (lowercase name, raw bytes) pairs. Malformed lines have an empty name."""

    def __init__(self, header_section: bytes) -> None:
        self.fields: list[tuple[bytes, bytes]] = []
        for match in _RAW_FIELD.finditer(header_section):
            raw = match[0]
            if raw:
                name = _RAW_NAME.match(raw)
                self.fields.append((name[1].lower() if name is not None else b"", raw))
        if self.fields and not self.fields[-1][1].endswith(b"\n"):
            last_name, raw = self.fields[-1]
            self.fields[-1] = (last_name, raw + b"\r\n")

    def remove(self, name: bytes) -> None:
        self.fields = [field for field in self.fields if field[0] != name]

    def replace(self, name: bytes, raw: bytes) -> bool:
        """Replace the first header with this name and remove any others; return ``False`` if none exists."""
        index = next((index for index, field in enumerate(self.fields) if field[0] == name), None)
        if index is None:
            return False
        fields_before, fields_after = self.fields[:index], self.fields[index + 1 :]
        self.fields = [*fields_before, (name, raw), *(field for field in fields_after if field[0] != name)]
        return True


def edit_headers(content: bytes, edits: Mapping[str, Any], *, smtputf8: bool = False) -> bytes:
    """Apply *edits* to the headers of *content*.

    Args:
        content: The message, with CRLF line endings.
        edits: The ``headers`` property. ``remove`` takes a name or an array of names. ``replace`` and ``update``
            map names to values, setting the first occurrence and removing others; only ``replace`` adds a missing
            header. ``prepend`` and ``append`` map names to a value or an array, and keep the given order.
        smtputf8: Whether values may stay UTF-8 (RFC 6532).

    Raises:
        BadMessage: An operation, name or value is invalid.
    """
    for operation in edits:
        if operation not in _OPERATIONS:
            raise BadMessage(f"headers.{operation}: expected one of {', '.join(_OPERATIONS)}")
    end = header_end(content)
    header_section = _HeaderSection(content[:end])
    for name in _iter_names_to_remove(edits):
        header_section.remove(name)
    for operation in ("replace", "update"):
        for name, raw in _iter_new_fields(edits, operation, smtputf8, single_value=True):
            if not header_section.replace(name, raw) and operation == "replace":
                header_section.fields.append((name, raw))
    top_fields = list(_iter_new_fields(edits, "prepend", smtputf8))
    bottom_fields = [*_iter_new_fields(edits, "append", smtputf8), *_iter_new_fields(edits, "add", smtputf8)]
    return b"".join([*(raw for _, raw in (*top_fields, *header_section.fields, *bottom_fields)), content[end:]])


def _iter_names_to_remove(edits: Mapping[str, Any]) -> Iterator[bytes]:
    names = edits.get("remove")
    if names is None:
        return
    for name in [names] if isinstance(names, str) else names if isinstance(names, list) else [None]:
        yield _validate_name(name, "headers.remove").lower().encode("ascii")


def _iter_new_fields(
    edits: Mapping[str, Any], operation: str, smtputf8: bool, *, single_value: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    headers = edits.get(operation)
    if headers is None:
        return
    location = f"headers.{operation}"
    if not isinstance(headers, Mapping):
        raise BadMessage(f"{location}: expected an object that maps header names to values")
    for name, values in headers.items():
        _validate_name(name, location)
        for value in values if isinstance(values, list) and not single_value else [values]:
            yield (
                name.lower().encode("ascii"),
                make_field(name, value, location=f"{location}.{name}", smtputf8=smtputf8),
            )


def _validate_name(name: Any, location: str) -> str:
    if not isinstance(name, str):
        raise BadMessage(f"{location}: expected a header name or an array of names")
    if not _is_valid_header_name(name):
        raise BadMessage(f"{location}: {name[:80]!r} is not a valid header name")
    return name


def make_field(name: str, value: Any, *, location: str, smtputf8: bool) -> bytes:
    """Return a folded header field, including its CRLF.

    Args:
        name: A validated header name.
        location: The source property, for error messages.

    Raises:
        BadMessage: *value* is not a string, or contains a control character or a word too long to fold.
    """
    if not isinstance(value, str):
        raise BadMessage(f"{location}: expected a string")
    if _find_control_char(value):
        raise BadMessage(f"{location}: a header cannot contain line breaks or control characters")
    if not smtputf8 and not value.isascii():
        value = _encode_value(name, value, location)
    lines = _fold(name.encode("ascii") + b":", value.strip(" \t").encode("utf-8"))
    if any(len(line) > MAX_LINE_BYTES for line in lines):
        raise BadMessage(f"{location}: a word of more than {MAX_LINE_BYTES} bytes cannot be folded")
    return b"\r\n".join(lines) + b"\r\n"


def _fold(prefix: bytes, value: bytes) -> list[bytes]:
    """Fold before whitespace, so that unfolding restores *value*, but never before the first word."""
    lines = [prefix]
    for index, token in enumerate(_TOKEN.findall(b" " + value)):
        if index and len(lines[-1]) + len(token) > FOLD_LINE_BYTES:
            lines.append(token)
        else:
            lines[-1] += token
    return lines


def _encode_value(name: str, value: str, location: str) -> str:
    if name.lower().removeprefix("resent-") not in _ADDRESS_FIELDS:
        return _encode_runs(_WHITESPACE_OR_WORD.findall(value))
    encoded_phrase = _encode_runs([_unquote(token) for token in _PHRASE_PIECE.findall(value)])
    if not encoded_phrase.isascii() or _find_encoded_address(encoded_phrase):
        raise BadMessage(f"{location}: a non-ASCII address requires the 'smtputf8' property")
    return encoded_phrase


def _unquote(token: str) -> str:
    """Unquote a non-ASCII display name, since encoded-words are not allowed inside quotes (RFC 2047 §5)."""
    if token.isascii() or not token.startswith('"'):
        return token
    return re.sub(r"\\(.)", r"\1", token[1:].removesuffix('"'))


def _encode_runs(tokens: list[str]) -> str:
    """Convert non-ASCII tokens to encoded-words.

    Adjacent tokens are encoded together, because decoders drop the whitespace between encoded-words.
    """
    output_pieces: list[str] = []
    text_to_encode = whitespace = ""
    for token in [*tokens, ""]:
        if not token.isascii() and not token.startswith("<"):
            text_to_encode += (whitespace if text_to_encode else "") + token
        elif text_to_encode and token.isspace():
            whitespace = token
            continue
        else:
            if text_to_encode:
                output_pieces += [encode_words(text_to_encode), whitespace or (" " if token.startswith("<") else "")]
            output_pieces.append(token)
            text_to_encode = ""
        whitespace = ""
    return "".join(output_pieces)
