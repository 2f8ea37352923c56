"""Extract the Author Domains and addresses from the RFC5322.From header.

Every domain after an ``@`` outside quotes and comments counts: for ``a@b.test <c@d.test>``, mail clients differ in
which address they display, so both must be checked. Ambiguous input is reported as a problem (RFC 9989 §11.5). Display
names are not evaluated (RFC 9989 §11.4), but a display name that could be mistaken for the address is also reported as
a problem. Parsing time is limited for any input.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import idna

from mtaq.model.address import Address
from mtaq.protocols.mime.headers import MAX_TRACE_BYTES, header_end, unfold
from mtaq.protocols.mime.words import decode_header_bytes, decode_words
from mtaq.protocols.smtp.grammar import parse_domain

#: Larger headers are not parsed; a display name and address take a few hundred bytes.
MAX_FIELD_BYTES = 8_192
MAX_TOKENS = 2_000
#: Limit on Author Domains, since each needs DNS queries (RFC 9989 §11.5).
MAX_DOMAINS = 4
NO_DOMAIN = "no domain in the From header"

_FROM_HEADER = re.compile(rb"^from[ \t]*+:([^\n]*+(?:\n[ \t][^\n]*+)*+)", re.MULTILINE | re.IGNORECASE)
#: The lowercase name as lenient parsers match it: followed by control characters, non-ASCII bytes or folding.
_LENIENT_FROM_HEADER = re.compile(rb"from(?:[^\n!-~]|\n[ \t])*+:")
#: What lenient parsers skip before the name. A line that starts with whitespace continues the previous header.
_JUNK_BEFORE_NAME = re.compile(rb"(?:[^ \t!-~][^!-~]*+)?+")
#: Some parsers treat these as line endings too, and ignore other control characters.
_OTHER_LINE_ENDS = bytes.maketrans(b"\r\x0b\x0c", b"\n\n\n")
_IGNORED_CONTROLS = bytes({*range(32), 127} - {*b"\t\n\r\x0b\x0c"})
_TOKEN = re.compile(
    rb"""(?P<blank>[ \t\r\n]++)
    |(?P<quoted>"(?:[^"\\\x00-\x08\x0b-\x1f]|\\[^\x00])*+")
    |(?P<word>=\?[^\x00- \x7f"(),.:;<>@\[\\\]?]++\?[bBqQ]\?[^\x00- \x7f"(),:;<>\[\\\]?]*+\?=)  # RFC 2047
    |(?P<atom>[^\x00- \x7f"(),.:;<>@\[\\\]]++)
    |(?P<comment>\()
    |(?P<special>[,.:;<>@\\\]\[])""",
    re.VERBOSE,
)
_COMMENT_MARK = re.compile(rb"\\[^\x00]|[()\x00]")
_DOMAIN_TERMINATORS = frozenset({b",", b";", b":", b"<", b">", b"@"})
_LABEL = r"[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?"
_DOMAIN = re.compile(rf"(?=.{{1,253}}\Z){_LABEL}(?:\.{_LABEL})*", re.IGNORECASE | re.ASCII)


@dataclass(frozen=True, slots=True)
class AuthorDomains:
    """The Author Domains of a message.

    Attributes:
        domains: Unique lowercase A-label domains, in order.
        problem: Why the displayed author cannot be determined; ``None`` if ``domains`` is complete.
    """

    domains: tuple[str, ...]
    problem: str | None = None


class _MalformedError(ValueError):
    """The From header is malformed."""


class _Token(NamedTuple):
    kind: str
    text: bytes


def find_author_domains(content: bytes) -> AuthorDomains:
    """Return the Author Domains in the headers of *content*."""
    try:
        value = _find_from_header(content)
    except _MalformedError as error:
        return AuthorDomains((), str(error))
    return AuthorDomains((), "no From header") if value is None else parse_from_header(value)


def find_author_addresses(content: bytes) -> list[Address]:
    """Return every address that a mail client could show as the author; empty if there is no From header.

    Raises:
        ValueError: The header is malformed or ambiguous, or has a mailbox without a domain, which a later server
            might complete.
    """
    value = _find_from_header(content)
    if value is None:
        if _count_possible_from_headers(content[: header_end(content)]):
            raise _MalformedError("malformed header section")
        return []
    if len(value) > MAX_FIELD_BYTES:
        raise _MalformedError("the From header is too long")
    tokens = list(_tokenize(value))
    _reject_disguised_address(tokens)
    addresses = list(_iter_addresses(tokens))
    if not addresses:
        raise _MalformedError(NO_DOMAIN)
    return addresses


def list_authors(content: bytes) -> list[str]:
    """Return the From addresses in lowercase; empty if the header is missing, malformed or ambiguous."""
    try:
        return [str(address).lower() for address in find_author_addresses(content)]
    except ValueError:
        return []


def _find_from_header(content: bytes) -> bytes | None:
    """Return the unfolded value of the only From header, or ``None`` if there is none."""
    end = header_end(content, MAX_TRACE_BYTES)
    if end == MAX_TRACE_BYTES:
        raise _MalformedError("the header section is too long")
    values = _FROM_HEADER.findall(content, 0, end)
    if not values:
        return None
    readings = {content[:end], content[:end].translate(None, b"\x0b\x0c")}  # line endings to some, blanks to others
    if len(values) > 1 or max(map(_count_possible_from_headers, readings)) > 1:
        raise _MalformedError("multiple From headers")
    return unfold(values[0])


def _count_possible_from_headers(header_section: bytes) -> int:
    """Return how many From headers a lenient parser could find, including lines that are invalid under RFC 5322."""
    normalized_headers = header_section.replace(b"\r\n", b"\n").translate(_OTHER_LINE_ENDS, _IGNORED_CONTROLS).lower()
    # A stray continuation line, which some parsers treat as a header.
    count = int(header_section.startswith((b" ", b"\t")))
    scan_position = 0
    for match in _LENIENT_FROM_HEADER.finditer(normalized_headers):
        line_start = normalized_headers.rfind(b"\n", scan_position, match.start()) + 1
        if line_start or not scan_position:  # the first match on its line
            count += _JUNK_BEFORE_NAME.fullmatch(normalized_headers, line_start, match.start()) is not None
        scan_position = match.end()
    return count


def parse_from_header(value: bytes) -> AuthorDomains:
    """Parse the value of one From header and return its Author Domains."""
    if len(value) > MAX_FIELD_BYTES:
        return AuthorDomains((), "the From header is too long")
    try:
        tokens = list(_tokenize(value))
        _reject_disguised_address(tokens)
        domains = tuple(dict.fromkeys(_iter_domains(tokens)))
    except _MalformedError as error:
        return AuthorDomains((), str(error))
    if not domains:
        return AuthorDomains((), NO_DOMAIN)
    if len(domains) > MAX_DOMAINS:
        return AuthorDomains((), "too many domains in the From header")
    return AuthorDomains(domains)


def to_a_label_domain(text: str) -> str | None:
    """Normalize *text* to lowercase A-labels with no trailing dot (RFC 9989 §5.3.1); ``None`` if it is invalid."""
    text = text.removesuffix(".")
    if not text.isascii():
        # Like browsers, apply UTS 46 case and width folding before IDNA 2008 validation.
        try:
            text = idna.encode(text[:256], uts46=True, std3_rules=True).decode("ascii").removesuffix(".")
        except UnicodeError:  # idna.IDNAError is one
            return None
    return text.lower() if _DOMAIN.fullmatch(text) else None


def _tokenize(value: bytes) -> Iterator[_Token]:
    position = 0
    for _ in range(MAX_TOKENS):
        if position == len(value):
            return
        match = _TOKEN.match(value, position)
        if match is None:
            raise _MalformedError("control character or unterminated quote in the From header")
        position, kind = match.end(), match.lastgroup or ""
        if kind == "comment":
            position = _skip_comment(value, position)
        elif kind != "blank":
            yield _Token(kind, match[0])
    raise _MalformedError("the From header is too long")


def _skip_comment(value: bytes, position: int) -> int:
    """Return the end offset of the comment whose opening parenthesis precedes *position* (RFC 5322 §3.2.2)."""
    depth = 1
    for match in _COMMENT_MARK.finditer(value, position):
        depth += {b"(": 1, b")": -1}.get(match[0], 0)
        if depth == 0:
            return match.end()
        if match[0] == b"\x00":
            break
    raise _MalformedError("unterminated comment in the From header")


def _reject_disguised_address(tokens: list[_Token]) -> None:
    """Reject an address inside quotes or an encoded-word, unless it is clearly just a display name.

    Encoded-words are not valid inside quotes (RFC 2047 §5), but many mail clients decode them there.
    """
    disguise_kind, previous_text = "", b""
    for kind, text in tokens:
        if text == b"<" or (text == b"@" and disguise_kind == "quoted"):
            disguise_kind = ""
        elif disguise_kind and kind == "special" and text != b".":
            break
        elif kind in ("word", "quoted") and "@" in decode_words(decode_header_bytes(text)):
            disguise_kind = "quoted" if kind == "quoted" and b"@" in text else "word"
        if disguise_kind == "word" and previous_text == b"<":
            break
        previous_text = text
    if disguise_kind:
        raise _MalformedError("a display name in the From header looks like an address")


def _iter_domains(tokens: list[_Token]) -> Iterator[str]:
    position = 0
    while position < len(tokens):
        text = tokens[position].text
        position += 1
        if text == b"<":
            position = _skip_source_route(tokens, position)
        elif text == b"@":
            domain, position = _parse_domain(tokens, position)
            yield domain


def _iter_addresses(tokens: list[_Token]) -> Iterator[Address]:
    words: list[_Token] = []  # since the last delimiter: a display name or a local part
    position = 0
    while position < len(tokens):
        token = tokens[position]
        position += 1
        if token.text == b"@":
            domain, position = _parse_domain(tokens, position)
            yield Address(_join_local_part(words), parse_domain(domain))
        elif token.text == b"<":
            position = _skip_source_route(tokens, position)
        elif token.text not in _DOMAIN_TERMINATORS:
            words.append(token)
            continue
        elif words and token.text != b":":  # only a group name may stand alone
            break
        words = []
    if words:
        raise _MalformedError("an address in the From header has no valid domain")


def _join_local_part(words: list[_Token]) -> str:
    """Join the words before an ``@`` into a local part.

    Words that are not separated by a dot are joined with a space, so that the result cannot match a real mailbox.
    """
    text, previous_text = b"", b"."
    for _, word in words:
        text += word if b"." in (word, previous_text) else b" " + word
        previous_text = word
    return text.decode("utf-8", "replace")


def _skip_source_route(tokens: list[_Token], start: int) -> int:
    """Return the position of the address after any obsolete source route, which is ignored (RFC 5322 §4.4)."""
    if start == len(tokens) or tokens[start].text != b"@":
        return start
    for position in range(start, len(tokens)):
        kind, text = tokens[position]
        if text == b":":
            return position + 1
        if kind != "atom" and text not in (b"@", b".", b",", b"[", b"]"):
            break
    return start


def _parse_domain(tokens: list[_Token], position: int) -> tuple[str, int]:
    """Parse the domain at *position*, ignoring comments and whitespace within it (RFC 5322 §4.4)."""
    text = b""
    while position < len(tokens) and (tokens[position].kind == "atom" or tokens[position].text == b"."):
        if text and (tokens[position].text == b".") is text.endswith(b"."):
            break  # two adjacent words or dots are ambiguous
        text += tokens[position].text
        position += 1
    is_terminated = position == len(tokens) or tokens[position].text in _DOMAIN_TERMINATORS
    domain = to_a_label_domain(text.decode("utf-8", "replace")) if is_terminated else None
    if domain is None:
        raise _MalformedError("an address in the From header has no valid domain")
    return domain, position
