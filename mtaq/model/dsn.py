"""Parse a message's ``dsn`` property: the sender's DSN parameters (RFC 3461).

Values are decoded; ``mtaq.protocols.smtp`` encodes them for the wire. Absent parameters are ``None``, because a relay
must distinguish them from explicit defaults.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

Ret = Literal["FULL", "HDRS"]
"""How much of the original message a DSN returns (RFC 3461 §4.3)."""

NOTIFY_KEYWORDS = ("FAILURE", "DELAY", "SUCCESS")
"""NOTIFY keywords that can be combined; ``NEVER`` must appear alone (RFC 3461 §4.1)."""

#: RFC 3461 §4.4, §4.2.
_MAX_ENVID_LENGTH, _MAX_ORCPT_LENGTH = 100, 500
_match_orcpt = re.compile(r"([A-Za-z0-9-]{1,40});(.+)", re.DOTALL).fullmatch
# C0, DEL, C1, the line and paragraph separators, lone surrogates.
_find_unprintable = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]").search


@dataclass(frozen=True, slots=True, kw_only=True)
class DsnRequest:
    """The sender's DSN parameters.

    Attributes:
        notify: ``("NEVER",)`` or a combination of ``NOTIFY_KEYWORDS``.
        ret: Whether to return the full message or only its headers.
        orcpt: The original recipient with its type, such as ``rfc822;user@example.test``.
        envid: The sender's envelope ID.
    """

    notify: tuple[str, ...] | None = None
    ret: Ret | None = None
    orcpt: str | None = None
    envid: str | None = None


EMPTY_DSN_REQUEST = DsnRequest()


def parse_notify_keywords(text: str) -> tuple[str, ...]:
    """Parse comma-separated NOTIFY keywords, ignoring case.

    Raises:
        ValueError: A keyword is unknown, repeated, or combined with ``NEVER``.
    """
    keywords = tuple(keyword.strip().upper() for keyword in text.split(","))
    if keywords != ("NEVER",) and (len(set(keywords)) < len(keywords) or not set(keywords) <= set(NOTIFY_KEYWORDS)):
        raise ValueError("expected NEVER, or a comma-separated list of FAILURE, DELAY and SUCCESS")
    return keywords


def parse_dsn(properties: Mapping[str, Any]) -> DsnRequest:
    """Parse the ``dsn`` object, treating ``null`` as absent.

    Raises:
        ValueError: A value is malformed.
    """
    for name in ("notify", "ret", "orcpt", "envid"):
        if not isinstance(properties.get(name), str | None):
            raise ValueError(f"{name}: expected a string")
    notify, ret = properties.get("notify"), properties.get("ret")
    try:
        keywords = None if notify is None else parse_notify_keywords(notify)
    except ValueError as error:
        raise ValueError(f"notify: {error}") from None
    if ret is not None and ret.upper() not in ("FULL", "HDRS"):
        raise ValueError("ret: expected FULL or HDRS")
    return DsnRequest(
        notify=keywords,
        ret=None if ret is None else ("FULL" if ret.upper() == "FULL" else "HDRS"),
        orcpt=_parse_orcpt(properties.get("orcpt")),
        envid=_parse_envid(properties.get("envid")),
    )


def _parse_orcpt(text: str | None) -> str | None:
    if text is None:
        return None
    match = _match_orcpt(text)
    if match is None or len(text) > _MAX_ORCPT_LENGTH or _find_unprintable(text):
        raise ValueError("orcpt: expected type;address, such as rfc822;ada@example.com")
    return text if text.isascii() else f"utf-8;{match[2]}"  # RFC 6533 §3: non-ASCII requires type utf-8


def _parse_envid(text: str | None) -> str | None:
    if text is not None and not (0 < len(text) <= _MAX_ENVID_LENGTH and text.isascii() and text.isprintable()):
        raise ValueError(f"envid: expected 1 to {_MAX_ENVID_LENGTH} printable ASCII characters")
    return text
