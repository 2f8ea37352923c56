"""Parsers for rule values such as domains, rates, patterns and hosts.

Each parser returns the normalized form that is stored, so lookups can compare plain strings. Invalid input raises
``ValueError`` with a message for the user.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from datetime import UTC, date, datetime, timedelta
from ipaddress import ip_network
from typing import Any

from mtaq.config.addresses import parse_host_or_ip
from mtaq.config.ranges import Network, normalize_network
from mtaq.config.values import integer, parse_byte_count, parse_fractional_seconds
from mtaq.model.address import Address
from mtaq.model.errors import BadMessage
from mtaq.model.ip import parse_unmapped_ip
from mtaq.model.outbox import apply_outbox_changes, decode_outbox
from mtaq.model.times import parse_time
from mtaq.protocols.smtp.grammar import parse_address_literal, parse_domain, parse_forward_path, parse_mailbox
from mtaq.rules.patterns import PatternKind, compile_pattern

#: Maximum length of a pattern, reason or comment, in characters.
MAX_TEXT_LENGTH = 500
#: Maximum length of a property value, as JSON.
MAX_VALUE_LENGTH = 2000
#: Maximum length of a password or token, in characters.
MAX_SECRET_LENGTH = 8192
#: Maximum length of a list in a rule: tags, properties, members, steps or hosts.
MAX_ITEMS = 1000
#: Automatic blocks cover an IPv6 client's whole network, as the per-client limits do.
IPV6_CLIENT_PREFIX = 64

_UNPRINTABLE_CHARS = r"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]"
_find_unprintable = re.compile(_UNPRINTABLE_CHARS).search
#: ANSI escapes (``ESC [32m``), line breaks and tabs, as pasted from terminals and spreadsheets.
_CONTROL_SEQUENCES = re.compile(r"\x1b\[[0-9;]*[A-Za-z]|" + _UNPRINTABLE_CHARS)
_has_wildcard = re.compile("[*?]").search
_IDENTIFIER_PATTERN = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,62}[A-Za-z0-9])?", re.ASCII)
_PROPERTY_NAME_PATTERN = re.compile(r"[a-z][a-z0-9_-]{0,63}", re.ASCII)
_CODE = re.compile(r"[245](?:[0-9]{1,2})?", re.ASCII)
_STATUS = re.compile(r"[245](?:\.[0-9]{1,3}){0,2}", re.ASCII)
_RATE_PATTERN = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,6})?)(?:/([smhd]))?", re.ASCII)
_RATE_UNITS = {"s": 60.0, "m": 1.0, "h": 1 / 60, "d": 1 / 1440}

_SAMPLE_MESSAGE = b'{"envelope": "", "recipient": "postmaster@example.com", "mime": "Subject: sample"}'

_parse_port = integer(1, 65535)
parse_count = integer(0, 10**12)
"""Parses a non-negative integer. As a limit, 0 means unlimited."""

#: Properties that rules may not change: the message's identity, content and delivery history.
RESERVED_PROPERTIES = frozenset(
    [
        "attempt",
        "data",
        "envelope",
        "extracted",
        "idempotency-key",
        "inlinecss",
        "key",
        "message-id",
        "mime",
        "mime-base64",
        "recipient",
        "results",
        "seen",
        "tags",
    ]
)


def parse_plain_text(text: str, label: str) -> str:
    """Parse one line of plain text. *label* names the value in error messages.

    Raises:
        ValueError: The text is too long or contains control characters.
    """
    return _validate_text(text.strip(), label)


def _validate_text(text: str, label: str) -> str:
    if len(text) > MAX_TEXT_LENGTH:
        raise ValueError(f"{label} has {len(text)} characters; expected at most {MAX_TEXT_LENGTH}")
    if _find_unprintable(text):
        raise ValueError(f"{label} contains a control character; expected plain text")
    return text


def parse_secret(text: str) -> str:
    """Validate a password or token. Error messages never include the value."""
    if not text.isprintable() or not 0 < len(text) <= MAX_SECRET_LENGTH:
        raise ValueError(f"the secret is not valid; expected one line of 1 to {MAX_SECRET_LENGTH} characters")
    return text


def parse_reason(text: str) -> str:
    """Clean up a reason or comment: remove unprintable characters and truncate long text."""
    text = _CONTROL_SEQUENCES.sub(" ", text).strip()
    return text if len(text) <= MAX_TEXT_LENGTH else text[: MAX_TEXT_LENGTH - 1] + "…"


def parse_future_time(text: str) -> datetime:
    """Parse a start or expiry time, given as a duration from now or as a timestamp.

    Raises:
        ValueError: The time is invalid or in the past.
    """
    now = datetime.now(UTC)
    try:
        return expiry_after(now, parse_fractional_seconds(text))
    except (ValueError, OverflowError):
        pass
    try:
        timestamp = parse_time(text)
    except ValueError:
        raise ValueError(f"{text!r} is not a time; expected seconds, 10m, 2h, 1d, or 2026-12-31 18:00:00") from None
    if timestamp <= now:
        raise ValueError(f"{text} is in the past")
    return timestamp.replace(microsecond=0)


def expiry_after(now: datetime, duration_s: float) -> datetime:
    """Return *now* plus *duration_s*, rounded up to a whole second."""
    return (now + timedelta(seconds=duration_s, microseconds=999_999)).replace(microsecond=0)


def parse_day(text: str) -> date:
    """Parse an ISO date."""
    try:
        return date.fromisoformat(text)
    except ValueError:
        raise ValueError(f"{text!r} is not a date; expected one like 2026-03-01") from None


def parse_address(text: str) -> Address:
    """Parse a recipient address, using the same syntax as the SMTP RCPT command."""
    return parse_forward_path(text.encode(errors="surrogateescape"), strict=False, smtputf8=True)


def normalize_local_part(local_part: str) -> str:
    """Lowercase and unquote a local part for comparison. Quoting is not significant (RFC 5321 §4.1.2)."""
    if local_part.startswith('"') and local_part.endswith('"') and len(local_part) > 1:
        local_part = re.sub(r"\\(.)", r"\1", local_part[1:-1])
    return local_part.lower()


def normalize_address(address: Address) -> str:
    """Return *address* unquoted and in lowercase, for comparison."""
    local_part = normalize_local_part(address.local_part)
    return f"{local_part}@{address.domain}" if address.domain else local_part


def parse_pattern(text: str, kind: PatternKind | None = None) -> tuple[str, PatternKind]:
    """Parse an address pattern. Without *kind*, a pattern containing ``*`` or ``?`` is a wildcard.

    Raises:
        ValueError: The pattern is invalid.
    """
    kind = kind or ("wildcard" if _has_wildcard(text) else "exact")
    _validate_text(text, "the pattern")
    if kind == "exact":
        return _parse_exact(text), kind
    if kind == "wildcard":
        return _parse_wildcard(text), kind
    if not text:
        raise ValueError("an empty pattern matches nothing; expected a regular expression")
    return text, kind


def _parse_exact(text: str) -> str:
    if text.lower() == "postmaster":
        return "postmaster"
    try:
        return normalize_address(parse_mailbox(text, strict=False, smtputf8=True))
    except ValueError as error:
        raise ValueError(f"{text!r} is not an address: {error}; expected local-part@domain, or postmaster") from None


def _parse_wildcard(text: str) -> str:
    local_part, at_sign, domain = text.rpartition("@")
    if not at_sign or not local_part or not domain:
        raise ValueError(f"{text!r} needs a local part and a domain; expected a wildcard like *@example.com")
    if domain.startswith("["):
        return f"{local_part.lower()}@{parse_address_literal(domain)}"
    try:
        labels = [label.lower() if _has_wildcard(label) else parse_domain(label) for label in domain.split(".")]
    except ValueError:
        raise ValueError(
            f"{domain!r} is not a domain; expected a wildcard like *@example.com or *@*.example.com"
        ) from None
    return f"{local_part.lower()}@{'.'.join(labels)}"


def check_address_pattern(pattern: str, kind: PatternKind | None = None) -> None:
    """Raise ``ValueError`` if a well-formed pattern cannot match any address. See ``parse_pattern`` for *kind*."""
    kind = kind or ("wildcard" if _has_wildcard(pattern) else "exact")
    if kind == "wildcard" and '"' not in pattern and (pattern.count("@") > 1 or re.search("[<>]", pattern)):
        raise ValueError(f"{pattern!r} matches no address; expected a single pattern like *@example.com")
    if kind == "regex" and re.fullmatch(r"\^?@[\w.\\$-]*", pattern):
        raise ValueError(f"{pattern!r} matches no address; the pattern must match all of it, as in .*@example\\.com")


def check_properties(properties: Mapping[str, Any]) -> None:
    """Raise ``ValueError`` if setting these properties would make any message invalid."""
    try:
        apply_outbox_changes(decode_outbox(_SAMPLE_MESSAGE), properties)
    except BadMessage as error:
        raise ValueError(f"invalid property {error}") from None


def parse_recipients(text: str) -> str:
    """Parse a recipient pattern: an address or a domain, optionally with wildcards."""
    if "@" not in text:
        return parse_scope_domain(text)
    pattern, _ = parse_pattern(text)
    local_part, _, domain = pattern.rpartition("@")
    is_domain = local_part == "*" and not set(domain.removeprefix("*.")) & set("*?")
    return domain if is_domain else pattern


def parse_network(text: str) -> Network:
    """Parse a CIDR network or a single IP address.

    Raises:
        ValueError: The network is invalid or has host bits set.
    """
    try:
        return normalize_network(text)
    except ValueError:
        pass
    try:
        network = ip_network(text, strict=False)
    except ValueError:
        raise ValueError(f"{text!r} is not a network; expected an address, or CIDR like 192.0.2.0/24") from None
    raise ValueError(f"{text!r} has host bits set; expected {network}")


def client_network(text: str) -> Network:
    """Parse a client's address or network, widening a single IPv6 address to its /64."""
    network = parse_network(text)
    if network.version == 6 and network.prefixlen == network.max_prefixlen:
        return network.supernet(new_prefix=IPV6_CLIENT_PREFIX)
    return network


