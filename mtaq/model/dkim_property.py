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
MAX_HEADER_NAMES = 100
#: ``expire`` values up to this (31 years) are lifetimes in seconds; larger ones are Unix timestamps.
MAX_LIFETIME_S = 10**9
#: RFC 6376 §3.5 allows twelve digits, which would overflow ``datetime``.
_MAX_TIMESTAMP = 10**11

# Valid in ``h=``: a header name (RFC 5322 §3.6.8) without semicolons (RFC 6376 §3.5).
_is_header_name = re.compile(r"[!-9<-~]{1,76}").fullmatch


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

    json_path: str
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
        return (_parse_request(value, "dkim"),)
    if not isinstance(value, list) or not all(isinstance(item, dict) for item in value):
        raise BadMessage("dkim: expected an object or an array of objects")
    if len(value) > MAX_REQUESTS:
        raise BadMessage(f"dkim: expected at most {MAX_REQUESTS} signatures")
    return tuple(_parse_request(item, f"dkim[{index}]") for index, item in enumerate(value))


def without_keys(value: Any) -> Any:
    """Return the ``dkim`` property with its private keys removed."""
    if isinstance(value, dict):
        return {name: field_value for name, field_value in value.items() if name != "key"}
    return [without_keys(item) for item in value] if isinstance(value, list) else value


def _parse_request(item: Mapping[str, Any], json_path: str) -> DkimRequest:
    expires_at, lifetime = _parse_expiry(item, json_path)
    return DkimRequest(
        json_path=json_path,
        domain=_require_string(item, "domain", json_path),
        selector=_require_string(item, "selector", json_path),
        key=_require_string(item, "key", json_path),
        headers=_parse_header_names(item.get("headers"), f"{json_path}.headers"),
        oversign=_parse_oversign(item.get("oversign"), f"{json_path}.oversign"),
        expires_at=expires_at,
        lifetime=lifetime,
        canonicalization=_parse_canonicalization(item.get("canonicalization"), f"{json_path}.canonicalization"),
        protocols=_parse_protocols(item.get("protocols"), f"{json_path}.protocols"),
    )


def _require_string(item: Mapping[str, Any], name: str, json_path: str) -> str:
    value = item.get(name)
    if not isinstance(value, str) or not value:
        raise BadMessage(f"{json_path}.{name}: expected a string")
    return value


def _parse_header_names(value: Any, json_path: str) -> tuple[str, ...]:
    if value is None:
        return ()
    if not isinstance(value, list) or len(value) > MAX_HEADER_NAMES:
        raise BadMessage(f"{json_path}: expected an array of at most {MAX_HEADER_NAMES} header names")
    for name in value:
        if not isinstance(name, str) or not _is_header_name(name):
            raise BadMessage(f"{json_path}: expected an array of header names")
    return tuple(name.lower() for name in value)


def _parse_oversign(value: Any, json_path: str) -> tuple[str, ...] | Literal[True]:
    if isinstance(value, bool):
        return True if value else ()
    return _parse_header_names(value, json_path)


def _parse_expiry(item: Mapping[str, Any], json_path: str) -> tuple[datetime | None, timedelta | None]:
    value = item.get("expire")
    if value is None:
        return None, None
    if isinstance(value, int) and not isinstance(value, bool) and 0 < value < _MAX_TIMESTAMP:
        if value <= MAX_LIFETIME_S:
            return None, timedelta(seconds=value)
        return datetime.fromtimestamp(value, UTC), None
    try:
        return parse_time(value), None
    except (ValueError, TypeError, AttributeError) as error:
        raise BadMessage(
            f"{json_path}.expire: expected a time as YYYY-MM-DD HH:MM:SS, or a number of seconds"
        ) from error


def _parse_canonicalization(value: Any, json_path: str) -> Canonicalizations:
    if value is None:
        return "relaxed/relaxed"
    canonicalization: Canonicalizations | None = next(
        (choice for choice in get_args(Canonicalizations) if choice == value), None
    )
    if canonicalization is None:
        raise BadMessage(f"{json_path}: expected one of {', '.join(CANONICALIZATIONS)}")
    return canonicalization


def _parse_protocols(value: Any, json_path: str) -> tuple[SigningProtocol, ...]:
    if value is None:
        return ("dkim",)
    if not isinstance(value, list) or not value or not all(protocol in PROTOCOLS for protocol in value):
        raise BadMessage(f"{json_path}: expected an array with one or more of: {', '.join(PROTOCOLS)}")
    return tuple(dict.fromkeys(value))
