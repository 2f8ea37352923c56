"""Parsers for simple values: numbers, sizes, durations and keywords.

Each parser takes stripped text and returns the value, or raises ``ValueError`` describing the expected format. Network
values are in ``mtaq.config.addresses``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeVar

T = TypeVar("T")
Keyword = TypeVar("Keyword", bound=str)

_BOOLEANS = {"true": True, "1": True, "yes": True, "false": False, "0": False, "no": False}
_SIZE_PATTERN = re.compile(r"([0-9]{1,15})\s*(KB|MB|GB)?", re.IGNORECASE | re.ASCII)
_SIZE_UNITS = {"": 1, "KB": 1024, "MB": 1024**2, "GB": 1024**3}
_DURATION_PATTERN = re.compile(r"([0-9]{1,10}(?:\.[0-9]{1,6})?)\s*([smhd])?", re.ASCII)
_DURATION_UNITS = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}
_TEN_YEARS_S = 10 * 365 * 86400
_NUMBER = re.compile(r"[0-9]{1,15}", re.ASCII)


def parse_boolean(text: str) -> bool:
    """Parse ``true/false``, ``1/0`` or ``yes/no``, ignoring case."""
    try:
        return _BOOLEANS[text.lower()]
    except KeyError:
        raise ValueError(f"{text!r} is not a boolean; expected true, false, yes, no, 1 or 0") from None


def integer(minimum: int, maximum: int) -> Callable[[str], int]:
    """Return a parser for an integer in an inclusive range."""

    def parse(text: str) -> int:
        if not _NUMBER.fullmatch(text) or not minimum <= int(text) <= maximum:
            raise ValueError(f"{text!r} is not valid; expected a whole number from {minimum} to {maximum}")
        return int(text)

    return parse


def parse_byte_count(text: str) -> int:
    """Parse a positive size in bytes, with an optional ``KB``, ``MB`` or ``GB`` suffix (powers of 1024)."""
    match = _SIZE_PATTERN.fullmatch(text)
    size = int(match[1]) * _SIZE_UNITS[(match[2] or "").upper()] if match else 0
    if size < 1:
        raise ValueError(f"{text!r} is not a size; expected a positive number of bytes, KB, MB or GB")
    return size


def parse_byte_count_or_zero(text: str) -> int:
    """Like ``parse_byte_count``, but allow 0 (disabled)."""
    return 0 if re.fullmatch("0+", text) else parse_byte_count(text)


def parse_fractional_seconds(text: str) -> float:
    """Parse a positive duration of up to ten years, such as ``1.5``, ``10m``, ``2h`` or ``1d``."""
    match = _DURATION_PATTERN.fullmatch(text)
    duration_s = float(match[1]) * _DURATION_UNITS[match[2] or ""] if match else -1.0
    if not 0 < duration_s <= _TEN_YEARS_S:
        raise ValueError(
            f"{text!r} is not a duration; expected a positive number of seconds, or a value like 10m, 2h or 1d"
        )
    return duration_s


def parse_whole_seconds(text: str) -> int:
    """Parse a duration in whole seconds, from one second to ten years; ``m``, ``h`` and ``d`` suffixes are allowed."""
    try:
        duration_s = parse_fractional_seconds(text)
    except ValueError:
        duration_s = 0.0
    if duration_s < 1 or duration_s != int(duration_s):
        raise ValueError(f"{text!r} is not a duration; expected whole seconds (1 or more) or a value like 10m, 2h, 1d")
    return int(duration_s)


def parse_seconds_or_zero(text: str) -> int:
    """Like ``parse_whole_seconds``, but allow 0 (disabled)."""
    return 0 if re.fullmatch("0+[smhd]?", text) else parse_whole_seconds(text)


def parse_seconds_list(text: str) -> tuple[int, ...]:
    """Parse one or more comma-separated durations in whole seconds."""
    durations = tuple(parse_whole_seconds(item) for item in split_list(text, ","))
    if not durations:
        raise ValueError("no duration given; expected a comma-separated list of durations")
    return durations


def choice(*choices: Keyword) -> Callable[[str], Keyword]:
    """Return a case-insensitive parser for one of *choices*."""
    keywords_by_lowercase = {keyword.lower(): keyword for keyword in choices}

    def parse(text: str) -> Keyword:
        try:
            return keywords_by_lowercase[text.lower()]
        except KeyError:
            raise ValueError(f"{text!r} is not valid; expected {format_choices(choices)}") from None

    return parse


def optional(parser: Callable[[str], T]) -> Callable[[str], T | None]:
    """Wrap *parser* so that an empty value becomes ``None``."""

    def parse(text: str) -> T | None:
        return parser(text) if text else None

    return parse


def validate_credential(text: str) -> str:
    """Validate a username or password, rejecting control characters."""
    if not text.isprintable():
        raise ValueError("the value contains control characters; expected plain text")
    return text


def mask_all(text: str) -> str:
    """Mask a secret value entirely, unless it is empty."""
    return "***" if text else ""


def parse_absolute_path(text: str) -> str:
    """Require an absolute path, so that it does not depend on the working directory."""
    if not text.startswith("/"):
        raise ValueError(f"{text!r} is not an absolute path; expected one that starts with /")
    return text


def validate_http_url(text: str) -> str:
    """Validate an HTTP(S) URL without credentials."""
    if not re.fullmatch(r"https?://[^\s/@?#]+(/[^\s?#@]*)?", text):
        raise ValueError(f"{text!r} is not an HTTP URL; expected one such as http://127.0.0.1:4318")
    return text


def queue_name(text: str) -> str:
    """Validate a queue or exchange name: 1-255 bytes and not reserved (AMQP 0-9-1 §1.4.2.1)."""
    if not 1 <= len(text.encode()) <= 255:
        raise ValueError("invalid name length; expected a name of 1 to 255 bytes")
    if text.startswith("amq."):
        raise ValueError(f"{text!r} is reserved by the broker; expected a name that does not start with amq.")
    return text


def validate_server_id(text: str) -> str:
    """Validate a message ID prefix: 1-31 letters, digits or dashes, so that IDs fit in 64 characters."""
    if not re.fullmatch("[A-Za-z0-9-]{1,31}", text):
        raise ValueError(f"{text!r} is not a valid server ID; expected 1 to 31 letters, digits or dashes")
    return text


def log_targets(text: str) -> tuple[str, ...]:
    """Parse comma-separated log destinations: ``stdout``, ``stderr``, ``syslog`` or absolute paths."""
    targets = tuple(dict.fromkeys(split_list(text, ",")))
    for item in targets:
        if item not in ("stdout", "stderr", "syslog") and not item.startswith("/"):
            raise ValueError(f"{item!r} is not a log destination; expected stdout, stderr, syslog or an absolute path")
    return targets


class DeliveryTimeouts(NamedTuple):
    """Timeouts in seconds for each phase of a delivery (RFC 5321 §4.5.3.2).

    Attributes:
        connect: The TCP connection to one IP address.
        banner: The 220 greeting (§4.5.3.2.1).
        ehlo: The reply to EHLO or HELO.
        tls: The TLS handshake.
        auth: SMTP AUTH with a smarthost.
        mail: The reply to MAIL (§4.5.3.2.2).
        rcpt: The reply to RCPT (§4.5.3.2.3).
        data: The 354 reply (§4.5.3.2.4).
        block: Sending one block of content (§4.5.3.2.5).
        dot: The reply to the final dot (§4.5.3.2.6).
    """

    connect: float = 30
    banner: float = 300
    ehlo: float = 300
    tls: float = 60
    auth: float = 60
    mail: float = 300
    rcpt: float = 300
    data: float = 120
    block: float = 180
    dot: float = 600


def parse_delivery_timeouts(text: str) -> DeliveryTimeouts:
    """Parse ``connect=30,dot=10m``. Unlisted phases keep their defaults."""
    timeouts: dict[str, int] = {}
    for item in split_list(text, ","):
        name, equals, value = (part.strip() for part in item.partition("="))
        if not equals or name not in DeliveryTimeouts._fields:
            raise ValueError(
                f"{item!r} is not a timeout; expected phase=seconds, such as connect=10, "
                f"where the phase is {format_choices(DeliveryTimeouts._fields)}"
            )
        if name in timeouts:
            raise ValueError(f"{name!r} is given twice; expected only one timeout per phase")
        timeouts[name] = parse_whole_seconds(value)
    return DeliveryTimeouts(**timeouts)


def split_list(text: str, separator: str) -> list[str]:
    """Split a list, stripping whitespace and dropping empty items."""
    return [item for item in (part.strip() for part in text.split(separator)) if item]


def format_choices(choices: Sequence[str]) -> str:
    """Format *choices* as ``a, b or c``."""
    return " or ".join([", ".join(choices[:-1]), choices[-1]] if len(choices) > 1 else choices)
