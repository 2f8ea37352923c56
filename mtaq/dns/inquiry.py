"""Time and concurrency limits for the DNS lookups of one mail authentication check.

The sender controls which names a check looks up, so each check gets a deadline and only a few concurrent queries. Each
query may use half the remaining time, which leaves time for others after a timeout. ``mtaq.mailauth`` limits the total
number of queries.
"""

from __future__ import annotations

import asyncio

from mtaq.model.dns import Ask, DnsAnswer, Found, Question

#: One query per DKIM signature, so that a forged signature's missing key is detected even if all other lookups hang.
AT_ONCE = 8


class Inquiry:
    """Wraps a lookup function with a deadline and a concurrency limit.

    Args:
        timeout_s: The total time for all lookups, starting now.
    """

    def __init__(self, ask: Ask, *, timeout_s: float, at_once: int = AT_ONCE) -> None:
        self._ask = ask
        self._deadline = asyncio.get_running_loop().time() + timeout_s
        self._slots = asyncio.Semaphore(at_once)

    async def ask(self, question: Question) -> DnsAnswer:
        """Return the answer to *query*, or a ``FAILED`` answer on timeout."""
        left_s = max(0.0, self._deadline - asyncio.get_running_loop().time())
        try:
            async with asyncio.timeout_at(self._deadline - left_s / 2), self._slots:
                return await self._ask(question)
        except TimeoutError:
            return DnsAnswer(Found.FAILED, reason="no answer in time")
