"""Parsers for ``smtp-check`` and related options."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, TypeVar, get_args
from urllib.parse import urlsplit

from mtaq.config.values import choice, split

Check = Literal["spf", "dkim", "dmarc", "arc", "iprev", "spam"]
"""The available checks, in the order of ``checks[]``."""

Reject = Literal["spf", "dmarc", "spam"]
"""The checks that can reject a message."""

Recipients = Literal["local", "nonlocal"]
"""The recipient classes that can get an Authentication-Results header."""

Repair = Literal["line-ends", "long-lines", "date", "message-id", "bcc", "commands"]
"""The repairs available for malformed mail."""

REPAIRS: tuple[Repair, ...] = get_args(Repair)

CHECKS: tuple[Check, ...] = get_args(Check)

Word = TypeVar("Word", bound=str)


def _some(*words: Word) -> Callable[[str], tuple[Word, ...]]:
    """Return a parser for a comma-separated subset of *choices*. The result keeps the order of *choices*."""
    known = choice(*words)

    def parse(text: str) -> tuple[Word, ...]:
        given = {known(item) for item in split(text, ",")}
        return tuple(word for word in words if word in given)

    return parse


checks: Callable[[str], tuple[Check, ...]] = _some(*CHECKS)
rejects: Callable[[str], tuple[Reject, ...]] = _some(*get_args(Reject))
auth_results: Callable[[str], tuple[Recipients, ...]] = _some(*get_args(Recipients))
_some_repairs: Callable[[str], tuple[Repair, ...]] = _some(*REPAIRS)


def repairs(text: str) -> tuple[Repair, ...]:
    """Parse ``all``, ``none`` or a subset of ``REPAIRS``."""
    if text.lower() == "all":
        return REPAIRS
    return () if text.lower() == "none" else _some_repairs(text)


def filter_address(text: str) -> str:
    """Parse ``http(s)://host:port``, with optional credentials and path prefix.

    Raises:
        ValueError: The URL is invalid. It is not echoed, since it may contain a password.
    """
    try:
        parts = urlsplit(text)
        usable = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        usable = False
    if not usable or not text.isascii() or not text.isprintable() or any(mark in text for mark in " ?#"):
        raise ValueError("invalid URL; expected http(s)://host:port")
    return text.rstrip("/")
