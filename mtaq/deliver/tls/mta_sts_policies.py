"""MTA-STS policy discovery and caching (RFC 8461 §3, §5).

A policy is fetched when the TXT record has a new ID, and refreshed before it expires. A cached policy stays in force
even if the record or web server disappears. If nothing is cached and the fetch fails, the domain is treated as having
no policy (RFC 8461 §3.3) and the failure is reported through TLS-RPT rather than raised.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from datetime import datetime, timedelta

from mtaq.deliver.tls.mta_sts import StsPolicy, parse_policy, parse_policy_id
from mtaq.deliver.tls.mta_sts_fetch import PolicyFetcher, PolicyUnavailable
from mtaq.deliver.tls.mta_sts_store import CachedPolicy, PolicyStore
from mtaq.deliver.tls.session import ResultType
from mtaq.limits.lru import lru_put
from mtaq.model.dns import DnsLookup, DnsQuery
from mtaq.runtime.tasks import cancel_and_wait
from mtaq.telemetry.event_types import MTA_STS_UNAVAILABLE
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter

#: Maximum time that a message waits for a policy (RFC 8461 §3.3).
FETCH_TIMEOUT_S = 60.0
#: Minimum interval between failed fetches (RFC 8461 §3.3).
RETRY_AFTER = timedelta(minutes=5)
#: Active policies are refreshed daily so that an attacker cannot wait for them to expire (RFC 8461 §10.2).
REFRESH_AFTER = timedelta(days=1)
#: How often to check whether another process has cached a policy for a domain without a TXT record.
RECHECK_AFTER = timedelta(minutes=1)
#: Maximum cached domains and concurrent fetches.
MAX_DOMAINS = 5_000
MAX_FETCHES = 50

FETCHES = counter("mtaq_mta_sts_fetches", "MTA-STS policy fetches, by outcome.", ("outcome",))


class StsPolicyCache:
    """The MTA-STS policy cache of one process.

    Args:
        store: The disk cache shared by all processes.
        on_failure: Called with the domain, result type and reason when a fetch fails.
    """

    def __init__(
        self,
        *,
        lookup: DnsLookup,
        fetch: PolicyFetcher,
        store: PolicyStore,
        clock: Callable[[], datetime],
        events: EventLog,
        on_failure: Callable[[str, ResultType, str], None] = lambda domain, kind, reason: None,
    ) -> None:
        self._lookup = lookup
        self._fetch = fetch
        self._store = store
        self._clock = clock
        self._events = events
        self._on_failure = on_failure
        self._cache: OrderedDict[str, tuple[CachedPolicy | None, datetime]] = OrderedDict()
        self._failures: OrderedDict[str, tuple[str, datetime]] = OrderedDict()
        self._fetch_tasks: dict[str, asyncio.Task[CachedPolicy | None]] = {}

    async def get(self, domain: str) -> StsPolicy | None:
        """Return the policy in force for *domain* (in A-labels), or ``None``."""
        cached_policy = await self._get_cached(domain)
        record_id = parse_policy_id(await self._lookup(DnsQuery(f"_mta-sts.{domain}", "TXT")))
        if record_id is not None and (cached_policy is None or cached_policy.id != record_id):
            cached_policy = await self._refresh(domain, record_id)
        elif cached_policy is not None and record_id is not None and self._should_refresh(cached_policy):
            self._start_fetch(domain, record_id)
        if cached_policy is None or not cached_policy.is_valid(self._clock()) or cached_policy.policy.mode == "none":
            return None
        return cached_policy.policy

    async def refresh_expiring(self) -> None:
        """Refresh policies that expire within a day and prune expired ones. One process calls this periodically."""
        now = self._clock()
        for cached_policy in await asyncio.to_thread(lambda: list(self._store.all())):
            if (
                cached_policy.is_valid(now)
                and cached_policy.expires_at - now < REFRESH_AFTER
                and self._should_refresh(cached_policy)
            ):
                record_id = parse_policy_id(await self._lookup(DnsQuery(f"_mta-sts.{cached_policy.domain}", "TXT")))
                if record_id is not None:
                    await self._refresh(cached_policy.domain, record_id)
        await asyncio.to_thread(self._store.prune, now)

    async def stop(self) -> None:
        """Cancel running fetches."""
        await cancel_and_wait(*self._fetch_tasks.values())

    def _should_refresh(self, cached_policy: CachedPolicy) -> bool:
        half_life = timedelta(seconds=cached_policy.policy.max_age_s / 2)
        return self._clock() - cached_policy.fetched_at > min(REFRESH_AFTER, half_life)

    async def _get_cached(self, domain: str) -> CachedPolicy | None:
        now = self._clock()
        cached_policy, checked_at = self._cache.get(domain, (None, None))
        if checked_at is not None and (cached_policy is not None or now - checked_at < RECHECK_AFTER):
            self._cache.move_to_end(domain)
            return cached_policy
        return await self._load_from_disk(domain)

    async def _load_from_disk(self, domain: str) -> CachedPolicy | None:
        previous_policy, _ = self._cache.get(domain, (None, None))
        cached_policy = await asyncio.to_thread(self._store.read, domain)
        current_policy, _ = self._cache.get(domain, (None, None))
        if current_policy is not None and current_policy is not previous_policy:
            return current_policy  # a fetch finished during the read
        self._cache_policy(domain, cached_policy)
        return cached_policy

    def _cache_policy(self, domain: str, cached_policy: CachedPolicy | None) -> None:
        lru_put(self._cache, domain, (cached_policy, self._clock()), max_size=MAX_DOMAINS)

    async def _refresh(self, domain: str, record_id: str) -> CachedPolicy | None:
        """Return the policy for the TXT record's ID, falling back to the cached policy if the fetch fails."""
        cached_policy = await self._load_from_disk(domain)
        if cached_policy is not None and cached_policy.id == record_id and not self._should_refresh(cached_policy):
            return cached_policy  # another process already fetched it
        task = self._start_fetch(domain, record_id)
        return cached_policy if task is None else await asyncio.shield(task)

    def _start_fetch(self, domain: str, record_id: str) -> asyncio.Task[CachedPolicy | None] | None:
        """Start a fetch unless one is running or failed recently."""
        task = self._fetch_tasks.get(domain)
        if task is None and not self._failed_recently(domain, record_id) and len(self._fetch_tasks) < MAX_FETCHES:
            task = self._fetch_tasks[domain] = asyncio.create_task(self._fetch_and_store(domain, record_id))
            task.add_done_callback(lambda _: self._fetch_tasks.pop(domain, None))
        return task

    def _failed_recently(self, domain: str, record_id: str) -> bool:
        failed_id, retry_at = self._failures.get(domain, ("", None))
        return retry_at is not None and failed_id == record_id and self._clock() < retry_at

    async def _fetch_and_store(self, domain: str, record_id: str) -> CachedPolicy | None:
        try:
            async with asyncio.timeout(FETCH_TIMEOUT_S):
                text = await self._fetch(domain)
            cached_policy = CachedPolicy(domain, parse_policy(text), record_id, self._clock())
        except PolicyUnavailable as error:
            return self._record_failure(domain, record_id, error.result_type, str(error))
        except TimeoutError:
            return self._record_failure(domain, record_id, "sts-policy-fetch-error", "timed out")
        except ValueError as error:
            return self._record_failure(domain, record_id, "sts-policy-invalid", str(error))
        FETCHES.labels("ok").inc()
        self._failures.pop(domain, None)
        self._cache_policy(domain, cached_policy)
        try:
            await asyncio.to_thread(self._store.write, cached_policy)
        except OSError as error:
            self._events.write(MTA_STS_UNAVAILABLE, domain=domain, reason=f"cannot save the policy to disk: {error}")
        return cached_policy

    def _record_failure(self, domain: str, record_id: str, result_type: ResultType, reason: str) -> CachedPolicy | None:
        FETCHES.labels(result_type).inc()
        lru_put(self._failures, domain, (record_id, self._clock() + RETRY_AFTER), max_size=MAX_DOMAINS)
        self._events.write(MTA_STS_UNAVAILABLE, domain=domain, reason=f"{result_type}: {reason}")
        self._on_failure(domain, result_type, reason)
        cached_policy, _ = self._cache.get(domain, (None, None))
        return cached_policy
