"""Decode variable envelope return paths (VERP).

Two forms are supported: ``bounces+user=example.com@us`` and ezmlm's ``list-return-17-user=example.com@us``.
"""

from __future__ import annotations

import re

from mtaq.model.address import Address

_match_verp = re.compile(
    r"(?:[^+=@]{1,64}\+|.{1,64}-return-[0-9]{1,12}-)([^=@\s]{1,64})=([a-z0-9-]+(?:\.[a-z0-9-]+)+)", re.IGNORECASE
).fullmatch


def decode_verp_recipient(address: Address | None) -> str | None:
    """Return the original recipient encoded in *address*, or ``None`` if it is not a VERP address."""
    match = _match_verp(address.local_part) if address is not None else None
    return f"{match[1]}@{match[2]}" if match else None