def parse_ip(text: str) -> str:
    """Parse an IP address and return its canonical form (RFC 5952)."""
    try:
        return str(parse_unmapped_ip(text))
    except ValueError:
        raise ValueError(f"{text!r} is not an IP address; expected one like 192.0.2.10 or 2001:db8::10") from None


def parse_scope_domain(text: str) -> str:
    """Parse a domain or a subdomain wildcard such as ``*.example.com``."""
    wildcard_prefix = "*." if text.startswith("*.") else ""
    try:
        return wildcard_prefix + parse_domain(text.removeprefix("*."))
    except ValueError:
        raise ValueError(f"{text!r} is not a domain; expected example.com, or *.example.com for subdomains") from None


def parse_domain_only(text: str) -> str:
    """Parse a domain without wildcards."""
    try:
        return parse_domain(text)
    except ValueError:
        raise ValueError(f"{text!r} is not a domain; expected one like example.com") from None


def parse_sender_domain(text: str) -> str:
    """Parse an envelope sender domain. ``<>``, the null sender, becomes an empty string."""
    return "" if text == "<>" else parse_domain_only(text)


def parse_site(text: str) -> str:
    """Parse a site name, an MX hostname, or an MX wildcard such as ``*.example.com``."""
    name = ",".join(sorted({host.strip().removesuffix(".") for host in text.lower().split(",")}))  # as routing does
    if not re.fullmatch(r"\*\.[a-z0-9_.-]{1,253}|[a-z0-9_:][a-z0-9_.:,-]{0,4000}", name, re.ASCII):
        raise ValueError(f"{text!r} is not a valid site; expected an MX hostname or a wildcard like *.example.com")
    return name


