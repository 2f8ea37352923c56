"""Render address headers without letting template data inject addresses.

Special characters in values are escaped before the header is parsed, and restored afterwards. A name such as ``Smith,
Ann <sales>`` therefore stays a single display name.
"""

from __future__ import annotations

import re
from typing import Any

from mtaq.letters.values import text_of
from mtaq.mime.words import decode_words
from mtaq.model.errors import BadMessage
from mtaq.smtp.grammar import a_label_domain, parse_mailbox

#: The specials of RFC 5322 §3.2.3, which are mapped to private-use code points.
_SPECIAL = '()<>[]:;@\\,"'
_DISGUISE = {ord(sign): 0xF0000 + ord(sign) for sign in _SPECIAL}
_REVEAL = {disguised: sign for sign, disguised in _DISGUISE.items()}

_ENCODED_WORDS = re.compile(r"=\?[^?\s]+\?[BbQq]\?[^?\s]*\?=(?:\s+=\?[^?\s]+\?[BbQq]\?[^?\s]*\?=)*")
_TAG_OR_TEXT = re.compile(r"(\{[^{}]*\})|([^{]+|\{)")
_match_piece = re.compile(r'((?>(?:"(?:[^"\\]|\\.)*+"|<[^<>]*>|[^",<]++)*))(?:,|\Z)', re.DOTALL).match
_group = re.compile(r"\s*[\w -]+:\s*;\s*").fullmatch
_controls = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]+")
_is_plain_name = re.compile(r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~ -]*").fullmatch
_is_plain_local_part = re.compile(r'[^\s"(),:;<>@\[\\\]]+').fullmatch


def disguised(value: Any) -> str:
    """Escape a value for substitution into an address header."""
    return one_line(text_of(value)).translate(_DISGUISE)


def without_encoded_words(value: str) -> str:
    """Decode the encoded-words in an address header, escaping any specials they contain."""

    def without_punctuation(match: re.Match[str]) -> str:
        pieces = _TAG_OR_TEXT.findall(decode_words(match[0]))
        return "".join(tag or text.translate(_DISGUISE) for tag, text in pieces)

    return _ENCODED_WORDS.sub(without_punctuation, value)


def one_line(text: str) -> str:
    """Replace control characters and line breaks with spaces."""
    return _controls.sub(" ", text).strip()


def mailboxes(text: str, where: str) -> list[str]:
    """Split an address header into mailboxes, each ``name <address>`` or a bare address.

    Args:
        text: The header value, with substituted values escaped.
        location: The header or property name, for error messages.

    Raises:
        BadMessage: A mailbox is invalid.
    """
    if _group(text):  # undisclosed-recipients:;
        return [text.strip()]
    found, position, name = list[str](), 0, ""
    while position < len(text):
        match = _match_piece(text, position)
        if match is None:
            raise BadMessage(f"{where}: {text.translate(_REVEAL)[:80]!r} is not an address")
        piece, position = (name + match[1]).strip(), match.end()
        name = ""
        if "@" not in piece.translate(_REVEAL) and position < len(text):
            name = f"{piece}," if piece else ""  # Shop, Inc <shop@example.com>
        elif piece:
            found.append(_mailbox(piece, where))
    return found


def _mailbox(piece: str, where: str) -> str:
    if not piece.endswith(">"):
        piece = piece.translate(_REVEAL)  # the whole mailbox may come from one variable
    if not piece.endswith(">"):
        return _address(piece, where)
    name, _, address = piece[:-1].rpartition("<")
    name = name.strip()
    if name.startswith('"') and name.endswith('"') and len(name) > 1:
        name = re.sub(r"\\(.)", r"\1", name[1:-1])
    return named_mailbox(name.translate(_REVEAL), address, where)


def named_mailbox(name: str, address: str, where: str) -> str:
    """Format a mailbox, quoting the optional display name as needed. Raises ``BadMessage`` if invalid."""
    address, name = _address(address, where), one_line(name)
    if name and _is_plain_name(name) is None:
        name = '"' + re.sub(r'(["\\])', r"\\\1", name) + '"'
    return f"{name} <{address}>" if name else address


def _address(text: str, where: str) -> str:
    text = text.translate(_REVEAL).strip()
    try:
        found = parse_mailbox(text, strict=False, smtputf8=True)
        if not _is_plain_local_part(found.local_part):
            parse_mailbox(text, strict=True, smtputf8=True)
        return str(found._replace(domain=a_label_domain(found.domain)))
    except ValueError as error:
        raise BadMessage(f"{where}: {text[:80]!r} is not an address: {error}") from error
