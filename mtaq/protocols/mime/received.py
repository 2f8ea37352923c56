# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Generate the Received and Return-Path headers (RFC 5321 §4.4), and missing Date and Message-ID headers.

Client-supplied values are sanitized so that they cannot end a line, a comment or the header.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection
from datetime import datetime, tzinfo
from email.utils import format_datetime
from functools import lru_cache
from math import floor
from typing import Final

from mtaq.model.message import TlsInfo
from mtaq.protocols.mime.headers import header_end

_MAX_NAME_LENGTH: Final = 255  #: RFC 1035 §2.3.4
_MAX_PATH_BYTES: Final = 900  #: fits a 998-byte line (RFC 5322 §2.1.1)
_UNSAFE_CHARS: Final = re.compile(r"[^A-Za-z0-9._:\[\]-]")
_UNSAFE_PATH_CHARS: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff<>]")
_SIGNATURES: Final = re.compile(rb"^dkim-signature[ \t]*+:([^\n]*+(?:\n[ \t][^\n]*+)*+)", re.MULTILINE)
_find_h_tag: Final = re.compile(rb"(?:^|;)h=([^;]*)").search


def build_received_header(
    *,
    helo: str,
    remote_ip: str,
    hostname: str,
    esmtp: bool,
    tls: TlsInfo | None,
    is_authenticated: bool,
    smtputf8: bool,
    transaction_id: str,
    recipient: str,
    now: datetime,
    client_name: str = "",
) -> bytes:
    """Return a folded ``Received`` header, including its CRLF.

    Args:
        helo: The client's EHLO name.
        hostname: The server's hostname in this session.
        recipient: Must be empty if there are several, to avoid disclosing them (RFC 5321 §7.2). A non-ASCII
            address is omitted without SMTPUTF8.
        now: The timezone-aware time of acceptance.
        client_name: The client's forward-confirmed reverse DNS name, if known.
    """
    protocol = "SMTP"  # RFC 3848, RFC 6531 §4.3
    if esmtp:
        protocol = ("UTF8SMTP" if smtputf8 else "ESMTP") + ("S" if tls else "") + ("A" if is_authenticated else "")
    tls_version = "" if tls is None else tls.version
    lines = [
        _format_from_and_by_clauses(helo, client_name, remote_ip, hostname, protocol, tls_version),
        f"id {transaction_id}",
    ]
    is_encodable = recipient.isascii() or protocol.startswith("UTF8")
    if (
        recipient
        and is_encodable
        and not _UNSAFE_PATH_CHARS.search(recipient)
        and len(recipient.encode()) <= _MAX_PATH_BYTES
    ):
        lines.append(f"for <{recipient}>")
    if tls is not None:
        lines.append(f"tls {_UNSAFE_CHARS.sub('?', tls.cipher)}")  # RFC 8314 §4.3
    lines[-1] += ";"
    lines.append(format_header_date(now))
    return ("\r\n\t".join(lines) + "\r\n").encode("utf-8")


@lru_cache(maxsize=256)
def _format_from_and_by_clauses(
    helo: str, client_name: str, remote_ip: str, hostname: str, protocol: str, tls_version: str
) -> str:
    """Format the ``from`` and ``by`` lines of ``Received``, which are the same for every message in a session."""
    safe_helo = _UNSAFE_CHARS.sub("?", helo[:_MAX_NAME_LENGTH]) or "unknown"
    version = f" ({_UNSAFE_CHARS.sub('?', tls_version)})" if tls_version else ""
    name = f"{_UNSAFE_CHARS.sub('?', client_name)} " if client_name else ""
    return (
        f"Received: from {safe_helo} ({name}{_format_address_literal(remote_ip)})\r\n\tby "
        f"{_UNSAFE_CHARS.sub('?', hostname)} with {protocol}{version}"
    )


def build_return_path_header(envelope: str) -> bytes:
    """Return the ``Return-Path`` header with its CRLF (RFC 5321 §4.4). An empty *envelope* is the null sender."""
    return f"Return-Path: <{_UNSAFE_PATH_CHARS.sub('?', envelope)}>\r\n".encode()


def format_header_date(now: datetime) -> str:
    """Format a timezone-aware datetime for use in a header (RFC 5322 §3.3)."""
    return _format_timestamp(floor(now.timestamp()), now.tzinfo)


@lru_cache(maxsize=4)
def _format_timestamp(seconds: int, zone: tzinfo | None) -> str:
    # Cached because a busy server formats the same second hundreds of times.
    return format_datetime(datetime.fromtimestamp(seconds, zone))


def _format_address_literal(ip: str) -> str:
    """Return the address literal of *ip* (RFC 5321 §4.1.3)."""
    try:
        return f"[IPv6:{ip}]" if ipaddress.ip_address(ip).version == 6 else f"[{ip}]"
    except ValueError:
        return f"[{_UNSAFE_CHARS.sub('?', ip)}]"


def build_missing_headers(
    content: bytes, names: Collection[bytes], *, now: datetime, message_id: str
) -> dict[str, bytes]:
    """Return the ``date`` and ``message-id`` headers that *content* lacks, each with its CRLF.

    A missing header is not added if a DKIM signature lists it in ``h=`` (RFC 6376 §5.4), since adding it would break
    the signature.

    Args:
        names: The result of ``find_special_headers``.
    """
    missing_headers = {}
    if b"date" not in names:
        missing_headers["date"] = f"Date: {format_header_date(now)}\r\n".encode("ascii")
    if b"message-id" not in names:
        missing_headers["message-id"] = f"Message-ID: <{message_id}>\r\n".encode()
    if missing_headers and b"dkim-signature" in names:
        for name in _find_signed_header_names(content):
            missing_headers.pop(name, None)
    return missing_headers


def _find_signed_header_names(content: bytes) -> set[str]:
    """Return the lowercase header names in the ``h=`` tags of all DKIM signatures."""
    names: set[str] = set()
    for match in _SIGNATURES.finditer(content[: header_end(content)].lower()):
        h_tag = _find_h_tag(b"".join(match[1].split()))
        if h_tag is not None:
            names.update(h_tag[1].decode("latin-1").split(":"))
    return names
