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

from mtaq.deliver.mta_sts import StsPolicy, parse_policy, policy_id
from mtaq.deliver.mta_sts_fetch import PolicyFetcher, PolicyUnavailable
from mtaq.deliver.mta_sts_store import Kept, PolicyStore
from mtaq.deliver.tls_session import ResultType
from mtaq.model.dns import Ask, Question
from mtaq.telemetry.events import EventLog
from mtaq.telemetry.metrics import counter
from mtaq.telemetry.vocabulary import MTA_STS_UNAVAILABLE

#: Maximum time that a message waits for a policy (RFC 8461 §3.3).
FETCH_TIMEOUT_S = 60.0
#: Minimum interval between failed fetches (RFC 8461 §3.3).
AGAIN_AFTER = timedelta(minutes=5)
#: Active policies are refreshed daily so that an attacker cannot wait for them to expire (RFC 8461 §10.2).
REFRESH_AFTER = timedelta(days=1)
#: How often to check whether another process has cached a policy for a domain without a TXT record.
LOOK_AGAIN_AFTER = timedelta(minutes=1)
#: Maximum cached domains and concurrent fetches.
MAX_DOMAINS = 5_000
MAX_FETCHES = 50

FETCHES = counter("mtaq_mta_sts_fetches", "MTA-STS policy fetches, by outcome.", ("outcome",))


class StsPolicies:
    """The MTA-STS policy cache of one process.

    Args:
        store: The disk cache shared by all processes.
        on_failure: Called with the domain, result type and reason when a fetch fails.
    """

    def __init__(
        self,
        *,
        ask: Ask,
        fetch: PolicyFetcher,
        store: PolicyStore,
        clock: Callable[[], datetime],
        events: EventLog,
        tell: Callable[[str, ResultType, str], None] = lambda domain, kind, reason: None,
    ) -> None:
        self._ask = ask
        self._fetch = fetch
        self._store = store
        self._clock = clock
        self._events = events
        self._tell = tell
        self._known: OrderedDict[str, tuple[Kept | None, datetime]] = OrderedDict()
        self._failed: OrderedDict[str, tuple[str, datetime]] = OrderedDict()
        self._fetching: dict[str, asyncio.Task[Kept | None]] = {}

    async def find(self, domain: str) -> StsPolicy | None:
        """Return the policy in force for *domain* (in A-labels), or ``None``."""
        kept = await self._kept(domain)
        identity = policy_id(await self._ask(Question(f"_mta-sts.{domain}", "TXT")))
        if identity is not None and (kept is None or kept.id != identity):
            kept = await self._renewed(domain, identity)
        elif kept is not None and identity is not None and self._should_refresh(kept):
            self._begin(domain, identity)
        if kept is None or not kept.holds(self._clock()) or kept.policy.mode == "none":
            return None
        return kept.policy

    async def keep_fresh(self) -> None:
        """Refresh policies that expire within a day and prune expired ones. One process calls this periodically."""
        now = self._clock()
        for kept in await asyncio.to_thread(lambda: list(self._store.all())):
            if kept.holds(now) and kept.ends_at - now < REFRESH_AFTER and self._should_refresh(kept):
                identity = policy_id(await self._ask(Question(f"_mta-sts.{kept.domain}", "TXT")))
                if identity is not None:
                    await self._renewed(kept.domain, identity)
        await asyncio.to_thread(self._store.prune, now)

    async def stop(self) -> None:
        """Cancel running fetches."""
        tasks = list(self._fetching.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _should_refresh(self, kept: Kept) -> bool:
        half = timedelta(seconds=kept.policy.max_age_s / 2)
        return self._clock() - kept.fetched_at > min(REFRESH_AFTER, half)

    async def _kept(self, domain: str) -> Kept | None:
        now = self._clock()
        kept, looked_at = self._known.get(domain, (None, None))
        if looked_at is not None and (kept is not None or now - looked_at < LOOK_AGAIN_AFTER):
            self._known.move_to_end(domain)
            return kept
        return await self._read(domain)

    async def _read(self, domain: str) -> Kept | None:
        kept = await asyncio.to_thread(self._store.read, domain)
        self._remember(domain, kept)
        return kept

    def _remember(self, domain: str, kept: Kept | None) -> None:
        self._known[domain] = (kept, self._clock())
        self._known.move_to_end(domain)
        if len(self._known) > MAX_DOMAINS:
            self._known.popitem(last=False)

    async def _renewed(self, domain: str, identity: str) -> Kept | None:
        """Return the policy with *record_id*, falling back to the cached policy if the fetch fails."""
        kept = await self._read(domain)
        if kept is not None and kept.id == identity and not self._should_refresh(kept):
            return kept  # another process already fetched it
        task = self._begin(domain, identity)
        return kept if task is None else await asyncio.shield(task)

    def _begin(self, domain: str, identity: str) -> asyncio.Task[Kept | None] | None:
        """Start a fetch unless one is running or failed recently."""
        task = self._fetching.get(domain)
        if task is None and not self._has_failed(domain, identity) and len(self._fetching) < MAX_FETCHES:
            task = self._fetching[domain] = asyncio.create_task(self._fetched(domain, identity))
            task.add_done_callback(lambda _: self._fetching.pop(domain, None))
        return task

    def _has_failed(self, domain: str, identity: str) -> bool:
        before, until = self._failed.get(domain, ("", None))
        return until is not None and before == identity and self._clock() < until

    async def _fetched(self, domain: str, identity: str) -> Kept | None:
        try:
            async with asyncio.timeout(FETCH_TIMEOUT_S):
                text = await self._fetch(domain)
            kept = Kept(domain, parse_policy(text), identity, self._clock())
        except PolicyUnavailable as error:
            return self._unavailable(domain, identity, error.kind, str(error))
        except TimeoutError:
            return self._unavailable(domain, identity, "sts-policy-fetch-error", "timed out")
        except ValueError as error:
            return self._unavailable(domain, identity, "sts-policy-invalid", str(error))
        FETCHES.labels("ok").inc()
        self._failed.pop(domain, None)
        self._remember(domain, kept)
        try:
            await asyncio.to_thread(self._store.write, kept)
        except OSError as error:
            self._events.write(MTA_STS_UNAVAILABLE, domain=domain, reason=f"cannot save the policy to disk: {error}")
        return kept

    def _unavailable(self, domain: str, identity: str, kind: ResultType, reason: str) -> Kept | None:
        FETCHES.labels(kind).inc()
        self._failed[domain] = (identity, self._clock() + AGAIN_AFTER)
        self._failed.move_to_end(domain)
        if len(self._failed) > MAX_DOMAINS:
            self._failed.popitem(last=False)
        self._events.write(MTA_STS_UNAVAILABLE, domain=domain, reason=f"{kind}: {reason}")
        self._tell(domain, kind, reason)
        kept, _ = self._known.get(domain, (None, None))
        return kept
