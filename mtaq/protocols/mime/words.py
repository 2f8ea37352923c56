"""RFC 2047 encoded-words, for non-ASCII text in headers.

Decoding never fails: invalid words are left unchanged. The result has no lone surrogates, so it is always valid in
JSON.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import re

from mtaq.protocols.mime.charsets import decode, find_codec

#: RFC 2047 §2 allows 75 characters per word. The delimiters take 12, and base64 adds a third.
_BYTES_PER_WORD = 45

_ENCODED_WORD_PATTERN = re.compile(r"=\?([!-)+->@-~]{1,40})(?:\*[!->@-~]{0,40})?\?([BbQq])\?([^\x00-\x1f?\x7f]*+)\?=")
_Q_PIECE = re.compile(r"[ -~]+|[^ -~]+")
_GAP_BETWEEN_WORDS = re.compile(r"(\?=)[ \t]+(?==\?)")
_WORD_START = re.compile(r"=\?[^?]{0,100}\?[BbQq]\?")
_Q_OCTET = re.compile(rb"=([0-9A-Fa-f]{2})")


def decode_header_bytes(value: bytes) -> str:
    """Decode a header value as UTF-8 (RFC 6532) or else Latin-1, leaving encoded-words alone."""
    try:
        return value.decode("utf-8")
    except UnicodeDecodeError:
        return value.decode("latin-1")


def decode_words(text: str) -> str:
    """Decode the encoded-words in *text*, dropping whitespace between adjacent ones (RFC 2047 §6.2)."""
    if "=?" not in text:
        return text
    pieces: list[str] = []
    pending_word: tuple[str, bytes] | None = None  # merge adjacent words: a character may span two
    position = 0
    text = _GAP_BETWEEN_WORDS.sub(r"\1", text)
    for match in _ENCODED_WORD_PATTERN.finditer(text):
        word = _decode_word(match[1].lower(), match[2], match[3])
        if word is None:
            continue
        charset, payload = word
        gap_text = text[position : match.start()]
        if pending_word is not None and not gap_text and pending_word[0] == charset:
            pending_word = (charset, pending_word[1] + payload)
        else:
            pieces += [_decode_pending_word(pending_word), gap_text]
            pending_word = (charset, payload)
        position = match.end()
    return "".join([*pieces, _decode_pending_word(pending_word), text[position:]])


def has_encoded_word(text: str) -> bool:
    """Return whether a lenient mail client could take part of *text* for an encoded-word."""
    return _WORD_START.search(text) is not None


def encode_words(text: str) -> str:
    """Encode *text* as space-separated UTF-8 encoded-words."""
    words: list[str] = []
    payload = b""
    for character in text:
        char_bytes = character.encode("utf-8", "replace")
        if len(payload) + len(char_bytes) > _BYTES_PER_WORD:
            words.append(_encode_word(payload))
            payload = b""
        payload += char_bytes
    return " ".join([*words, _encode_word(payload)])


def _encode_word(payload: bytes) -> str:
    return f"=?utf-8?B?{base64.b64encode(payload).decode('ascii')}?="


def _decode_word(charset: str, encoding: str, text: str) -> tuple[str, bytes] | None:
    """Return the charset and the bytes of an encoded-word, or ``None`` if it is invalid."""
    codec = find_codec(charset)
    if codec is None:
        return None
    if encoding in "Bb":
        try:
            return charset, binascii.a2b_base64(text + "=" * (-len(text) % 4))
        except ValueError:
            return None
    # Some programs leave 8-bit text unescaped. It was decoded along with the header: with the word's charset, as
    # Latin-1, or as UTF-8 if the label is wrong.
    for label, raw_codec in ((charset, codec), (charset, "latin-1"), ("utf-8", "utf-8")):
        with contextlib.suppress(UnicodeError):
            return label, b"".join(_decode_q_piece(piece, raw_codec) for piece in _Q_PIECE.findall(text))
    return None


def _decode_q_piece(piece: str, raw_codec: str) -> bytes:
    if not piece.isascii():
        return piece.encode(raw_codec)
    return _Q_OCTET.sub(lambda match: bytes.fromhex(match[1].decode()), piece.encode("ascii").replace(b"_", b" "))


def _decode_pending_word(word: tuple[str, bytes] | None) -> str:
    return "" if word is None else decode(word[1], word[0])
