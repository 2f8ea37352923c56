"""Parsers for ``smtp-check`` and related options."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Literal, get_args
from urllib.parse import urlsplit

from mtaq.config.values import Keyword, choice, split_list

Check = Literal["spf", "dkim", "dmarc", "arc", "iprev", "spam"]
"""The available checks, in the order of ``checks[]``."""

RejectingCheck = Literal["spf", "dmarc", "spam"]
"""The checks that can reject a message."""

RecipientClass = Literal["local", "nonlocal"]
"""The recipient classes that can get an Authentication-Results header."""

Repair = Literal["line-ends", "long-lines", "blank-line", "from", "to", "date", "message-id", "bcc", "commands"]
"""The repairs available for malformed mail."""

REPAIRS: tuple[Repair, ...] = get_args(Repair)

CHECKS: tuple[Check, ...] = get_args(Check)


def _make_subset_parser(*choices: Keyword) -> Callable[[str], tuple[Keyword, ...]]:
    """Return a parser for a comma-separated subset of *choices*. The result keeps the order of *choices*."""
    parse_choice = choice(*choices)

    def parse(text: str) -> tuple[Keyword, ...]:
        selected_keywords = {parse_choice(item) for item in split_list(text, ",")}
        return tuple(keyword for keyword in choices if keyword in selected_keywords)

    return parse


checks: Callable[[str], tuple[Check, ...]] = _make_subset_parser(*CHECKS)
parse_rejecting_checks: Callable[[str], tuple[RejectingCheck, ...]] = _make_subset_parser(*get_args(RejectingCheck))
auth_results: Callable[[str], tuple[RecipientClass, ...]] = _make_subset_parser(*get_args(RecipientClass))
_parse_repair_list: Callable[[str], tuple[Repair, ...]] = _make_subset_parser(*REPAIRS)


def parse_repairs(text: str) -> tuple[Repair, ...]:
    """Parse ``all``, ``none`` or a subset of ``REPAIRS``."""
    if text.lower() == "all":
        return REPAIRS
    return () if text.lower() == "none" else _parse_repair_list(text)


def parse_service_url(text: str) -> str:
    """Parse ``http(s)://host:port``, with optional credentials and path prefix.

    Raises:
        ValueError: The URL is invalid. It is not echoed, since it may contain a password.
    """
    try:
        parts = urlsplit(text)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or not text.isascii() or not text.isprintable() or any(char in text for char in " ?#"):
        raise ValueError("invalid URL; expected http(s)://host:port")
    return text.rstrip("/")


def split_service_urls(text: str) -> list[str]:
    """Split a comma-separated list of HTTP URLs, whose passwords may contain commas."""
    return re.split(r"\s*,\s*(?=https?://)", text)


def parse_service_urls(text: str) -> str:
    """Parse a comma-separated list of URLs; see ``parse_service_url``."""
    return ",".join(map(parse_service_url, split_service_urls(text)))
