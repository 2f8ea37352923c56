"""Extract the text, or the encapsulated HTML (MS-OXRTFEX), from the RTF body of a ``winmail.dat``."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import groupby
from operator import itemgetter

from mtaq.protocols.mime.charsets import decode

_TOKEN = re.compile(
    rb"\\(?P<word>[a-zA-Z]{1,32})(?P<number>-?[0-9]{1,10})? ?|\\'(?P<hex>[0-9a-fA-F]{2})|\\(?P<escaped>[\\{}])"
    rb"|\\(?P<symbol>.)|(?P<brace>[{}])|(?P<text>[^\\{}\r\n\0]+)",
    re.DOTALL,
)
_UTF16 = "utf-16-le"
_CHARACTERS = {
    b"par": "\r\n", b"line": "\r\n", b"row": "\r\n", b"\n": "\r\n", b"\r": "\r\n", b"tab": "\t", b"cell": "\t",
    b"~": "\xa0", b"_": "-", b"emdash": "—", b"endash": "–", b"bullet": "•", b"emspace": " ", b"enspace": " ",
    b"lquote": "‘", b"rquote": "’", b"ldblquote": "“", b"rdblquote": "”",
}  # fmt: skip
#: Control words that start a group without visible text.
_HIDDEN_GROUPS = (b"*", b"fonttbl", b"colortbl", b"stylesheet", b"info", b"pict", b"object", b"fldinst")
#: Windows code pages by ``\fcharset``.
_CODE_PAGES = {
    128: 932, 129: 949, 134: 936, 136: 950, 161: 1253, 162: 1254, 163: 1258, 177: 1255, 178: 1256, 186: 1257,
    204: 1251, 222: 874, 238: 1250,
}  # fmt: skip


@dataclass
class _Group:
    """The settings that last until the closing brace."""

    is_hidden: bool = False
    is_rtf_only: bool = False  #: not part of the encapsulated HTML
    font: int | None = None
    fallback_bytes: int = 1  #: the length of the substitute that follows each Unicode character


def extract_rtf(rtf: bytes) -> tuple[str, str]:
    """Return the text and the HTML of an RTF document; one of them is empty."""
    runs = groupby(_iter_encoded_text(rtf), itemgetter(0))  # a character may span several tokens
    result = "".join(decode(b"".join(data for _, data in run), charset) for charset, run in runs)
    return ("", result) if b"\\fromhtml1" in rtf[:200] else (result, "")


def _iter_encoded_text(rtf: bytes) -> Iterator[tuple[str, bytes]]:
    """Yield the visible text in pieces, each with its charset."""
    groups, position, bytes_to_skip = [_Group()], 0, 0
    code_pages: dict[int | None, int] = {None: 1252}  # by font
    while token := _TOKEN.search(rtf, position):
        position, group = token.end(), groups[-1]
        word, number = token["word"] or token["symbol"], int(token["number"] or 1)
        charset, data = _UTF16, b""
        if token["brace"]:
            bytes_to_skip = 0
            if token["brace"] == b"{":
                groups.append(replace(group))
            elif len(groups) > 1:
                groups.pop()
        elif word is None:
            data = token["text"] or token["escaped"] or bytes.fromhex(token["hex"].decode())
            data, bytes_to_skip = data[bytes_to_skip:], max(bytes_to_skip - len(data), 0)
            charset = f"cp{code_pages.get(group.font, code_pages[None])}"
        elif word in _CHARACTERS:
            data = _CHARACTERS[word].encode(_UTF16)
        elif word in _HIDDEN_GROUPS:
            group.is_hidden = True
        elif word == b"u":
            data, bytes_to_skip = (number % 0x10000).to_bytes(2, "little"), group.fallback_bytes
        elif word == b"uc":
            group.fallback_bytes = max(number, 0)
        elif word == b"htmltag":
            groups[-1] = _Group(fallback_bytes=group.fallback_bytes)
        elif word == b"htmlrtf":
            group.is_rtf_only = number != 0
        elif word == b"f":
            group.font = number
        elif word == b"ansicpg":
            code_pages[None] = number
        elif word == b"fcharset" and number in _CODE_PAGES:
            code_pages[group.font] = _CODE_PAGES[number]
        elif word == b"bin":
            position += max(number, 0)
        if data and not group.is_hidden and not group.is_rtf_only:
            yield charset, data
