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
_MAX_CACHED_LENGTH = 1_024
_MAILTO_URI_PATTERN = re.compile(
    r"mailto:[^@\s]+@[^@\s!]+(?:![0-9]+[kmgt]?)?|(?!mailto:)[a-z][a-z0-9+.-]*:[^\s!]+", re.IGNORECASE
)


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
    subdomain_policy: Policy | None
    nonexistent_policy: Policy | None
    psd: Literal["y", "n", "u"] = "u"
    test: bool = False
    strict_dkim: bool = False
    strict_spf: bool = False


def parse_records(records: Iterable[Sequence[bytes]]) -> DmarcRecord | None:
    """Find and parse the DMARC record among a domain's TXT records.

    Return ``None`` if there is no DMARC record, or more than one (RFC 9989 §4.10).
    """
    texts = [text for text in (b"".join(strings).decode("latin-1") for strings in records) if _VERSION.match(text)]
    if len(texts) != 1:
        return None
    parse = _parse_record_cached if len(texts[0]) <= _MAX_CACHED_LENGTH else parse_record
    return parse(texts[0])


def parse_record(text: str) -> DmarcRecord:
    """Parse one DMARC record, which must start with the version tag (RFC 9989 §4.10.1)."""
    tags: dict[str, str] = {}
    for tag in text.split(";")[1:]:
        name, _, value = tag.partition("=")
        tags.setdefault(name.strip(" \t").lower(), value.strip(" \t"))
    lowercase_tags = {name: value.lower() for name, value in tags.items()}
    policy, subdomain_policy, nonexistent_policy = _parse_policies(lowercase_tags)
    return DmarcRecord(
        policy,
        subdomain_policy,
        nonexistent_policy,
        psd="y" if lowercase_tags.get("psd") == "y" else "n" if lowercase_tags.get("psd") == "n" else "u",
        test=lowercase_tags.get("t") == "y",
        strict_dkim=lowercase_tags.get("adkim") == "s",
        strict_spf=lowercase_tags.get("aspf") == "s",
    )


_parse_record_cached = lru_cache(maxsize=4_096)(parse_record)


def _parse_policies(tags: dict[str, str]) -> tuple[Policy | None, Policy | None, Policy | None]:
    policy = _parse_policy(tags.get("p", ""))
    subdomain_policy = _parse_policy(tags["sp"]) if "sp" in tags else policy
    nonexistent_policy = _parse_policy(tags["np"]) if "np" in tags else subdomain_policy
    if policy is not None and subdomain_policy is not None and nonexistent_policy is not None:
        return policy, subdomain_policy, nonexistent_policy
    if any(_MAILTO_URI_PATTERN.fullmatch(uri.strip(" \t")) for uri in tags.get("rua", "").split(",")):
        return "none", "none", "none"
    return None, None, None


def _parse_policy(value: str) -> Policy | None:
    return next((policy for policy in POLICIES if policy == value), None)
