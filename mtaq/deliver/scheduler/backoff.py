"""Automatic backoff when a server replies that we are sending too fast or using too many connections.

A reply about too many connections lowers the site's connection limit by one, which converges on the number that the
server allows. A reply about the sending rate halves the limit. The limit then recovers by one connection per
``RECOVERY_INTERVAL_S``. The rejected message is deferred as usual, but retried early.

Processes share the limit through one timestamp in the rate table: the time at which the limit will have fully
recovered.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from typing import Literal

from mtaq.config import DeliverOptions
from mtaq.deliver.attempt_result import AttemptResult
from mtaq.deliver.category import blames_sender, failure_category, failure_scope
from mtaq.deliver.scheduler.counters import DeliveryCounters
from mtaq.deliver.scheduler.ready import ReadyQueue
from mtaq.limits.slots import ConnectionSlots
from mtaq.model.message import OutboxMessage
from mtaq.telemetry.metrics import counter

Overload = Literal["concurrency", "rate"]
OnBackoff = Callable[[ReadyQueue, Overload, AttemptResult], None]

RECOVERY_INTERVAL_S = 15.0
#: The backoff ends when the limit has recovered to this many connections.
RECOVERED_CONNECTIONS = 100
#: The pause after each such reply once a single connection is left.
LAST_CONNECTION_PAUSE_S = 1.0
#: The first retry delay. It doubles with each attempt until it reaches ``retry-interval``.
EARLY_RETRY_S: dict[Overload, int] = {"concurrency": 2, "rate": 5}

BACKOFFS = counter("mtaq_delivery_backoffs", "Times that a reply lowered a site's connection limit.", ("reason",))

_CONCURRENCY_REPLY_PATTERN = re.compile(
    r"(?:too many|concurrent|simultaneous|parallel|maximum|max\.?)(?: \w+){0,3} (?:connection|session)s"
    r"|(?:connection|session|thread|concurrency) (?:count )?limit",
    re.IGNORECASE,
)
#: Limits that neither fewer connections nor a few seconds can help with.
_UNRELATED_LIMIT_PATTERN = re.compile(
    r"quota|daily|hourly|monthly|per (?:hour|day|month|connection|session)|credits|recipient count"
    r"|too many (?:\w+ )?(?:recipients|errors|commands|failures)"
    r"|(?:in|for) (?:this|one|a single) (?:connection|session)",
    re.IGNORECASE,
)


def classify_overload(result: AttemptResult, sender: str = "") -> Overload | None:
    """Return the kind of overload that a reply reports for the whole site, rather than for the envelope *sender*."""
    if result.result == "accepted" or not result.has_remote_reply or result.state == "auth":
        return None  # frequent logins could lock the account
    status_suffix = (result.status or "").partition(".")[2]
    if status_suffix == "5.3" or _UNRELATED_LIMIT_PATTERN.search(result.description):
        return None
    # Microsoft 365 replies with 432.
    if (result.code, status_suffix) == (432, "3.2") or _CONCURRENCY_REPLY_PATTERN.search(result.description):
        return "concurrency"
    if result.status == "5.4.5" or blames_sender(result, sender):  # 5.4.5: Gmail's daily limit
        return None
    return "rate" if failure_category(result) == "rate" and failure_scope(result) == "site" else None


def early_retry_s(result: AttemptResult, message: OutboxMessage, options: DeliverOptions) -> int | None:
    """Return the retry delay after an overload reply, or ``None`` if the normal schedule applies.

    The message's ``retries`` and response patterns take precedence. If the number of attempts is limited, early retries
    use at most half of them, so that a short overload cannot bounce mail.
    """
    if result.final or result.changes is not None or result.retry_after_s is not None or message.retries_s:
        return None
    max_attempts = options.max_attempts if message.max_attempts is None else message.max_attempts
    overload = classify_overload(result, message.envelope)
    if overload is None or 0 < max_attempts < 2 * (message.attempts + 1):
        return None
    delay_s = EARLY_RETRY_S[overload] << min(message.attempts, 30)
    return delay_s if delay_s < options.retry_interval[min(message.attempts, len(options.retry_interval) - 1)] else None


class ConnectionBackoff:
    """Lowers and restores the connection limits of ready queues.

    The limit holds across processes, like the configured one. If a throttle counts several sites together, it holds
    per process instead, because one site's replies must not slow down the others.
    """

    def __init__(self, counters: DeliveryCounters, slots: ConnectionSlots, on_backoff: OnBackoff) -> None:
        self._counters = counters
        self._slots = slots
        self._on_backoff = on_backoff

    def refresh(self, queue: ReadyQueue) -> None:
        """Reload the reduced connection limit (``backoff_limit``) from the rate table that processes share."""
        remaining_s = self._counters.rates.peek(_make_backoff_key(queue), now=self._counters.now())
        remaining_steps = math.ceil(remaining_s / RECOVERY_INTERVAL_S)
        queue.backoff_limit = float(max(1, RECOVERED_CONNECTIONS - remaining_steps)) if remaining_steps else math.inf
        if not _shares_connection_group(queue):
            queue.group.backoff_limit = queue.backoff_limit

    def react(self, queue: ReadyQueue, results: Sequence[AttemptResult], sender: str = "") -> int:
        """Lower the connection limit if one of a connection's *results* reports overload.

        Returns:
            The site's number of connections, including this one, or 0 if there was no overload.
        """
        for result in results:
            if not result.stale and (overload := classify_overload(result, sender)) is not None:
                return self._lower_limit(queue, overload, result)
        return 0

    def _lower_limit(self, queue: ReadyQueue, overload: Overload, result: AttemptResult) -> int:
        self.refresh(queue)
        connection_count = queue.pool.size
        if not _shares_connection_group(queue):
            connection_count = max(connection_count, self._slots.count_claimed(queue.group.counter))
        current_connections = int(min(connection_count, queue.backoff_limit, RECOVERED_CONNECTIONS))
        limit = max(1, current_connections - 1 if overload == "concurrency" else current_connections // 2)
        self._counters.rates.reserve(
            _make_backoff_key(queue),
            duration_s=0.0,
            not_before_s=(RECOVERED_CONNECTIONS - limit) * RECOVERY_INTERVAL_S - 0.001,  # stay clear of rounding up
            within_s=RECOVERED_CONNECTIONS * RECOVERY_INTERVAL_S,
            now=self._counters.now(),
        )
        previous_limit = queue.backoff_limit
        self.refresh(queue)
        if limit < previous_limit:
            BACKOFFS.labels(overload).inc()
            self._on_backoff(queue, overload, result)
        return connection_count


def _make_backoff_key(queue: ReadyQueue) -> bytes:
    return b"backoff %b %b" % (queue.group.counter, queue.route.site.encode())


def _shares_connection_group(queue: ReadyQueue) -> bool:
    limit = queue.limiter.limits.connections
    return limit is not None and limit.spans_sites
