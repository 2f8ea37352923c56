"""Parse DMARC Policy Records (RFC 9989 §4.7).

Unknown tags and invalid values are ignored (RFC 9989 §4.8), and the first of duplicate tags wins. ``pct`` is obsolete.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal

Policy = Literal["none", "quarantine", "reject"]
POLICIES: tuple[Policy, ...] = ("none", "quarantine", "reject")  #: from least to most strict

_VERSION = re.compile(r"[vV][ \t]*=[ \t]*DMARC1[ \t]*(?:;|\Z)")
#: Longer records are not cached, so that an attacker cannot exhaust memory.
_REMEMBERED_CHARACTERS = 1_024
_URI = re.compile(r"mailto:[^@\s]+@[^@\s!]+(?:![0-9]+[kmgt]?)?|(?!mailto:)[a-z][a-z0-9+.-]*:[^\s!]+", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class DmarcRecord:
    """A parsed DMARC record.

    Attributes:
        policy: ``p``. ``None`` disables DMARC processing: ``p``, ``sp`` or ``np`` is invalid and there is no valid
            ``rua``.
        subdomain_policy: ``sp``, defaulting to ``p``.
        nonexistent_policy: ``np``, for nonexistent subdomains; defaults to ``sp``, then ``p``.
        psd: ``y`` for a public suffix, ``n`` for an Organizational Domain, ``u`` if unspecified.
        test: ``t=y``, which lowers the policy by one level.
        strict_dkim: ``adkim=s``.
        strict_spf: ``aspf=s``.
    """

    policy: Policy | None
    subdomains: Policy | None
    missing_subdomains: Policy | None
    psd: Literal["y", "n", "u"] = "u"
    test: bool = False
    strict_dkim: bool = False
    strict_spf: bool = False


def parse_records(records: Iterable[Sequence[bytes]]) -> DmarcRecord | None:
    """Parse the DMARC record among a name's TXT *records*; ``None`` unless there is exactly one (RFC 9989 §4.10)."""
    texts = [text for text in (b"".join(strings).decode("latin-1") for strings in records) if _VERSION.match(text)]
    if len(texts) != 1:
        return None
    read = _remembered_record if len(texts[0]) <= _REMEMBERED_CHARACTERS else parse_record
    return read(texts[0])


def parse_record(text: str) -> DmarcRecord:
    """Parse *text*, which must start with the version tag (RFC 9989 §4.10.1)."""
    tags: dict[str, str] = {}
    for tag in text.split(";")[1:]:
        name, _, value = tag.partition("=")
        tags.setdefault(name.strip(" \t").lower(), value.strip(" \t"))
    low = {name: value.lower() for name, value in tags.items()}
    policy, subdomains, missing = _policies(low)
    return DmarcRecord(
        policy,
        subdomains,
        missing,
        psd="y" if low.get("psd") == "y" else "n" if low.get("psd") == "n" else "u",
        test=low.get("t") == "y",
        strict_dkim=low.get("adkim") == "s",
        strict_spf=low.get("aspf") == "s",
    )


_remembered_record = lru_cache(maxsize=4_096)(parse_record)


def _policies(tags: dict[str, str]) -> tuple[Policy | None, Policy | None, Policy | None]:
    policy = _policy(tags.get("p", ""))
    subdomains = _policy(tags["sp"]) if "sp" in tags else policy
    missing = _policy(tags["np"]) if "np" in tags else subdomains
    if policy is not None and subdomains is not None and missing is not None:
        return policy, subdomains, missing
    if any(_URI.fullmatch(uri.strip(" \t")) for uri in tags.get("rua", "").split(",")):
        return "none", "none", "none"
    return None, None, None


def _policy(value: str) -> Policy | None:
    return next((policy for policy in POLICIES if policy == value), None)
