"""Render address headers without letting template data inject addresses.

Special characters in values are escaped before the header is parsed, and restored afterwards. A name such as ``Smith,
Ann <sales>`` therefore stays a single display name.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable
from typing import Any

from mtaq.model.errors import BadMessage
from mtaq.protocols.mime.words import decode_words, encode_words, has_encoded_word
from mtaq.protocols.smtp.grammar import parse_mailbox, to_a_label_domain
from mtaq.templating.values import to_text

#: The specials of RFC 5322 §3.2.3, which are mapped to private-use code points.
_SPECIALS = '()<>[]:;@\\,"'
_ESCAPE_TABLE = {ord(char): 0xF0000 + ord(char) for char in _SPECIALS}
_UNESCAPE_TABLE = {placeholder: char for char, placeholder in _ESCAPE_TABLE.items()}

_ENCODED_WORDS = re.compile(r"=\?[^?\s]+\?[BbQq]\?[^?\s]*\?=(?:\s+=\?[^?\s]+\?[BbQq]\?[^?\s]*\?=)*")
_TAG_OR_TEXT = re.compile(r"(\{[^{}]*\})|([^{]+|\{)")
_match_mailbox = re.compile(r'((?>(?:"(?:[^"\\]|\\.)*+"|<[^<>]*>|[^",<]++)*))(?:,|\Z)', re.DOTALL).match
_is_empty_group = re.compile(r"\s*[\w -]+:\s*;\s*").fullmatch
_CONTROL_CHARS = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]+")
_is_plain_name = re.compile(r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~ -]*").fullmatch
_is_plain_local_part = re.compile(r'[^\s"(),:;<>@\[\\\]]+').fullmatch


def escape_specials(value: Any) -> str:
    """Escape a value for substitution into an address header."""
    return to_single_line(to_text(value)).translate(_ESCAPE_TABLE)


def decode_address_header(value: str) -> str:
    """Decode the encoded-words in an address header, escaping any specials they contain."""

    def decode_and_escape(match: re.Match[str]) -> str:
        pieces = _TAG_OR_TEXT.findall(decode_words(match[0]))
        return "".join(tag or text.translate(_ESCAPE_TABLE) for tag, text in pieces)

    return _ENCODED_WORDS.sub(decode_and_escape, value)


def to_single_line(text: str) -> str:
    """Replace control characters and line breaks with spaces."""
    return _CONTROL_CHARS.sub(" ", text).strip()


def parse_mailboxes(text: str, location: str) -> list[str]:
    """Split an address header into mailboxes, each ``name <address>`` or a bare address.

    Args:
        text: The header value, with substituted values escaped.
        location: The header or property name, for error messages.

    Raises:
        BadMessage: A mailbox is invalid.
    """
    if _is_empty_group(text):  # undisclosed-recipients:;
        return [text.strip()]
    mailboxes, position, name = list[str](), 0, ""
    while position < len(text):
        match = _match_mailbox(text, position)
        if match is None:
            raise BadMessage(f"{location}: {text.translate(_UNESCAPE_TABLE)[:80]!r} is not an address")
        mailbox_text, position = (name + match[1]).strip(), match.end()
        name = ""
        if "@" not in mailbox_text.translate(_UNESCAPE_TABLE) and position < len(text):
            name = f"{mailbox_text}," if mailbox_text else ""  # Shop, Inc <shop@example.com>
        elif mailbox_text:
            mailboxes.append(_parse_one_mailbox(mailbox_text, location))
    return mailboxes


def _parse_one_mailbox(mailbox_text: str, location: str) -> str:
    if not mailbox_text.endswith(">"):
        mailbox_text = mailbox_text.translate(_UNESCAPE_TABLE)  # the whole mailbox may come from one variable
    if not mailbox_text.endswith(">"):
        return _normalize_address(mailbox_text, location)
    name, _, address = mailbox_text[:-1].rpartition("<")
    name = name.strip()
    if name.startswith('"') and name.endswith('"') and len(name) > 1:
        name = re.sub(r"\\(.)", r"\1", name[1:-1])
    return format_mailbox(name.translate(_UNESCAPE_TABLE), address, location)


def format_mailbox(name: str, address: str, location: str) -> str:
    """Format a mailbox, quoting the optional display name as needed. Raises ``BadMessage`` if invalid."""
    address, name = _normalize_address(address, location), to_single_line(name)
    if has_encoded_word(name):  # the template's own are already decoded, so this one is data
        name = encode_words(name)
    elif name and _is_plain_name(name) is None:
        name = '"' + re.sub(r'(["\\])', r"\\\1", name) + '"'
    return f"{name} <{address}>" if name else address


def fold_addresses(addresses: Iterable[str]) -> set[str]:
    """Return the valid addresses as a header would have them, in lowercase."""
    folded_addresses = set()
    for address in addresses:
        with contextlib.suppress(BadMessage):
            folded_addresses.add(_normalize_address(address, "").lower())
    return folded_addresses


def _normalize_address(text: str, location: str) -> str:
    text = text.translate(_UNESCAPE_TABLE).strip()
    try:
        parsed_address = parse_mailbox(text, strict=False, smtputf8=True)
        if not _is_plain_local_part(parsed_address.local_part):
            parse_mailbox(text, strict=True, smtputf8=True)
        return str(parsed_address._replace(domain=to_a_label_domain(parsed_address.domain)))
    except ValueError as error:
        raise BadMessage(f"{location}: {text[:80]!r} is not an address: {error}") from error