def parse_identifier(text: str) -> str:
    """Parse a pool name, token name or DKIM selector."""
    if not _IDENTIFIER_PATTERN.fullmatch(text):
        raise ValueError(
            f"{text!r} is not a valid name; expected up to 64 letters, digits, dots, dashes and underscores"
        )
    return text


def parse_tag(text: str) -> str:
    """Parse a tag."""
    if not parse_plain_text(text, "the tag"):
        raise ValueError("the tag must not be empty")
    return text


def parse_rate(text: str) -> float:
    """Parse ``60``, ``2/s``, ``100/h`` or ``1000/d`` into a rate per minute. 0 means unlimited."""
    match = _RATE_PATTERN.fullmatch(text)
    if match is None:
        raise ValueError(f"{text!r} is not a rate; expected a number with an optional /s, /m (default), /h or /d")
    rate = float(match[1]) * _RATE_UNITS[match[2] or "m"]
    return int(rate) if rate == int(rate) else rate


def parse_bytes(text: str) -> int:
    """Parse a size in bytes. 0 means unlimited."""
    return 0 if text == "0" else parse_byte_count(text)


def parse_host(text: str) -> tuple[str, int | None]:
    """Parse a hostname or IP address with an optional port: ``host:25``, ``[2001:db8::1]:25``."""
    match = re.fullmatch(r"(?:\[([^\]]+)\]|([^:]+))(?::([0-9]+))?", text)
    name, port = (match[1] or match[2], match[3]) if match else (text, None)
    return parse_host_or_ip(name), _parse_port(port) if port else None


def parse_code(text: str) -> str:
    """Parse a reply code or prefix: ``421``, ``4``, ``4xx``."""
    code = text.rstrip("xyz")
    if not _CODE.fullmatch(code):
        raise ValueError(f"{text!r} is not a reply code; expected one like 421, or a prefix like 4 or 45")
    return code


def parse_status(text: str) -> str:
    """Parse an enhanced status code or prefix: ``4.7.0``, ``4.7``."""
    if not _STATUS.fullmatch(text):
        raise ValueError(f"{text!r} is not an enhanced status code; expected one like 4.7.0, or a prefix like 4.7")
    return text


def parse_regex(text: str) -> str:
    """Validate the syntax, length and compiled size of an RE2 regular expression."""
    compile_pattern(parse_plain_text(text, "the pattern"), "regex")
    return text


def parse_property(text: str) -> tuple[str, Any]:
    """Parse ``name=value``. The value is decoded as JSON if possible; an empty value becomes ``None`` (remove)."""
    name, equals, value = text.partition("=")
    if not equals or not _PROPERTY_NAME_PATTERN.fullmatch(name):
        raise ValueError(f"{text!r} is not a valid property; expected name=value")
    if name in RESERVED_PROPERTIES:
        raise ValueError(f"{name} cannot be set by a rule")
    if len(value) > MAX_VALUE_LENGTH:
        raise ValueError(f"the value of {name} has {len(value)} characters; expected at most {MAX_VALUE_LENGTH}")
    try:
        return name, json.loads(value) if value else None
    except (ValueError, RecursionError):
        return name, parse_plain_text(value, f"the value of {name}")
