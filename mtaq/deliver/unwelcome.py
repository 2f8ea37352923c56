"""Back off a source IP at a site that rejected it before MAIL.

Further connections could prolong the block, so the cached rejection is returned for a few minutes while mail uses other
source IPs. The table is bounded, and evicted entries are simply retried.
"""

from __future__ import annotations

from collections import OrderedDict
from datetime import datetime, timedelta
from typing import NamedTuple

from mtaq.deliver.ending import Ending
from mtaq.deliver.route import Route

#: Maximum backoff. It is shortened to the first retry interval, so that a retry really connects.
REST_S = 300.0
#: Maximum cached rejections.
MOST = 10_000

_Key = tuple[str | None, Route]


class _Refusal(NamedTuple):
    ending: Ending
    since: datetime
    until: datetime


class UnwelcomeSources:
    """Active backoffs by source IP and route; a source of ``None`` is the kernel's default IP."""

    def __init__(self) -> None:
        self._refusals: OrderedDict[_Key, _Refusal] = OrderedDict()

    def refusal(self, source: str | None, route: Route, now: datetime) -> Ending | None:
        """Return the cached rejection if *source* is backing off from *route*, otherwise ``None``."""
        if not self._refusals:
            return None
        known = self._refusals.get((source, route))
        return known.ending if known is not None and known.since <= now < known.until else None

    def note(self, source: str | None, route: Route, ending: Ending, now: datetime, rest_s: float) -> bool:
        """Start a backoff; return false if one is already active."""
        if self.refusal(source, route, now) is not None:
            return False
        peer = ending.peer
        said = Ending(
            state=ending.state,
            result=ending.result,
            code=ending.code,
            status=ending.status,
            description=ending.description,
            peer=None if peer is None else peer._replace(sessions=(), dialogue=()),  # each handshake is reported once
        )
        self._refusals[source, route] = _Refusal(said, now, now + timedelta(seconds=min(rest_s, REST_S)))
        self._refusals.move_to_end((source, route))
        if len(self._refusals) > MOST:
            self._refusals.popitem(last=False)
        return True

    def listed(self, now: datetime) -> list[tuple[str | None, str, float]]:
        """Return the source IP, site and remaining seconds of each active backoff."""
        return [
            (source, route.site, (known.until - now).total_seconds())
            for (source, route), known in self._refusals.items()
            if known.since <= now < known.until
        ]
