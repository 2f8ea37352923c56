"""The SMTP server's DMARC check, with sequential DNS queries."""

from __future__ import annotations

from collections.abc import Sequence

from mtaq.protocols.mailauth.dmarc import DmarcResult, evaluate_dmarc, find_policy, make_invalid_author_result
from mtaq.protocols.mailauth.dmarc_walk import DmarcTree
from mtaq.protocols.mailauth.from_field import find_author_domains
from mtaq.protocols.mailauth.lookup import DnsSteps


def check_dmarc(
    content: bytes, *, spf: tuple[str, str] | None, dkim: Sequence[tuple[str, str]]
) -> DnsSteps[DmarcResult]:
    """Check *content*. The other arguments are passed to ``evaluate_dmarc``."""
    authors = find_author_domains(content)
    if authors.problem is not None:
        return make_invalid_author_result(authors.problem)
    policies = []
    for author in authors.domains:
        policies.append((yield from find_policy(author, DmarcTree())))
    return (yield from evaluate_dmarc(policies, spf=spf, dkim=dkim))
