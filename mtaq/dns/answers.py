"""DNS lookups with caching, query deduplication and serve-stale.

Answers, including negative ones (RFC 2308), are cached for their TTL, clamped between ``dns-min-ttl`` and a maximum.
Failures are cached for a few seconds (RFC 9520 §3.2), so that mail for a dead domain does not tie up the resolvers. If
no server responds, an answer that expired up to five minutes ago is served while the query continues (RFC 8767).
Lookups never raise.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import dns.name

from mtaq.dns.cache import Cache, memory_of
from mtaq.dns.question import NameServers, TimedAnswer
from mtaq.dns.records import TYPES, name_of
from mtaq.model.dns import DnsAnswer, Found, Question
from mtaq.telemetry.metrics import counter

#: TTLs are capped at one day.
MAX_TTL_S = 86_400
#: RFC 2308 §5 recommends one to three hours.
MAX_NEGATIVE_TTL_S = 3_600
#: RFC 9520 §3.2: failures are kept for at least 1 s and at most 5 minutes.
FAILURE_TTL_S = 5
#: How long an expired answer may still be served.
STALE_S = 300
#: RFC 8767 §5 client response timer: how long to wait before serving a stale answer.
STALE_AFTER_S = 1.8
#: Maximum number of cache entries.
CACHE_SIZE = 20_000
#: Cache memory limit. A typical answer takes about 700 bytes; 500 maximum-size answers fill the cache.
CACHE_BYTES = 32 * 1024 * 1024
#: Estimated size of an entry, excluding its records.
ENTRY_BYTES = 500
#: Maximum pending lookups; further ones fail immediately.
MAX_OPEN = 10_000

QUESTIONS = counter("mtaq_dns_questions", "DNS queries, by record type and outcome.", ("type", "outcome"))
HITS = counter("mtaq_dns_cache_hits", "DNS lookups answered from the cache.")
STALE = counter("mtaq_dns_stale_answers", "Expired DNS answers served because the resolvers did not respond.")

_COUNT = {(kind, found): QUESTIONS.labels(kind, found.name.lower()) for kind in TYPES for found in Found}


class Answers:
    """Looks up DNS records through the cache, sharing identical in-flight queries.

    Args:
        min_ttl_s: The minimum TTL; 0 uses the published TTL.
        clock: A monotonic clock, in seconds.
    """

    def __init__(self, servers: NameServers, *, min_ttl_s: int, clock: Callable[[], float]) -> None:
        self._servers = servers
        self._min_ttl_s = min_ttl_s
        self._cache: Cache[Question, DnsAnswer] = Cache(CACHE_SIZE, CACHE_BYTES, clock)
        self._open: dict[Question, asyncio.Task[DnsAnswer]] = {}

    async def ask(self, question: Question) -> DnsAnswer:
        """Return the answer to *query*."""
        key = Question(question.name.lower().removesuffix("."), question.kind)
        answer = self._cache.get(key)
        if answer is not None:
            HITS.inc()
            return answer
        task = self._open.get(key)
        if task is None:
            if len(self._open) >= MAX_OPEN:
                return DnsAnswer(Found.FAILED, reason="too many concurrent DNS queries")
            try:
                name = name_of(key.name)
            except ValueError as error:
                return DnsAnswer(Found.NO_NAME, reason=str(error))
            task = self._open[key] = asyncio.create_task(self._look_up(key, name))
            task.add_done_callback(lambda _: self._open.pop(key, None))
        stale = self._cache.get_stale(key)
        if stale is not None and not (await asyncio.wait((task,), timeout=STALE_AFTER_S))[0]:
            return self._stand_in(key, stale)
        return await asyncio.shield(task)  # cancelling one waiter must not cancel the shared query

    async def _look_up(self, key: Question, name: dns.name.Name) -> DnsAnswer:
        published = await self._servers.ask(name, key.kind)
        answer = published.answer
        _COUNT[key.kind, answer.found].inc()
        stale = self._cache.get_stale(key) if published.silent else None
        if stale is not None:
            return self._stand_in(key, stale)
        failed = answer.found is Found.FAILED
        self._cache.put(
            key,
            answer,
            FAILURE_TTL_S if failed else self._keep_s(published),
            size_bytes=ENTRY_BYTES + memory_of(answer.records),
            stale_s=0 if failed else STALE_S,
        )
        return answer

    def _stand_in(self, key: Question, stale: DnsAnswer) -> DnsAnswer:
        STALE.inc()
        self._cache.revive(key, FAILURE_TTL_S)
        return stale

    def _keep_s(self, published: TimedAnswer) -> float:
        ceiling_s = MAX_TTL_S if published.answer.found is Found.RECORDS else MAX_NEGATIVE_TTL_S
        return max(self._min_ttl_s, min(published.ttl_s, ceiling_s))
