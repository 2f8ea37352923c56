"""The permissions for all pages and API routes, defined centrally so that new routes are protected by default."""

from __future__ import annotations

import re
from typing import Literal

Scope = Literal["view", "send", "inject", "content", "operate", "admin"]
"""Permissions: read, send mail, set any property, read the message store, change rules and queues, manage keys."""

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})

_PUBLIC_PATHS = re.compile(r"/(login|static/.*|live|ready|status)")
"""Paths that need no login because they reveal nothing about mail."""

_SELF_SERVICE_PATHS = re.compile(r"/(logout|preferences)")
"""Paths that any logged-in user may post to."""

_INJECT_PATHS = re.compile(r"(/api/v1)?/inject")
_STATUS_PATHS = re.compile(r"/api/v1/messages/.+")
"""Paths that a token with only the ``send`` scope may read. Each must show only the messages that token injected."""
_ADMIN_PATHS = re.compile(r"(/api/v1)?/(tokens|dkim-keys|signing/keys|routes|sender-permissions)(/.*)?")
"""Paths for administrators: they manage credentials and the limits on what each user or token may send."""
_DOMAIN_USER_PATHS = re.compile(
    r"(/api/v1)?/(messages(/.*|\.csv)?|tail|frame|keys|preferences|logout)|/login|/static/.*"
)
"""Paths open to domain-restricted users. Each must filter its response by the user's domains."""


def is_public(path: str) -> bool:
    """Return whether *path* is accessible without authentication."""
    return _PUBLIC_PATHS.fullmatch(path) is not None


def get_required_scope(method: str, path: str) -> Scope:
    """Return the scope that a request requires."""
    if method in SAFE_METHODS or _SELF_SERVICE_PATHS.fullmatch(path):
        return "view"
    if _INJECT_PATHS.fullmatch(path):
        return "send"
    if path == "/api/v1/content":
        return "content"
    return "admin" if _ADMIN_PATHS.fullmatch(path) else "operate"


def allows_senders(method: str, path: str) -> bool:
    """Return whether the ``send`` scope is enough for a request that otherwise requires ``view``."""
    return method in SAFE_METHODS and _STATUS_PATHS.fullmatch(path) is not None


def allows_domain_users(path: str) -> bool:
    """Return whether a domain-restricted user may access *path*."""
    return _DOMAIN_USER_PATHS.fullmatch(path) is not None
