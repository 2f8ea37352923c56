"""DNS lookups with caching, query deduplication and serve-stale.

Answers, including negative ones (RFC 2308), are cached for their TTL, but for at least ``dns-min-ttl`` and at most a
fixed maximum. Failures are cached for a few seconds (RFC 9520 §3.2), so that mail for a dead domain does not tie up the
resolvers. If no server responds, an answer that expired up to five minutes ago is served while the query continues (RFC
8767). Lookups never raise.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import dns.name

from mtaq.model.dns import DnsAnswer, DnsQuery, DnsStatus
from mtaq.protocols.dns.cache import TtlCache, estimate_size
from mtaq.protocols.dns.query import TimedAnswer, UpstreamResolvers
from mtaq.protocols.dns.records import RECORD_TYPES, parse_dns_name
from mtaq.telemetry.metrics import counter

#: TTLs are capped at one day.
MAX_TTL_S = 86_400
#: RFC 2308 §5 recommends one to three hours.
MAX_NEGATIVE_TTL_S = 3_600
#: RFC 9520 §3.2: failures are kept for at least 1 s and at most 5 minutes.
FAILURE_TTL_S = 5
#: How long an expired answer may still be served.
MAX_STALE_S = 300
#: RFC 8767 §5 client response timer: how long to wait before serving a stale answer.
SERVE_STALE_AFTER_S = 1.8
#: Maximum number of cache entries.
CACHE_SIZE = 20_000
#: Cache memory limit. A typical answer takes about 700 bytes; 500 maximum-size answers fill the cache.
CACHE_BYTES = 32 * 1024 * 1024
#: Estimated size of an entry, excluding its records.
ENTRY_BYTES = 500
#: Maximum pending lookups; further ones fail immediately.
MAX_PENDING_QUERIES = 10_000

QUERIES = counter("mtaq_dns_questions", "DNS queries, by record type and outcome.", ("type", "outcome"))
CACHE_HITS = counter("mtaq_dns_cache_hits", "DNS lookups answered from the cache.")
STALE_ANSWERS = counter("mtaq_dns_stale_answers", "Expired DNS answers served because the resolvers did not respond.")

_QUERY_COUNTERS = {
    (kind, status): QUERIES.labels(kind, status.name.lower()) for kind in RECORD_TYPES for status in DnsStatus
}


class CachingLookup:
    """Looks up DNS records through the cache, sharing identical in-flight queries.

    Args:
        min_ttl_s: The minimum TTL; 0 uses the published TTL.
        clock: A monotonic clock, in seconds.
    """

    def __init__(self, servers: UpstreamResolvers, *, min_ttl_s: int, clock: Callable[[], float]) -> None:
        self._servers = servers
        self._min_ttl_s = min_ttl_s
        self._cache: TtlCache[DnsQuery, DnsAnswer] = TtlCache(CACHE_SIZE, CACHE_BYTES, clock)
        self._pending_queries: dict[DnsQuery, asyncio.Task[DnsAnswer]] = {}

    async def lookup(self, query: DnsQuery) -> DnsAnswer:
        """Return the answer to *query*."""
        key = DnsQuery(query.name.lower().removesuffix("."), query.record_type)
        answer = self._cache.get(key)
        if answer is not None:
            CACHE_HITS.inc()
            return answer
        task = self._pending_queries.get(key)
        if task is None:
            if len(self._pending_queries) >= MAX_PENDING_QUERIES:
                return DnsAnswer(DnsStatus.FAILED, reason="too many concurrent DNS queries")
            try:
                name = parse_dns_name(key.name)
            except ValueError as error:
                return DnsAnswer(DnsStatus.NO_NAME, reason=str(error))
            task = self._pending_queries[key] = asyncio.create_task(self._query_and_cache(key, name))
            task.add_done_callback(lambda _: self._pending_queries.pop(key, None))
        stale_answer = self._cache.get_stale(key)
        if stale_answer is not None and not (await asyncio.wait((task,), timeout=SERVE_STALE_AFTER_S))[0]:
            return self._serve_stale(key, stale_answer)
        return await asyncio.shield(task)  # cancelling one waiter must not cancel the shared query

    async def _query_and_cache(self, key: DnsQuery, name: dns.name.Name) -> DnsAnswer:
        result = await self._servers.query(name, key.record_type)
        answer = result.answer
        _QUERY_COUNTERS[key.record_type, answer.status].inc()
        stale_answer = self._cache.get_stale(key) if result.unanswered else None
        if stale_answer is not None:
            return self._serve_stale(key, stale_answer)
        has_failed = answer.status is DnsStatus.FAILED
        self._cache.put(
            key,
            answer,
            FAILURE_TTL_S if has_failed else self._compute_ttl_s(result),
            size_bytes=ENTRY_BYTES + estimate_size(answer.records),
            stale_s=0 if has_failed else MAX_STALE_S,
        )
        return answer

    def _serve_stale(self, key: DnsQuery, stale_answer: DnsAnswer) -> DnsAnswer:
        STALE_ANSWERS.inc()
        self._cache.extend_freshness(key, FAILURE_TTL_S)
        return stale_answer

    def _compute_ttl_s(self, result: TimedAnswer) -> float:
        max_ttl_s = MAX_TTL_S if result.answer.status is DnsStatus.RECORDS else MAX_NEGATIVE_TTL_S
        return max(self._min_ttl_s, min(result.ttl_s, max_ttl_s))
