# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""The fields that we write ourselves: Received, Return-Path (RFC 5321 §4.4), and Date and Message-ID where missing.

Parts of it are the client's own words; whatever they are, they cannot end a line, a comment or the field.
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

from mtaq.mime.headers import header_end
from mtaq.model.message import TlsFacts

_NAME_MAX: Final = 255  #: RFC 1035 §2.3.4
_PATH_MAX: Final = 900  #: in a line of at most 998 octets (RFC 5322 §2.1.1)
_UNSAFE: Final = re.compile(r"[^A-Za-z0-9._:\[\]-]")
_UNSAFE_PATH: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff<>]")
_SIGNATURES: Final = re.compile(rb"^dkim-signature[ \t]*+:([^\n]*+(?:\n[ \t][^\n]*+)*+)", re.MULTILINE)
_find_signed_names: Final = re.compile(rb"(?:^|;)h=([^;]*)").search


def received_field(
    *,
    helo: str,
    remote_ip: str,
    hostname: str,
    esmtp: bool,
    tls: TlsFacts | None,
    is_logged_in: bool,
    smtputf8: bool,
    transaction_id: str,
    recipient: str,
    now: datetime,
) -> bytes:
    """
    Return our ``Received`` field, folded, with its line end.

    Args:
        helo: The client's name for itself.
        hostname: Our name in the session.
        recipient: Empty unless the transaction has exactly one: else each would be told of the others (RFC 5321 §7.2).
            One that is not ASCII is left out without SMTPUTF8.
        now: Timezone-aware; when the message was accepted.
    """
    protocol = "SMTP"  # RFC 3848, RFC 6531 §4.3
    if esmtp:
        protocol = ("UTF8SMTP" if smtputf8 else "ESMTP") + ("S" if tls else "") + ("A" if is_logged_in else "")
    lines = [_way(helo, remote_ip, hostname, protocol, "" if tls is None else tls.version), f"id {transaction_id}"]
    is_readable = recipient.isascii() or protocol.startswith("UTF8")
    if recipient and is_readable and not _UNSAFE_PATH.search(recipient) and len(recipient.encode()) <= _PATH_MAX:
        lines.append(f"for <{recipient}>")
    if tls is not None:
        lines.append(f"tls {_UNSAFE.sub('?', tls.cipher)}")  # RFC 8314 §4.3
    lines[-1] += ";"
    lines.append(date_text(now))
    return ("\r\n\t".join(lines) + "\r\n").encode("utf-8")


@lru_cache(maxsize=256)
def _way(helo: str, remote_ip: str, hostname: str, protocol: str, tls_version: str) -> str:
    """Return the first two lines, which all mail of a session shares."""
    client = _UNSAFE.sub("?", helo[:_NAME_MAX]) or "unknown"
    version = f" ({_UNSAFE.sub('?', tls_version)})" if tls_version else ""
    return (
        f"Received: from {client} ({_literal(remote_ip)})\r\n\tby {_UNSAFE.sub('?', hostname)} with {protocol}{version}"
    )


def return_path_field(envelope: str) -> bytes:
    """Return the ``Return-Path`` field of final delivery (RFC 5321 §4.4), with its line end; empty for the null one."""
    return f"Return-Path: <{_UNSAFE_PATH.sub('?', envelope)}>\r\n".encode()


def date_text(now: datetime) -> str:
    """Return *now* (timezone-aware) as header fields have it (RFC 5322 §3.3)."""
    return _date_text(floor(now.timestamp()), now.tzinfo)


@lru_cache(maxsize=4)
def _date_text(seconds: int, zone: tzinfo | None) -> str:
    # Busy servers write the same one hundreds of times.
    return format_datetime(datetime.fromtimestamp(seconds, zone))


def _literal(ip: str) -> str:
    """Return the address literal of *ip* (RFC 5321 §4.1.3)."""
    try:
        return f"[IPv6:{ip}]" if ipaddress.ip_address(ip).version == 6 else f"[{ip}]"
    except ValueError:
        return f"[{_UNSAFE.sub('?', ip)}]"


def missing_fields(content: bytes, names: Collection[bytes], *, now: datetime, message_id: str) -> dict[str, bytes]:
    """
    Return the fields that *content* needs and does not have, ``date`` and ``message-id``, each with its line end.

    One that a DKIM signature says is not there (RFC 6376 §5.4) is left out: it would break the signature.

    Args:
        names: Its ``noted_names``.
    """
    missing = {}
    if b"date" not in names:
        missing["date"] = f"Date: {date_text(now)}\r\n".encode("ascii")
    if b"message-id" not in names:
        missing["message-id"] = f"Message-ID: <{message_id}>\r\n".encode()
    if missing and b"dkim-signature" in names:
        for name in _signed_names(content):
            missing.pop(name, None)
    return missing


def _signed_names(content: bytes) -> set[str]:
    """Return the names of all fields that signatures are about, there or not, in lower case."""
    names: set[str] = set()
    for match in _SIGNATURES.finditer(content[: header_end(content)].lower()):
        found = _find_signed_names(b"".join(match[1].split()))
        if found is not None:
            names.update(found[1].decode("latin-1").split(":"))
    return names
