# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Parse SMTP paths, mailboxes and domains (RFC 5321 §4.1.2, RFC 6531 §3.3).

Strict mode follows the RFC grammar. Loose mode, like most servers, accepts any local-part with a valid domain, and
paths without angle brackets. Both reject control characters, line breaks, ``<`` and ``>`` inside an address, to prevent
injection into commands and logs. Invalid input raises ``ValueError`` with a message suitable for an SMTP reply.
"""

from __future__ import annotations

import ipaddress
import re
import string
from functools import lru_cache
from typing import Final

import idna

from mtaq.model.address import Address

#: RFC 5321 §4.5.3.1.1: octets of a local-part.
MAX_LOCAL_PART_BYTES: Final = 64
#: The limit in loose mode: enough for every known VERP scheme, while Return-Path still fits a 998-octet line.
MAX_LOOSE_LOCAL_PART_BYTES: Final = 512
#: RFC 5321 §4.5.3.1.2 allows 255 octets, which in DNS wire format is a 253-character name (RFC 1035 §2.3.4).
MAX_DOMAIN_LENGTH: Final = 253
#: RFC 5321 §4.5.3.1.3: 256 octets for the path, of which two are the angle brackets.
MAX_MAILBOX_BYTES: Final = 254

_ATEXT: Final = string.ascii_letters + string.digits + "!#$%&'*+/=?^_`{|}~-"
_ATEXT_AND_DOT: Final = _ATEXT + "."
# Underscores are allowed because they occur in real hostnames and sender addresses.
_LABEL: Final = r"(?![^.]{64})[A-Za-z0-9_]+(?:-+[A-Za-z0-9_]+)*"
_LDH_DOMAIN: Final = rf"{_LABEL}(?:\.{_LABEL})*"

_is_ldh_domain: Final = re.compile(_LDH_DOMAIN).fullmatch

_UTF8_ATOM: Final = rf"[\x80-\U0010ffff{_ATEXT}]+"
_is_utf8_dot_string: Final = re.compile(rf"{_UTF8_ATOM}(?:\.{_UTF8_ATOM})*").fullmatch
# QcontentSMTP; angle brackets and control characters were rejected earlier.
_is_quoted_string: Final = re.compile(r'"(?:[^"\\]|\\[ -~])*"').fullmatch
# C0, DEL, C1, Unicode line and paragraph separators, lone surrogates and angle brackets.
_find_forbidden_char: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff<>]").search

_match_ipv6_literal: Final = re.compile(r"\[ipv6:([0-9a-f:.]+)\]", re.IGNORECASE).fullmatch
_match_ipv4_literal: Final = re.compile(r"\[([0-9.]+)\]").fullmatch
_match_source_route: Final = re.compile(r"@[^\s@,:]+(?:,@[^\s@,:]+)*:").match

# ``FROM:`` or ``TO:``, the path, then parameters. Spaces after the colon are invalid but common. A path without angle
# brackets (group 2) ends at the first unquoted space.
_PATH: Final = rb"(?i:%s): *(?:<([^<>]*)>|((?>(?:\"(?:[^\"\\<>]|\\[^<>])*+\"|[^ \"<>]++)+)))(?: +(.*))?"
_match_from: Final = re.compile(_PATH % b"from").fullmatch
_match_to: Final = re.compile(_PATH % b"to").fullmatch


class NeedsSmtputf8(ValueError):
    """The address is not ASCII and SMTPUTF8 was not requested (RFC 6531 §3.2)."""


def split_reverse_path(argument: bytes, *, strict: bool) -> tuple[bytes, bytes]:
    """Split the argument of MAIL into the path (without angle brackets) and the parameters.

    Raises:
        ValueError: The argument is not ``FROM:<path> [parameters]``.
    """
    return _split_path_and_parameters(_match_from(argument), strict)


def split_forward_path(argument: bytes, *, strict: bool) -> tuple[bytes, bytes]:
    """Split the argument of RCPT into the path (without angle brackets) and the parameters.

    Raises:
        ValueError: The argument is not ``TO:<path> [parameters]``.
    """
    return _split_path_and_parameters(_match_to(argument), strict)


def _split_path_and_parameters(match: re.Match[bytes] | None, strict: bool) -> tuple[bytes, bytes]:
    if match is None:
        raise ValueError("expected a path in angle brackets after the colon")
    path, unbracketed_path, parameters = match.groups()
    if path is None:
        if strict:
            raise ValueError("the path must be enclosed in angle brackets")
        path = unbracketed_path
    return path, parameters or b""


def remove_trailing_dot(path: bytes, *, lenient: bool) -> bytes:
    """Remove the DNS-style trailing dot from a path that ends in one. A name without a domain is left unchanged.

    Raises:
        ValueError: *lenient* is false, or there is more than one dot.
    """
    if b"@" not in path:
        return path
    if not lenient or path.endswith(b".."):
        raise ValueError("the domain ends in a dot")
    return path[:-1]


def parse_reverse_path(path: bytes, *, strict: bool, smtputf8: bool, allow_unqualified: bool = False) -> Address | None:
    """Parse the address in MAIL; return ``None`` for the null reverse-path.

    Raises:
        NeedsSmtputf8: The address is not ASCII and *smtputf8* is false.
        ValueError: The address is invalid, or has no domain and *allow_unqualified* is false.
    """
    return _parse_path(path, strict, smtputf8, allow_unqualified) if path else None


def parse_forward_path(path: bytes, *, strict: bool, smtputf8: bool, allow_unqualified: bool = False) -> Address:
    """Parse the address in RCPT. A bare ``postmaster`` is always accepted (RFC 5321 §4.1.1.3).

    Raises:
        NeedsSmtputf8: The address is not ASCII and *smtputf8* is false.
        ValueError: The address is invalid, or has no domain and *allow_unqualified* is false.
    """
    if path.lower() == b"postmaster":
        return Address(path.decode("ascii"), "")
    return _parse_path(path, strict, smtputf8, allow_unqualified)


def _parse_path(path: bytes, strict: bool, smtputf8: bool, allow_unqualified: bool) -> Address:
    if allow_unqualified and path and b"@" not in path:
        return _parse_path(path + b"@bare", strict, smtputf8, allow_unqualified)._replace(domain="")
    try:
        text = path.decode("utf-8")
    except UnicodeDecodeError:
        raise ValueError("the address is not UTF-8") from None
    if text.startswith("@") and (route := _match_source_route(text)):
        text = text[route.end() :]  # RFC 5321 §3.6.1: accepted and ignored
    return parse_mailbox(text, strict=strict, smtputf8=smtputf8)


def parse_mailbox(text: str, *, strict: bool, smtputf8: bool) -> Address:
    """Parse ``local-part@domain`` (RFC 5321 §4.1.2, RFC 6531 §3.3).

    Args:
        text: The mailbox, without angle brackets or source route.
        strict: If false, accept any local-part.
        smtputf8: Whether non-ASCII characters are allowed.

    Raises:
        NeedsSmtputf8: The mailbox is not ASCII and *smtputf8* is false.
        ValueError: The mailbox is invalid.
    """
    local_part, _, domain = text.rpartition("@")
    is_within_length_limits = len(text) <= MAX_MAILBOX_BYTES and len(local_part) <= MAX_LOCAL_PART_BYTES
    if is_within_length_limits and _is_dot_string(local_part) and (ascii_domain := _normalize_ascii_domain(domain)):
        return Address(local_part, ascii_domain)
    return _parse_unusual_mailbox(text, strict, smtputf8)


def _is_dot_string(text: str) -> bool:
    return not text.strip(_ATEXT_AND_DOT) and ".." not in f".{text}."


@lru_cache(maxsize=1024)  # most mail is from and to a few domains
def _normalize_ascii_domain(text: str) -> str:
    """Lowercase a valid ASCII domain that has no A-labels; return an empty string for anything else."""
    domain = text.lower()
    return domain if _is_ldh_domain(text) and "xn--" not in domain else ""


def _parse_unusual_mailbox(text: str, strict: bool, smtputf8: bool) -> Address:
    if _find_forbidden_char(text):
        raise ValueError("the address contains a control character or an angle bracket")
    if not smtputf8 and not text.isascii():
        raise NeedsSmtputf8("a non-ASCII address requires SMTPUTF8")
    local_part, at_sign, domain = text.rpartition("@")
    if not at_sign or not local_part:
        raise ValueError("the address must have the form local-part@domain")
    if strict:
        if domain.endswith("."):
            raise ValueError("the domain ends in a dot")
        _check_strict_local_part(local_part)
        if len(text.encode()) > MAX_MAILBOX_BYTES:
            raise ValueError(f"the address is longer than {MAX_MAILBOX_BYTES} bytes")
    else:
        _check_loose_local_part(local_part)
    return Address(local_part, parse_address_literal(domain) if domain.startswith("[") else parse_domain(domain))


def _check_strict_local_part(local_part: str) -> None:
    if len(local_part.encode()) > MAX_LOCAL_PART_BYTES:
        raise ValueError(f"the local part is longer than {MAX_LOCAL_PART_BYTES} bytes")
    if not _is_utf8_dot_string(local_part) and not _is_quoted_string(local_part):
        raise ValueError("the local part has invalid syntax")


def _check_loose_local_part(local_part: str) -> None:
    if len(local_part.encode()) > MAX_LOOSE_LOCAL_PART_BYTES:
        raise ValueError(f"the local part is longer than {MAX_LOOSE_LOCAL_PART_BYTES} bytes")
    if "@" in local_part and not _is_quoted_string(local_part):
        raise ValueError("the address has more than one @")


def parse_domain(text: str) -> str:
    """Normalize a domain name to lowercase U-labels without a trailing dot.

    A-labels that IDNA 2008 rejects (emoji, bidi errors) are kept unchanged, since they are valid LDH names.

    Raises:
        ValueError: The domain name is invalid (RFC 5321 §2.3.5, RFC 5890 §2.3).
    """
    domain = (text if text.isascii() else _to_a_labels(text)).removesuffix(".").lower()
    if len(domain) > MAX_DOMAIN_LENGTH or not _is_ldh_domain(domain):
        raise ValueError("the domain is not valid")
    return _to_u_labels(domain) if "xn--" in domain else domain


def _to_a_labels(text: str) -> str:
    if len(text) > MAX_DOMAIN_LENGTH:
        raise ValueError("the domain is not valid")
    # Like browsers, apply UTS 46 case and width folding before IDNA 2008 validation.
    try:
        return idna.encode(text, uts46=True, std3_rules=True).decode("ascii")
    except UnicodeError as error:  # its message contains unbounded peer input
        raise ValueError("the domain is not valid") from error


def _to_u_labels(domain: str) -> str:
    try:
        u_labels = idna.decode(domain)
        return u_labels if to_a_label_domain(u_labels) == domain else domain
    except ValueError:  # includes idna.IDNAError
        return domain


def to_a_label_domain(domain: str) -> str:
    """Convert *domain* to A-labels, for a peer without SMTPUTF8 (RFC 5890 §2.3.2.1).

    Raises:
        ValueError: The domain has no ASCII form.
    """
    if domain.isascii():
        return domain
    try:
        return idna.encode(domain).decode("ascii")
    except UnicodeError as error:
        raise ValueError("the domain cannot be converted to ASCII") from error


def parse_address_literal(text: str) -> str:
    """Normalize ``[192.0.2.1]`` or ``[IPv6:2001:db8::1]`` (RFC 5952), keeping the brackets.

    Raises:
        ValueError: The literal is invalid. General address literals (RFC 5321 §4.1.3) are not supported.
    """
    try:
        if match := _match_ipv4_literal(text):
            return f"[{ipaddress.IPv4Address(match[1])}]"
        if (match := _match_ipv6_literal(text)) and _has_valid_ipv6_compression(match[1]):
            return f"[IPv6:{ipaddress.IPv6Address(match[1])}]"
    except ipaddress.AddressValueError as error:
        raise ValueError("the address literal is not valid") from error
    raise ValueError("the address literal is not valid")


def _has_valid_ipv6_compression(text: str) -> bool:
    """Return whether ``::``, if present, replaces at least two groups (RFC 5321 §4.1.3)."""
    groups = sum(2 if "." in group else 1 for group in text.split(":") if group)
    return "::" not in text or groups <= 6
