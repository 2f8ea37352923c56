"""Convert between header values and the text that a script reads and assigns."""

from __future__ import annotations

import re
from itertools import islice

from mtaq.model.errors import BadMessage
from mtaq.protocols.mime.edit import make_field
from mtaq.protocols.mime.headers import MAX_FIELDS, MAX_HEADER_BYTES, header_end, headers_to_dict, iter_fields
from mtaq.protocols.mime.words import decode_words, encode_words, has_encoded_word

_ADDRESS_HEADERS = ("from", "sender", "reply-to", "to", "cc", "bcc")

_CONTROL_CHARACTERS = re.compile("[\x00-\x08\x0a-\x1f\x7f\x85\u2028\u2029\ud800-\udfff]+")
_ENCODED_WORD = r"=\?[^?\s]++\?[BbQq]\?[^?]*+\?="
_QUOTED_STRING_OR_WORDS = re.compile(rf'"((?:[^"\\]|\\.)*+)"?|{_ENCODED_WORD}(?>(?:\s*+{_ENCODED_WORD})*)')
_find_special = re.compile(r'[()<>\[\]:;@\\,"]').search


def find_header_limit(content: bytes) -> str:
    """Describe the limit that keeps ``headers_to_dict`` from reading every header; empty if there is none."""
    end = header_end(content, MAX_HEADER_BYTES + 2)
    if end > MAX_HEADER_BYTES:
        return f"more than {MAX_HEADER_BYTES:,} bytes of headers"
    if content.count(b"\n", 0, end) >= MAX_FIELDS and any(
        islice(iter_fields(content, unlimited=True), MAX_FIELDS, None)
    ):
        return f"more than {MAX_FIELDS:,} headers"
    return ""


def find_header_values(content: bytes, name: str, *, only_first: bool = False) -> tuple[list[str], str]:
    """Return the unfolded values of the header *name*, however many other headers there are.

    Returns:
        The values, and the result of ``find_header_limit`` for those values alone.
    """
    if limit := find_header_limit(content):
        pattern = rb"(?i)\n(%b[ \t]*+:[^\n]*+(?:\n[ \t][^\n]*+)*+)" % re.escape(name.encode("utf-8", "replace"))
        matches = re.finditer(pattern, b"\n" + content[: header_end(content)])
        fields = b"".join(match[1] + b"\n" for match in islice(matches, 1 if only_first else MAX_FIELDS + 1))
        content = fields + b"\n" + content[:MAX_HEADER_BYTES]  # the rest helps to guess the charset
        limit = find_header_limit(content)
    values = headers_to_dict(content).get(name.lower(), [])
    return ([values] if isinstance(values, str) else values)[: 1 if only_first else None], limit


def decode_header_text(name: str, value: str) -> str:
    """Decode the encoded-words in an unfolded header value.

    Display names are quoted where necessary, so that the result has the same addresses if it is assigned to a header.
    """
    if "=?" not in value or name.lower().removeprefix("resent-") not in _ADDRESS_HEADERS:
        return decode_words(value)
    return _QUOTED_STRING_OR_WORDS.sub(_decode_display_name, value)


def _decode_display_name(match: re.Match[str]) -> str:
    is_quoted = match[1] is not None
    text = decode_words(re.sub(r"\\(.)", r"\1", match[1]) if is_quoted else match[0])
    return '"{}"'.format(re.sub(r'["\\]', r"\\\g<0>", text)) if is_quoted or _find_special(text) else text


def encode_header_text(name: str, text: str) -> str:
    """Return *text* as a value that ``edit_headers`` can fold.

    Line breaks become spaces instead of raising an error, because the text often comes from the sender. For the same
    reason, any subject can be written.
    """
    text = _CONTROL_CHARACTERS.sub(" ", text).strip(" \t")
    if name.lower() != "subject":
        return text
    try:
        make_field(name, text, location=name, smtputf8=False)
    except BadMessage:  # a word is too long to fold
        return encode_words(text)
    return encode_words(text) if has_encoded_word(text) else text
