"""The permissions for all pages and API routes, defined centrally so that new routes are protected by default."""

from __future__ import annotations

import re
from typing import Literal

Scope = Literal["view", "send", "inject", "operate", "admin"]
"""Permissions: read, send mail, send mail with any property, change rules and queues, manage tokens and keys."""

SAFE = frozenset({"GET", "HEAD", "OPTIONS"})

_OPEN = re.compile(r"/(login|static/.*|live|ready)")
"""Paths that need no login because they reveal nothing about mail."""

_OWN = re.compile(r"/(logout|preferences)")
"""Paths that any logged-in user may post to."""

_INJECT = re.compile(r"(/api/v1)?/inject")
_ADMIN = re.compile(r"(/api/v1)?/(tokens|dkim-keys)(/.*)?|/signing(/.*)?")
_OF_DOMAINS = re.compile(r"(/api/v1)?/(messages(/.*)?|tail|frame|keys|preferences|logout)|/login|/static/.*")
"""Paths open to domain-restricted users. Each must filter its response by the user's domains."""


def is_open(path: str) -> bool:
    """Return whether *path* is accessible without authentication."""
    return _OPEN.fullmatch(path) is not None


def scope_for(method: str, path: str) -> Scope:
    """Return the scope that a request requires."""
    if method in SAFE or _OWN.fullmatch(path):
        return "view"
    if _INJECT.fullmatch(path):
        return "send"
    return "admin" if _ADMIN.fullmatch(path) else "operate"


def is_for_domains(path: str) -> bool:
    """Return whether a domain-restricted user may access *path*."""
    return _OF_DOMAINS.fullmatch(path) is not None
