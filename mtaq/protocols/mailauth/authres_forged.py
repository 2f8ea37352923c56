"""Remove incoming Authentication-Results headers that claim to be ours (RFC 8601 §5).

Downstream programs trust headers with our authserv-id, and they all parse them differently. A header is therefore
removed if any parser could read it as ours: in upper or lower case, with comments or folding before the ID, with a
quoted ID, with a version, or in U-labels or A-labels. An unparsable header is removed if it contains our ID anywhere.
Other hosts' headers are kept, as is ``ARC-Authentication-Results``, which its seal authenticates (RFC 8617 §4.1.1). All
other bytes are unchanged.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

import idna

from mtaq.protocols.mailauth.authres import unquote
from mtaq.protocols.mailauth.from_field import to_a_label_domain
from mtaq.protocols.mime.headers import header_end, unfold
from mtaq.protocols.mime.words import decode_header_bytes, decode_words

#: Headers beyond this count or total size are removed unparsed. Legitimate mail has about ten, of 500 bytes each.
MAX_FIELDS = 100
MAX_READ_BYTES = 32_768

_HEADER_NAME = b"authentication-results"
#: Control characters that lenient parsers ignore.
_CONTROL_BYTES = bytes({*range(32), 127} - {*b"\t\n\r\x0b\x0c"})
_OPTIONAL_CONTROL_CHARS = rb"[\x00-\x08\x0e-\x1f\x7f]*+"
#: The name as lenient parsers match it: with embedded control characters, or followed by non-ASCII bytes or folding.
_LENIENT_NAME = re.compile(
    b"".join(b"%c%b" % (letter, _OPTIONAL_CONTROL_CHARS) for letter in _HEADER_NAME) + rb"(?:[^\n!-~]|\n[ \t])*+:",
    re.IGNORECASE,
)
#: What lenient parsers skip before the name. A line that starts with whitespace continues the previous header.
_JUNK_BEFORE_NAME = re.compile(rb"(?:[^ \t!-~][^!-~]*+)?+")
_VALUE = re.compile(rb"([^\n]*+(?:\n[ \t][^\n]*+)*+)(?:\n|\Z)")
#: Some parsers treat each of these as a line ending.
_LINE_ENDS = (b"\n", b"\r", b"\x0b", b"\x0c")
_COMMENT = r"\((?:[^()\\]|\\.)*+\)"
for _ in range(3):  # nested comments, up to this depth
    _COMMENT = rf"\((?>(?:[^()\\]|\\.|{_COMMENT})*)\)"
_CFWS = rf"(?:[ \t]|{_COMMENT})"
#: The authserv-id, an optional version, and the terminator (RFC 8601 §2.2).
_AUTHSERV_ID = re.compile(
    rf"""(?>{_CFWS}*)("(?:[^"\\]|\\.)*+"|[^\x00- \x7f()<>@,;:\\"/\[\]?=]++)"""
    rf"(?:(?>{_CFWS}+)[0-9]++)?(?>{_CFWS}*)(?:;|\Z)",
    re.DOTALL,
)
_QUOTED_PAIR_OR_COMMENT = re.compile(rf"(\\.)|{_COMMENT}", re.DOTALL)
_IGNORED_CHARS_PATTERN = re.compile(r'[\x00- \x7f"\\()]+')


class _Field(NamedTuple):
    """A header's offsets and value.

    If the header starts in the middle of a line, ``line_end`` is inserted in its place when it is removed.
    """

    start: int
    end: int
    value: bytes
    line_end: bytes


def remove_forged_results(content: bytes, authserv_id: str) -> bytes:
    """Return *content* without the Authentication-Results headers that claim *authserv_id*."""
    end = header_end(content)
    header_section = content[:end]
    if _HEADER_NAME not in header_section.translate(None, _CONTROL_BYTES).lower():
        return content
    our_ids = _list_id_variants(authserv_id)
    kept_pieces, position, scanned_bytes = [], 0, 0
    for index, field in enumerate(_find_results_headers(header_section)):
        scanned_bytes += field.end - field.start
        is_over_limit = index >= MAX_FIELDS or scanned_bytes > MAX_READ_BYTES
        if is_over_limit or _uses_our_id(field.value, our_ids):
            kept_pieces += [header_section[position : field.start], field.line_end]
            position = field.end
    return b"".join([*kept_pieces, header_section[position:end], content[end:]])


def _find_results_headers(header_section: bytes) -> Iterator[_Field]:
    """Yield the Authentication-Results headers in order."""
    scan_position = 0
    for name_match in _LENIENT_NAME.finditer(header_section):
        start = max(header_section.rfind(line_end, scan_position, name_match.start()) for line_end in _LINE_ENDS) + 1
        is_same_line, scan_position = start == 0 and scan_position > 0, name_match.end()
        if is_same_line or _JUNK_BEFORE_NAME.fullmatch(header_section, start, name_match.start()) is None:
            continue
        value = _VALUE.match(header_section, name_match.end())
        assert value is not None
        is_mid_line = start > 0 and header_section[start - 1 : start] != b"\n"
        yield _Field(start, value.end(), value[1], b"\r\n" if is_mid_line else b"")


def _uses_our_id(value: bytes, our_ids: frozenset[str]) -> bool:
    text = decode_header_bytes(unfold(value))
    match = _AUTHSERV_ID.match(text)
    if match is not None:
        authserv_id = unquote(match[1]) if match[1].startswith('"') else match[1]
        return not our_ids.isdisjoint(_list_id_variants(authserv_id))
    return any(
        variant in interpretation for interpretation in _iter_lenient_interpretations(text) for variant in our_ids
    )


def _list_id_variants(authserv_id: str) -> frozenset[str]:
    """Return the spellings of an authserv-id: its normalized form and, for a domain, its IDNA forms."""
    text = authserv_id.strip(" \t").removesuffix(".").lower()
    a_labels = to_a_label_domain(text)
    if a_labels is None:
        return frozenset({text})
    try:
        return frozenset({text, a_labels, idna.decode(a_labels)})
    except UnicodeError:
        return frozenset({text, a_labels})


def _iter_lenient_interpretations(text: str) -> Iterator[str]:
    """Yield each way that a lenient parser might read a header value.

    Comments may be kept or removed, and encoded-words may or may not be decoded.
    """
    for text_variant in (text, decode_words(text)):
        for variant in (text_variant, _QUOTED_PAIR_OR_COMMENT.sub(r"\1", text_variant)):
            yield _IGNORED_CHARS_PATTERN.sub("", variant).lower()
