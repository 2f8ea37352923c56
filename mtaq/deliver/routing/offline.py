"""Circuit breaker for MX addresses that repeatedly refuse connections or time out.

After sustained failures, an address is skipped for a few minutes in favor of the next MX host; one more failure then
takes it offline again. State is kept per source IP, since a host may block only some of ours. The table is bounded, and
evicted addresses are simply retried.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from mtaq.deliver.routing.router import Target
from mtaq.telemetry.metrics import gauge

#: An address goes offline after this many consecutive failures spanning at least ``MIN_FAILURE_SPAN_S``.
FAILURE_THRESHOLD = 3
MIN_FAILURE_SPAN_S = 20.0
OFFLINE_S = 180.0
#: An address that accepted a connection this recently is throttling us rather than down.
RECENT_SUCCESS_S = 60.0
#: Maximum addresses tracked.
MAX_TRACKED_ADDRESSES = 10_000

OFFLINE = gauge("mtaq_delivery_offline_ips", "MX addresses temporarily skipped after repeated connection failures.")

_Key = tuple[str | None, str, int]


@dataclass(slots=True)
class _FailureRecord:
    """The consecutive failure count, the time of the first failure, and the time of the last success."""

    failures: int = 0
    first_failure_at: float = 0.0
    last_success_at: float = float("-inf")


class OfflineAddresses:
    """Tracks which MX addresses are offline.

    Args:
        on_offline: Called with the source IP, target and reason when an address goes offline.
    """

    def __init__(self, *, now: Callable[[], float], on_offline: Callable[[str | None, Target, str], None]) -> None:
        self._now = now
        self._on_offline = on_offline
        self._records: OrderedDict[_Key, _FailureRecord] = OrderedDict()
        self._offline_until: OrderedDict[_Key, float] = OrderedDict()

    def filter_online(self, targets: Sequence[Target], source: str | None) -> list[Target]:
        """Return the *targets* that are not offline."""
        now = self._now()
        self._expire_offline(now)
        if not self._offline_until:
            return list(targets)
        return [target for target in targets if (source, target.address, target.port) not in self._offline_until]

    def list_offline(self) -> list[tuple[str | None, str, float]]:
        """Return the source IP, address and remaining seconds for each offline address."""
        now = self._now()
        self._expire_offline(now)
        return [(source, address, until - now) for (source, address, _), until in self._offline_until.items()]

    def record_failure(self, source: str | None, target: Target, reason: str) -> None:
        """Record a failed connection or a missing greeting."""
        now, key = self._now(), (source, target.address, target.port)
        record = self._get_record(key)
        record.failures += 1
        if record.failures == 1:
            record.first_failure_at = now
        should_mark_offline = (
            record.failures >= FAILURE_THRESHOLD
            and now - record.first_failure_at >= MIN_FAILURE_SPAN_S
            and now - record.last_success_at >= RECENT_SUCCESS_S
        )
        if should_mark_offline and key not in self._offline_until:
            self._offline_until[key] = now + OFFLINE_S
            OFFLINE.inc()
            self._on_offline(source, target, reason)

    def record_success(self, source: str | None, target: Target) -> None:
        """Record a successful greeting."""
        record = self._get_record((source, target.address, target.port))
        record.failures = 0
        record.last_success_at = self._now()

    def _get_record(self, key: _Key) -> _FailureRecord:
        record = self._records.get(key)
        if record is None:
            record = self._records[key] = _FailureRecord()
            if len(self._records) > MAX_TRACKED_ADDRESSES:
                oldest_key, _ = self._records.popitem(last=False)
                self._mark_online(oldest_key)
        else:
            self._records.move_to_end(key)
        return record

    def _expire_offline(self, now: float) -> None:
        while self._offline_until:
            key, until = next(iter(self._offline_until.items()))
            if until > now:
                return
            self._mark_online(key)

    def _mark_online(self, key: _Key) -> None:
        if self._offline_until.pop(key, None) is not None:
            OFFLINE.dec()
