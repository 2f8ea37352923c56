"""Time and concurrency limits for the DNS lookups of one mail authentication check.

The sender controls which names a check looks up, so each check gets a deadline and only a few concurrent queries. Each
query may use half the remaining time, which leaves time for others after a timeout. ``mtaq.protocols.mailauth`` limits
the total number of queries.
"""

from __future__ import annotations

import asyncio

from mtaq.model.dns import DnsAnswer, DnsLookup, DnsQuery, DnsStatus

#: One query per DKIM signature, so that a forged signature's missing key is detected even if all other lookups hang.
MAX_CONCURRENT_QUERIES = 8


class BoundedLookup:
    """Wraps a lookup function with a deadline and a concurrency limit.

    Args:
        timeout_s: The total time for all lookups, starting now.
    """

    def __init__(self, lookup: DnsLookup, *, timeout_s: float, max_concurrent: int = MAX_CONCURRENT_QUERIES) -> None:
        self._lookup = lookup
        self._deadline = asyncio.get_running_loop().time() + timeout_s
        self._slots = asyncio.Semaphore(max_concurrent)

    async def lookup(self, query: DnsQuery) -> DnsAnswer:
        """Return the answer to *query*, or a ``FAILED`` answer on timeout."""
        remaining_s = max(0.0, self._deadline - asyncio.get_running_loop().time())
        try:
            async with asyncio.timeout_at(self._deadline - remaining_s / 2), self._slots:
                return await self._lookup(query)
        except TimeoutError:
            return DnsAnswer(DnsStatus.FAILED, reason="no answer in time")
