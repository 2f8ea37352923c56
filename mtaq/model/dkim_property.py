"""Parse a message's ``dkim`` property, which requests signatures.

Only the structure is validated here; keys are checked when they are used. Private keys never appear in errors, and
``without_keys`` removes them from results.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, get_args

from mtaq.model.errors import BadMessage
from mtaq.model.times import parse_time

SigningProtocol = Literal["dkim", "arc"]
Canonicalizations = Literal["relaxed/relaxed", "relaxed/simple", "simple/relaxed", "simple/simple"]

PROTOCOLS: tuple[str, ...] = get_args(SigningProtocol)
CANONICALIZATIONS: tuple[str, ...] = get_args(Canonicalizations)
#: Maximum signatures per message; verifiers ignore more anyway.
MAX_REQUESTS = 8
#: Maximum additional headers per signature.
MAX_NAMES = 100
#: ``expire`` values up to this (31 years) are lifetimes in seconds; larger ones are Unix timestamps.
MAX_LIFETIME_S = 10**9
#: RFC 6376 §3.5 allows twelve digits, which would overflow ``datetime``.
_LATEST_S = 10**11

# Valid in ``h=``: a header name (RFC 5322 §3.6.8) without semicolons (RFC 6376 §3.5).
_is_name = re.compile(r"[!-9<-~]{1,76}").fullmatch


@dataclass(frozen=True, slots=True, kw_only=True)
class DkimRequest:
    """A signature requested by a message.

    Attributes:
        json_path: Its location for error messages, such as ``dkim[1]``.
        domain: The ``d=`` tag.
        selector: The ``s=`` tag.
        key: The private key in PEM. Secret.
        headers: Headers to sign in addition to the defaults.
        oversign: Headers to oversign, or ``True`` for all signed headers. From is always oversigned.
        expires_at: An absolute ``x=`` tag; if ``None``, ``lifetime`` applies.
        lifetime: Validity from the time of signing; ``None`` omits ``x=``.
        protocols: A DKIM signature, an ARC seal, or both.
    """

    where: str
    domain: str
    selector: str
    key: str = field(repr=False)
    headers: tuple[str, ...] = ()
    oversign: tuple[str, ...] | Literal[True] = ()
    expires_at: datetime | None = None
    lifetime: timedelta | None = None
    canonicalization: Canonicalizations = "relaxed/relaxed"
    protocols: tuple[SigningProtocol, ...] = ("dkim",)


def decode_dkim(value: object) -> tuple[DkimRequest, ...]:
    """Parse the property into signing requests, in order.

    Raises:
        BadMessage: The property is malformed.
    """
    if isinstance(value, dict):
        return (_request(value, "dkim"),)
    if not isinstance(value, list) or not all(isinstance(item, dict) for item in value):
        raise BadMessage("dkim: expected an object or an array of objects")
    if len(value) > MAX_REQUESTS:
        raise BadMessage(f"dkim: expected at most {MAX_REQUESTS} signatures")
    return tuple(_request(item, f"dkim[{number}]") for number, item in enumerate(value))


def without_keys(value: Any) -> Any:
    """Return the property with its private keys removed."""
    if isinstance(value, dict):
        return {name: part for name, part in value.items() if name != "key"}
    return [without_keys(item) for item in value] if isinstance(value, list) else value


def _request(item: Mapping[str, Any], where: str) -> DkimRequest:
    expires_at, lifetime = _end(item, where)
    return DkimRequest(
        where=where,
        domain=_text(item, "domain", where),
        selector=_text(item, "selector", where),
        key=_text(item, "key", where),
        headers=_names(item.get("headers"), f"{where}.headers"),
        oversign=_oversign(item.get("oversign"), f"{where}.oversign"),
        expires_at=expires_at,
        lifetime=lifetime,
        canonicalization=_canonicalization(item.get("canonicalization"), f"{where}.canonicalization"),
        protocols=_protocols(item.get("protocols"), f"{where}.protocols"),
    )


def _text(item: Mapping[str, Any], name: str, where: str) -> str:
    value = item.get(name)
    if not isinstance(value, str) or not value:
        raise BadMessage(f"{where}.{name}: expected a string")
    return value


def _names(value: Any, where: str) -> tuple[str, ...]:
    if value is None:
        return ()
    if not isinstance(value, list) or len(value) > MAX_NAMES:
        raise BadMessage(f"{where}: expected an array of at most {MAX_NAMES} header names")
    for name in value:
        if not isinstance(name, str) or not _is_name(name):
            raise BadMessage(f"{where}: expected an array of header names")
    return tuple(name.lower() for name in value)


def _oversign(value: Any, where: str) -> tuple[str, ...] | Literal[True]:
    if isinstance(value, bool):
        return True if value else ()
    return _names(value, where)


def _end(item: Mapping[str, Any], where: str) -> tuple[datetime | None, timedelta | None]:
    value = item.get("expire")
    if value is None:
        return None, None
    if isinstance(value, int) and not isinstance(value, bool) and 0 < value < _LATEST_S:
        if value <= MAX_LIFETIME_S:
            return None, timedelta(seconds=value)
        return datetime.fromtimestamp(value, UTC), None
    try:
        return parse_time(value), None
    except (ValueError, TypeError, AttributeError) as error:
        raise BadMessage(f"{where}.expire: expected a time as YYYY-MM-DD HH:MM:SS, or seconds") from error


def _canonicalization(value: Any, where: str) -> Canonicalizations:
    if value is None:
        return "relaxed/relaxed"
    known: Canonicalizations | None = next((word for word in get_args(Canonicalizations) if word == value), None)
    if known is None:
        raise BadMessage(f"{where}: expected one of {', '.join(CANONICALIZATIONS)}")
    return known


def _protocols(value: Any, where: str) -> tuple[SigningProtocol, ...]:
    if value is None:
        return ("dkim",)
    if not isinstance(value, list) or not value or not all(word in PROTOCOLS for word in value):
        raise BadMessage(f"{where}: expected an array of {' and '.join(PROTOCOLS)}")
    return tuple(dict.fromkeys(value))
