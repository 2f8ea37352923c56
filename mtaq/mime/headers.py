# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Where does the header section end, and which fields does it have (RFC 5322 §2.2)?

Bytes in, bytes out, never an exception: whatever the octets are, some fields are found and the rest is passed over.
CRLF and bare LF both end a line here, since content that a script wrote may have either. Every scan is one pass.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from mtaq.mime.words import text_of

#: More of a header section is not looked at when it is only described; what is sent or edited is read whole.
HEADER_LIMIT_BYTES: Final = 262_144
FIELD_LIMIT: Final = 1_000
#: The same for trace fields, of which loops make many: they must be found before anything else is done.
TRACE_LIMIT_BYTES: Final = 2**20

_EMPTY_LINE: Final = re.compile(rb"\n\r?\n")
#: A name is printable ASCII without colon (RFC 5322 §2.2); blanks before the colon are obsolete and common (§4.5).
_FIELD: Final = re.compile(rb"^([!-9;-~]++)[ \t]*+:([^\n]*+(?:\n[ \t][^\n]*+)*+)(?:\n|\Z)", re.MULTILINE)
_FOLD: Final = re.compile(rb"\r?\n(?=[ \t])")
# The same for text, which saves decoding each field on its own.
_TEXT_FIELD: Final = re.compile(_FIELD.pattern.decode("ascii"), re.MULTILINE)
_TEXT_FOLD: Final = re.compile(_FOLD.pattern.decode("ascii"))
#: Of a section in lower case; beginning with a literal it is found five times as fast as at the beginning of a line.
_NOTED: Final = re.compile(
    rb"\n(x-mq-|(?:received|date|message-id|dkim-signature|bcc|resent-bcc|content-length|return-path)(?=[ \t]*+:))"
)
#: Lenient readers pass over these within a name.
_CONTROLS: Final = bytes({*range(32), 127} - {*b"\t\n\r\x0b\x0c"})


class Field(NamedTuple):
    """One header field.

    Attributes:
        name: As written.
        value: Unfolded, without the blanks around it; 8-bit octets as they are.
    """

    name: bytes
    value: bytes


def header_end(content: bytes, limit_bytes: int | None = None) -> int:
    """Return where the header section ends: the offset of the empty line, or the length when there is none.

    With *limit_bytes* it ends there at the latest.
    """
    limit_bytes = len(content) if limit_bytes is None else min(limit_bytes, len(content))
    if content.startswith((b"\r\n", b"\n")):
        return 0
    match = _EMPTY_LINE.search(content, 0, limit_bytes)
    return match.start() + 1 if match is not None else limit_bytes


def body_start(content: bytes) -> int:
    """Return the offset behind the empty line that ends the header section, or the length when there is none."""
    end = header_end(content)
    return end + (2 if content.startswith(b"\r\n", end) else content.startswith(b"\n", end))


def fields(content: bytes, *, whole: bool = False) -> Iterator[Field]:
    """
    Yield the fields of the header section from the top.

    Args:
        whole: All of them, for whoever decides by them what is sent and to whom; else within the limits above.
    """
    end = header_end(content, None if whole else HEADER_LIMIT_BYTES)
    for match in islice(_FIELD.finditer(content, 0, end), None if whole else FIELD_LIMIT):
        name, value = match.groups()
        yield Field(name, unfold(value))


def noted_names(content: bytes) -> list[bytes]:
    """
    Return the names of the fields that reception looks at, in lower case, each as often as it is there.

    One search says whether any later step has something to do. ``x-mq-`` stands for every name that begins so, and for
    lines that are no field; ``authentication-results`` is there when the name occurs anywhere, in whatever disguise.
    Of more than ``TRACE_LIMIT_BYTES`` only the top is looked at, where each host puts its own fields; those two count
    as found then.
    """
    section = b"\n" + content[: header_end(content, TRACE_LIMIT_BYTES)].lower()
    names: list[bytes] = _NOTED.findall(section)
    is_cut = len(section) > TRACE_LIMIT_BYTES
    if is_cut or section.translate(None, _CONTROLS).find(b"authentication-results") >= 0:
        names.append(b"authentication-results")
    if is_cut:
        names.append(b"x-mq-")
    return names


def texts_by_name(content: bytes) -> dict[str, str | list[str]]:
    """Return what ``fields`` does as text: UTF-8 (RFC 6532), else Latin-1, by name in lower case.

    A name that occurs again has a list.
    """
    section = content[: header_end(content, HEADER_LIMIT_BYTES)].decode("utf-8", "surrogateescape")
    texts: dict[str, str | list[str]] = {}
    for match in islice(_TEXT_FIELD.finditer(section), FIELD_LIMIT):
        name, text = match.groups()
        if "\n" in text:
            text = _TEXT_FOLD.sub("", text)
        text = text.strip(" \t\r\n")
        if not text.isascii():
            text = text_of(text.encode("utf-8", "surrogateescape"))
        name = name.lower()
        known = texts.get(name)
        if known is None:
            texts[name] = text
        elif isinstance(known, list):
            known.append(text)
        else:
            texts[name] = [known, text]
    return texts


def unfold(value: bytes) -> bytes:
    """Return *value* on one line (RFC 5322 §2.2.3), without the blanks around it."""
    if b"\n" in value:
        value = _FOLD.sub(b"", value)
    return value.strip(b" \t\r\n")
