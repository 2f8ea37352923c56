# Compiled with mypyc: read docs/develop/compiled.md before editing.
"""Lenient extraction of addresses from headers such as ``To``, for display (RFC 5322 §3.4).

Malformed headers give best-effort results. For sending, use ``mtaq.protocols.mime.recipients``, which skips nothing.
"""

from __future__ import annotations

import re
from typing import Final

#: Maximum addresses extracted from one header.
MAX_ADDRESSES: Final = 1_000

#: Tokenizes an address header; every character belongs to a token.
ADDRESS_TOKEN: Final = re.compile(
    r'(?P<quoted>"(?:[^"\\]++|\\.?)*+"?)|(?P<angle><[^<>]*>)|(?P<literal>\[[^\[\]]*\]?)'
    r'|(?P<open>\()|(?P<close>\))|(?P<end>[,;])|(?P<group>:)|(?P<text>[^"<\[(),;:\\]++|[<\\])',
    re.DOTALL,
)
_ADDR_CHARS: Final = r"""[^"<>\[\](),;:\\@\s]+"""
#: Fast path for a single address, with or without a display name.
_match_single_address: Final = re.compile(
    rf"""(?:[^"<>\[\](),;:\\@]*|"[^"\\]*"[ ]*)<({_ADDR_CHARS}@{_ADDR_CHARS})>|({_ADDR_CHARS}@{_ADDR_CHARS})"""
).fullmatch


def extract_addresses(value: str) -> list[str]:
    """Return the addresses in a header such as ``To`` (RFC 5322 §3.4).

    Display names, comments and group names are omitted.
    """
    match = _match_single_address(value)
    return [match[1] or match[2]] if match is not None else _extract_address_list(value)


def _extract_address_list(value: str) -> list[str]:
    addresses: list[str] = []
    text, angle_address, comment_depth = "", "", 0
    for match in ADDRESS_TOKEN.finditer(value):
        kind = match.lastgroup
        if kind == "open" or kind == "close":
            comment_depth = max(0, comment_depth + (1 if kind == "open" else -1))
        elif comment_depth:
            continue
        elif kind == "angle":
            angle_address = match[0][1:-1].strip()
        elif kind == "group":
            text = ""
        elif kind == "end":
            _add_address(addresses, angle_address or text)
            text = angle_address = ""
        else:
            text += match[0]
        if len(addresses) == MAX_ADDRESSES:
            return addresses
    _add_address(addresses, angle_address or text)
    return addresses


def _add_address(addresses: list[str], text: str) -> None:
    address = text.strip()
    if "@" in address:
        addresses.append(address)
