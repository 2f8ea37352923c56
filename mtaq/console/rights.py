"""Who may ask for what: one place for pages and API, so that nothing new is open by mistake."""

from __future__ import annotations

import re
from typing import Literal

Scope = Literal["view", "send", "inject", "operate", "admin"]
"""Permissions: read, send mail, send mail with any property, change rules and queues, manage tokens and keys."""

SAFE = frozenset({"GET", "HEAD", "OPTIONS"})

_OPEN = re.compile(r"/(login|static/.*|live|ready)")
"""Needs no login: says nothing of mail."""

_OWN = re.compile(r"/(logout|preferences)")
"""What everybody may change for themselves."""

_INJECT = re.compile(r"(/api/v1)?/inject")
_ADMIN = re.compile(r"(/api/v1)?/(tokens|dkim-keys)(/.*)?|/signing(/.*)?")
_OF_DOMAINS = re.compile(r"(/api/v1)?/(messages(/.*)?|tail|frame|keys|preferences|logout)|/login|/static/.*")
"""What those see who see some domains only; each of these answers for them alone."""


def is_open(path: str) -> bool:
    """May strangers ask for *path*?"""
    return _OPEN.fullmatch(path) is not None


def scope_for(method: str, path: str) -> Scope:
    """Return what a request needs."""
    if method in SAFE or _OWN.fullmatch(path):
        return "view"
    if _INJECT.fullmatch(path):
        return "send"
    return "admin" if _ADMIN.fullmatch(path) else "operate"


def is_for_domains(path: str) -> bool:
    """May somebody ask for *path* who sees the mail of some domains only?"""
    return _OF_DOMAINS.fullmatch(path) is not None
