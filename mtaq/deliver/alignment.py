"""Keep a signed return path from breaking DMARC for mail that passes only through SPF (RFC 9989 §4.4)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Literal

from mtaq.limits.deadlines import scale_deadline
from mtaq.model.dns import DnsLookup
from mtaq.protocols.dns.cache import TtlCache, estimate_size
from mtaq.protocols.mailauth.dmarc_walk import DmarcLookupError, DmarcTree
from mtaq.protocols.mailauth.from_field import find_author_addresses, find_author_domains, to_a_label_domain
from mtaq.protocols.mailauth.lookup import DnsQueryLimitExceeded, DnsSteps, run_dns_steps

#: How long a message waits for DMARC records; enough to resend a lost datagram.
LOOKUP_TIMEOUT_S = 5.0
#: Decisions are cached, so that unresponsive DNS does not delay every message.
DECISION_TTL_S = 60.0
_CACHE_SIZE, _CACHE_BYTES = 4096, 4 * 1024 * 1024

#: Why a new return path is harmless or, with ``lost`` and ``unknown``, why it is not.
Alignment = Literal["dkim", "spf", "no-policy", "never-aligned", "lost", "unknown"]


def find_alignment(
    author: str, *, sender_domain: str, new_domain: str, signing_domains: Sequence[str]
) -> DnsSteps[Alignment]:
    """Return the DMARC alignment of mail from *author* once its envelope sender is in *new_domain*.

    All domains are lowercase A-labels. ``p=none`` counts as a policy, because large providers require bulk mail to pass
    DMARC whatever the policy.
    """
    if author in signing_domains:
        return "dkim"
    if author == new_domain:
        return "spf"
    tree = DmarcTree()
    try:
        match = yield from tree.policy_record(author)
    except DmarcLookupError:
        return "unknown"
    if match is None:
        return "no-policy"
    record = match[1]
    if dkim := (yield from tree.check_alignment(author, signing_domains, strict=record.strict_dkim)):
        return "dkim"
    if spf := (yield from tree.check_alignment(author, [new_domain], strict=record.strict_spf)):
        return "spf"
    if (yield from tree.check_alignment(author, [sender_domain], strict=record.strict_spf)) is False:
        return "never-aligned"
    return "unknown" if None in (dkim, spf) else "lost"


class AlignmentChecker:
    """Checks messages against their authors' DMARC records, in one delivery worker.

    Args:
        new_dns_lookup: Creates the DNS lookup for one check. Without it, every lookup counts as failed.
    """

    def __init__(self, new_dns_lookup: Callable[[], DnsLookup] | None) -> None:
        self._new_dns_lookup = new_dns_lookup
        self._cache: TtlCache[tuple[str, ...], Alignment] = TtlCache(_CACHE_SIZE, _CACHE_BYTES, time.monotonic)

    async def may_break_dmarc(
        self, content: bytes, *, sender_domain: str, new_domain: str, signing_domains: Sequence[str]
    ) -> bool:
        """Return whether moving the envelope sender to *new_domain* may cost *content* its DMARC pass.

        Args:
            signing_domains: The domains that mtaq signs for. Signatures already in *content* may have been broken by a
                script or a repair, so they do not count.
        """
        authors = find_author_domains(content)
        if authors.problem is not None:
            return _may_have_author(content)
        sender_domain, new_domain = (to_a_label_domain(domain) or domain for domain in (sender_domain, new_domain))
        for author in authors.domains:
            key = (author, sender_domain, new_domain, *signing_domains)
            if (alignment := self._cache.get(key)) is None:
                alignment = await self._run(
                    find_alignment(
                        author, sender_domain=sender_domain, new_domain=new_domain, signing_domains=signing_domains
                    )
                )
                self._cache.put(key, alignment, DECISION_TTL_S, size_bytes=estimate_size(key))
            if alignment in ("lost", "unknown"):
                return True
        return False

    async def _run(self, steps: DnsSteps[Alignment]) -> Alignment:
        if self._new_dns_lookup is None:
            return "unknown"
        try:
            async with asyncio.timeout(scale_deadline(LOOKUP_TIMEOUT_S)):
                return await run_dns_steps(steps, self._new_dns_lookup())
        except (TimeoutError, DnsQueryLimitExceeded):
            return "unknown"


def _may_have_author(content: bytes) -> bool:
    try:
        return bool(find_author_addresses(content))
    except ValueError:
        return True
