"""Parse SPF records and macros (RFC 7208 §4.6.1, §7.1, §12).

The whole record is validated, including terms after one that would match. Invalid input raises ``SpfSyntaxError``. This
module makes no DNS queries, and its time and memory depend only on the length of the text.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal, NamedTuple
from urllib.parse import quote

Mechanism = Literal["all", "include", "a", "mx", "ptr", "ip4", "ip6", "exists"]
QualifierResult = Literal["pass", "fail", "softfail", "neutral"]

_QUALIFIERS: dict[str, QualifierResult] = {"": "pass", "+": "pass", "-": "fail", "~": "softfail", "?": "neutral"}
_MAX_CACHED_LENGTH = 2048
"""Longer records are not cached, so that an attacker cannot exhaust memory."""
MAX_NON_IP_TERMS = 50
"""Limit on terms other than ``ip4`` and ``ip6``. At most 10 may query DNS, and parsing 64 KB would be expensive."""
MAX_MACRO_STRING_LENGTH = 512
"""Limit on the length of a macro string, for the same reason; about twice the length of a domain name."""
_ALL_PARTS = 9999

_match_version = re.compile(r"v=spf1(?: |\Z)", re.IGNORECASE).match
_match_modifier = re.compile(r"([a-z][a-z0-9_.-]*)=(.*)", re.IGNORECASE).fullmatch
_match_directive = re.compile(r"([-+?~]?)([a-z0-9]+)((?:[:/].*)?)", re.IGNORECASE).fullmatch
_match_dual_cidr = re.compile(r"(.*?)(?:/(0|[1-9][0-9]?))?(?://(0|[1-9][0-9]{0,2}))?").fullmatch
_IPV4_OCTET_PATTERN = r"(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_match_ip4 = re.compile(
    rf":{_IPV4_OCTET_PATTERN}\.{_IPV4_OCTET_PATTERN}\.{_IPV4_OCTET_PATTERN}\.{_IPV4_OCTET_PATTERN}(?:/(0|[1-9][0-9]?))?"
).fullmatch
_match_ip6 = re.compile(r":([0-9a-f:.]{2,45})(?:/(0|[1-9][0-9]{0,2}))?", re.IGNORECASE).fullmatch
_find_macros = re.compile(r"%(?:([%_-])|\{([slodiphcrtv])([0-9]*)(r?)([.+,/_=-]*)\})", re.IGNORECASE).finditer
_is_printable = re.compile(r"[ -~]*").fullmatch
_is_ldh_label = re.compile(r"[0-9a-z](?:[0-9a-z-]*[0-9a-z])?", re.IGNORECASE).fullmatch


class SpfSyntaxError(Exception):
    """An invalid SPF record. The error text may quote printable ASCII from it."""


class Macro(NamedTuple):
    """A ``%{...}`` macro (RFC 7208 §7.1).

    Attributes:
        letter: The lowercase macro letter.
        parts: The number of rightmost parts to keep; ``None`` for all.
        is_reversed: Whether to reverse the parts.
        delimiters: The characters to split on.
        is_escaped: Whether to URL-encode the result.
    """

    letter: str
    parts: int | None
    is_reversed: bool
    delimiters: str
    is_escaped: bool


MacroString = tuple[str | Macro, ...]
"""A sequence of literal strings and macros."""


class Directive(NamedTuple):
    """A mechanism with its qualifier.

    Attributes:
        text: The directive as published.
        result: The result if it matches.
        target: The ``domain-spec``; ``None`` for the current domain.
        bits4: The IPv4 prefix length.
        bits6: The IPv6 prefix length.
        network: The ``ip4`` or ``ip6`` address, as an integer.
    """

    text: str
    result: QualifierResult
    mechanism: Mechanism
    target: MacroString | None = None
    bits4: int = 32
    bits6: int = 128
    network: int = 0


@dataclass(frozen=True, slots=True)
class SpfRecord:
    """A parsed SPF record. Absent modifiers are ``None``, and unknown ones are discarded."""

    directives: tuple[Directive, ...]
    redirect: MacroString | None
    explanation: MacroString | None


def is_spf_record(text: str) -> bool:
    """Return whether *text* is an SPF record, valid or not (RFC 7208 §4.5)."""
    return _match_version(text) is not None


def parse_record(text: str) -> SpfRecord:
    """Parse an SPF record. The caller must first check the text with ``is_spf_record``.

    Raises:
        SpfSyntaxError: The record is invalid.
    """
    return _parse_cached(text) if len(text) <= _MAX_CACHED_LENGTH else _parse(text)


def _parse(text: str) -> SpfRecord:
    if not _is_printable(text):
        raise SpfSyntaxError("the SPF record is not printable ASCII")
    directives: list[Directive] = []
    modifiers: dict[str, MacroString] = {}
    non_ip_term_count = 0
    for term in filter(None, text[len("v=spf1") :].split(" ")):
        modifier = _match_modifier(term)
        if modifier is None:
            directives.append(_parse_directive(term))
        else:
            _add_modifier(modifiers, modifier[1].lower(), modifier[2])
        non_ip_term_count += modifier is not None or directives[-1].mechanism not in ("ip4", "ip6")
        if non_ip_term_count > MAX_NON_IP_TERMS:
            raise SpfSyntaxError(f"the SPF record has more than {MAX_NON_IP_TERMS} terms other than ip4 and ip6")
    return SpfRecord(tuple(directives), modifiers.get("redirect"), modifiers.get("exp"))


_parse_cached = lru_cache(maxsize=1024)(_parse)


def _add_modifier(modifiers: dict[str, MacroString], name: str, value: str) -> None:
    if name not in ("redirect", "exp"):
        # Unknown modifiers are ignored but must be valid (RFC 7208 §6).
        _parse_macro_string(value, is_explanation=False)
        return
    if name in modifiers:
        raise SpfSyntaxError(f"duplicate {name}= modifier")
    modifiers[name] = _parse_domain(value)


def _parse_directive(term: str) -> Directive:
    match = _match_directive(term)
    definition = None if match is None else _MECHANISMS.get(match[2].lower())
    if match is None or definition is None:
        raise SpfSyntaxError(f"unknown mechanism {_truncate(term)}")
    mechanism, parse_argument = definition
    return parse_argument(Directive(term, _QUALIFIERS[match[1]], mechanism), match[3])


def _parse_all(directive: Directive, argument: str) -> Directive:
    if argument:
        raise SpfSyntaxError(f"{_truncate(directive.text)} does not take an argument")
    return directive


def _parse_required_domain(directive: Directive, argument: str) -> Directive:
    if not argument.startswith(":"):
        raise SpfSyntaxError(f"{_truncate(directive.text)} requires a domain")
    return directive._replace(target=_parse_domain(argument[1:]))


def _parse_optional_domain(directive: Directive, argument: str) -> Directive:
    return _parse_required_domain(directive, argument) if argument else directive


def _parse_domain_and_cidr(directive: Directive, argument: str) -> Directive:
    match = _match_dual_cidr(argument)
    assert match is not None
    domain, bits4, bits6 = match.groups()
    return _parse_optional_domain(directive, domain)._replace(
        bits4=_parse_prefix_length(directive, bits4, 32), bits6=_parse_prefix_length(directive, bits6, 128)
    )


def _parse_ip4(directive: Directive, argument: str) -> Directive:
    match = _match_ip4(argument)
    if match is None:
        raise SpfSyntaxError(f"{_truncate(directive.text)} is not a valid IPv4 network")
    a, b, c, d, digits = match.groups()
    network = (int(a) << 24) | (int(b) << 16) | (int(c) << 8) | int(d)
    text, result, mechanism, *_ = directive
    return Directive(text, result, mechanism, None, _parse_prefix_length(directive, digits, 32), 128, network)


def _parse_ip6(directive: Directive, argument: str) -> Directive:
    match = _match_ip6(argument)
    try:
        network = int(ipaddress.IPv6Address(match[1])) if match else None
    except ValueError:
        network = None
    if match is None or network is None:
        raise SpfSyntaxError(f"{_truncate(directive.text)} is not a valid IPv6 network")
    return directive._replace(bits6=_parse_prefix_length(directive, match[2], 128), network=network)


_MECHANISMS: dict[str, tuple[Mechanism, Callable[[Directive, str], Directive]]] = {
    "all": ("all", _parse_all),
    "include": ("include", _parse_required_domain),
    "a": ("a", _parse_domain_and_cidr),
    "mx": ("mx", _parse_domain_and_cidr),
    "ptr": ("ptr", _parse_optional_domain),
    "ip4": ("ip4", _parse_ip4),
    "ip6": ("ip6", _parse_ip6),
    "exists": ("exists", _parse_required_domain),
}


def _parse_prefix_length(directive: Directive, digits: str | None, max_bits: int) -> int:
    bits = max_bits if digits is None else int(digits)
    if bits > max_bits:
        raise SpfSyntaxError(f"invalid prefix length in {_truncate(directive.text)}")
    return bits


def _parse_domain(text: str) -> MacroString:
    """Parse a ``domain-spec``, which must end in a macro or a dot and a top-level label (RFC 7208 §7.1)."""
    pieces, ends_in_macro = _parse_macro_string(text, is_explanation=False)
    if ends_in_macro:
        return pieces
    _, dot, top_label = text.removesuffix(".").rpartition(".")
    if not dot or top_label.isdigit() or not _is_ldh_label(top_label):
        raise SpfSyntaxError(f"{_truncate(text)} is not a valid domain")
    return pieces


def parse_explanation(text: str) -> MacroString:
    """Parse an ``explain-string``, which may contain spaces and additional macros (RFC 7208 §6.2).

    Raises:
        SpfSyntaxError: The text is invalid.
    """
    if not _is_printable(text):
        raise SpfSyntaxError("the exp= explanation is not printable ASCII")
    return _parse_macro_string(text, is_explanation=True)[0]


def _parse_macro_string(text: str, *, is_explanation: bool) -> tuple[MacroString, bool]:
    """Parse a ``macro-string``; return its parts and whether it ends in a macro."""
    if len(text) > MAX_MACRO_STRING_LENGTH:
        raise SpfSyntaxError(f"{_truncate(text)} is too long")
    pieces: list[str | Macro] = []
    end = 0
    for match in _find_macros(text):
        pieces += [_check_literal(text[end : match.start()]), _parse_macro(match, is_explanation)]
        end = match.end()
    pieces.append(_check_literal(text[end:]))
    return tuple(piece for piece in pieces if piece), 0 < end == len(text)


def _check_literal(text: str) -> str:
    if "%" in text:
        raise SpfSyntaxError(f"{_truncate(text)} is not a valid macro")
    return text


def _parse_macro(match: re.Match[str], is_explanation: bool) -> str | Macro:
    escape, letter, digits, reverse_flag, delimiters = match.groups()
    if escape:
        return {"%": "%", "_": " ", "-": "%20"}[escape]
    if letter in "crtCRT" and not is_explanation:
        raise SpfSyntaxError(f"macro {match[0]} is only allowed in exp= text")
    significant_digits = digits.lstrip("0")
    if digits and not significant_digits:
        raise SpfSyntaxError(f"the part count in macro {_truncate(match[0])} must not be zero")
    parts = (int(significant_digits) if len(significant_digits) < 5 else _ALL_PARTS) if significant_digits else None
    return Macro(letter.lower(), parts, bool(reverse_flag), delimiters or ".", letter.isupper())


def expand(pieces: MacroString, get_macro_value: Callable[[str], str]) -> str:
    """Expand the macros in a parsed macro string. *get_macro_value* maps a macro letter to its value."""
    return "".join(
        piece if isinstance(piece, str) else _expand_macro(piece, get_macro_value(piece.letter)) for piece in pieces
    )


def _expand_macro(macro: Macro, value: str) -> str:
    first_delimiter = macro.delimiters[0]
    for delimiter in macro.delimiters[1:]:
        value = value.replace(delimiter, first_delimiter)
    parts = value.split(first_delimiter)
    if macro.is_reversed:
        parts.reverse()
    value = ".".join(parts if macro.parts is None else parts[-macro.parts :])
    return quote(value, safe="", errors="replace") if macro.is_escaped else value


def uses_macro(pieces: MacroString, letters: str) -> bool:
    """Return whether a parsed macro string uses any of the given macro letters."""
    return any(piece.letter in letters for piece in pieces if not isinstance(piece, str))


def _truncate(text: str) -> str:
    return text if len(text) <= 60 else text[:57] + "..."
