"""Convert between header values and the text that a script reads and assigns."""

from __future__ import annotations

import re

from mtaq.model.errors import BadMessage
from mtaq.protocols.mime.edit import make_field
from mtaq.protocols.mime.words import decode_words, encode_words, has_encoded_word

_ADDRESS_HEADERS = ("from", "sender", "reply-to", "to", "cc", "bcc")

_CONTROL_CHARACTERS = re.compile("[\x00-\x08\x0a-\x1f\x7f\x85\u2028\u2029\ud800-\udfff]+")
_ENCODED_WORD = r"=\?[^?\s]++\?[BbQq]\?[^?]*+\?="
_QUOTED_STRING_OR_WORDS = re.compile(rf'"((?:[^"\\]|\\.)*+)"?|{_ENCODED_WORD}(?>(?:\s*+{_ENCODED_WORD})*)')
_find_special = re.compile(r'[()<>\[\]:;@\\,"]').search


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
