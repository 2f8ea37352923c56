"""Back off a source IP at a site that rejected it before MAIL, or at all sites if its proxy is down.

Further connections could prolong the block, so the cached rejection is returned for a few minutes while mail uses other
source IPs. The table is bounded, and evicted entries are simply retried.
"""

from __future__ import annotations

from collections import OrderedDict
from datetime import datetime, timedelta
from typing import NamedTuple

from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.routing.router import Route
from mtaq.limits.lru import lru_put
from mtaq.net.socks import SocksProxy

#: Maximum backoff. It is shortened to the first retry interval, so that a retry really connects.
MAX_BACKOFF_S = 300.0
MAX_PROXY_BACKOFF_S = 60.0
#: Maximum cached rejections.
MAX_BACKOFFS = 10_000

_Key = tuple[str | None, Route]


class _Backoff(NamedTuple):
    result: AttemptResult
    since: datetime
    until: datetime


class SourceIpBackoff:
    """Active backoffs by source IP and route; a source of ``None`` is the kernel's default IP."""

    def __init__(self) -> None:
        self._backoffs: OrderedDict[_Key, _Backoff] = OrderedDict()
        self._proxy_backoffs: dict[SocksProxy, _Backoff] = {}

    def cached_rejection(self, source: str | None, route: Route, now: datetime) -> AttemptResult | None:
        """Return the cached rejection if the source IP is in backoff for this route, otherwise ``None``."""
        if not self._backoffs:
            return None
        backoff = self._backoffs.get((source, route))
        return backoff.result if backoff is not None and backoff.since <= now < backoff.until else None

    def start(self, source: str | None, route: Route, result: AttemptResult, now: datetime, backoff_s: float) -> bool:
        """Start a backoff; return false if one is already active."""
        if self.cached_rejection(source, route, now) is not None:
            return False
        peer = result.peer
        rejection = AttemptResult(
            state=result.state,
            result=result.result,
            code=result.code,
            status=result.status,
            description=result.description,
            peer=None if peer is None else peer._replace(sessions=(), transcript=()),  # each handshake is reported once
        )
        backoff = _Backoff(rejection, now, now + timedelta(seconds=min(backoff_s, MAX_BACKOFF_S)))
        lru_put(self._backoffs, (source, route), backoff, max_size=MAX_BACKOFFS)
        return True

    def cached_proxy_failure(self, proxy: SocksProxy, now: datetime) -> AttemptResult | None:
        """Return the proxy's last failure if it is in backoff, otherwise ``None``."""
        backoff = self._proxy_backoffs.get(proxy)
        return backoff.result if backoff is not None and backoff.since <= now < backoff.until else None

    def start_for_proxy(self, proxy: SocksProxy, result: AttemptResult, now: datetime, backoff_s: float) -> bool:
        """Start a backoff for a proxy; return false if one is already active."""
        if self.cached_proxy_failure(proxy, now) is not None:
            return False
        self._proxy_backoffs[proxy] = _Backoff(
            result, now, now + timedelta(seconds=min(backoff_s, MAX_PROXY_BACKOFF_S))
        )
        return True

    def list_active(self, now: datetime) -> list[tuple[str | None, str, float]]:
        """Return the source IP, site and remaining seconds of each active backoff."""
        return [
            (source, route.site, (backoff.until - now).total_seconds())
            for (source, route), backoff in self._backoffs.items()
            if backoff.since <= now < backoff.until
        ]
