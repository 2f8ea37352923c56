"""Aggregate statistics from the message index: backlog by site and cause, and delivery latency."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from mtaq.console.mail.index import MailIndex
from mtaq.console.mail.indexing import DELIVERED, WAITING

#: The sample size and time window for latency percentiles.
_MAX_LATENCY_SAMPLES, _LATENCY_WINDOW_S = 5000, 600

HOLD_CAUSES = frozenset({"throttle", "full", "pause", "warm-up", "source-ip"})
"""The causes of delay that mtaq imposes itself."""


@dataclass(slots=True)
class SiteBacklog:
    """The messages waiting for one site.

    Attributes:
        causes: Message counts by cause.
        total: The total count.
        oldest_at: The Unix time at which the oldest message arrived.
        reply: The most common last reply among the deferred messages that are due next.
    """

    causes: dict[str, int] = field(default_factory=dict)
    total: int = 0
    oldest_at: float = 0.0
    reply: str = ""


@dataclass(slots=True)
class MailDigest:
    """A snapshot of aggregate statistics.

    Attributes:
        sites: The backlog by site, excluding messages waiting for the consumer script.
        causes: Message counts by cause.
        last_at: The latest scheduled attempt for each cause.
        due: Message counts by cause and minutes until due.
        latencies_s: The sorted latencies of recent deliveries.
    """

    sites: dict[str, SiteBacklog] = field(default_factory=dict)
    causes: dict[str, int] = field(default_factory=dict)
    last_at: dict[str, float] = field(default_factory=dict)
    due: dict[str, dict[int, int]] = field(default_factory=dict)
    latencies_s: list[float] = field(default_factory=list)

    def latency_s(self, quantile: float) -> float | None:
        """Return the delivery latency at *quantile* (0 to 1), or ``None`` without samples."""
        return self.latencies_s[int(quantile * (len(self.latencies_s) - 1))] if self.latencies_s else None


def _find_sites_by_domain(index: MailIndex) -> dict[str, str]:
    """Map recently used recipient domains to their latest site.

    This is needed for mail that was paused before its MX lookup, which is recorded with a domain instead of a site.
    """
    rows = index.query(
        "SELECT recipient, name FROM messages CROSS JOIN sites ON sites.id = site WHERE host IS NOT NULL"
        " ORDER BY number DESC LIMIT 10000"
    )
    return {recipient.rpartition("@")[2]: name for recipient, name in reversed(rows)}


def _find_common_reply(index: MailIndex, site: str | None) -> str:
    rows = index.query(
        "SELECT answer FROM messages WHERE state = 0 AND site IS (SELECT id FROM sites WHERE name = ?)"
        " AND cause = 'retry' ORDER BY next_at LIMIT 20",
        (site,),
    )
    replies = Counter(answer or "" for (answer,) in rows)
    return max(replies, key=replies.__getitem__, default="")


def build_digest(index: MailIndex, now: float) -> MailDigest:
    """Compute aggregate statistics from the message index. This takes milliseconds, or longer with a large backlog."""
    digest = MailDigest()
    rows = index.query(
        "SELECT name, cause, count(*), min(at), max(next_at) FROM messages LEFT JOIN sites ON sites.id = site"
        " WHERE state = ? AND cause NOT IN ('script', 'queued', 'release') GROUP BY site, cause",
        (WAITING,),
    )
    sites_by_domain = _find_sites_by_domain(index) if any(row[1] == "pause" for row in rows) else {}
    for name, raw_cause, count, oldest_at, last_at in rows:
        site = sites_by_domain.get(name, name) if raw_cause == "pause" else name
        cause, backlog = raw_cause or "other", digest.sites.setdefault(site or "", SiteBacklog())
        backlog.causes[cause] = backlog.causes.get(cause, 0) + count
        backlog.total += count
        if cause == "retry":
            backlog.reply = _find_common_reply(index, name)
        backlog.oldest_at = min(backlog.oldest_at or oldest_at, oldest_at)
        digest.causes[cause] = digest.causes.get(cause, 0) + count
        if last_at is not None:
            digest.last_at[cause] = max(digest.last_at.get(cause, 0.0), last_at)
    rows = index.query(
        "SELECT cause, max(0, CAST((coalesce(next_at, ?1) - ?1) / 60 AS INTEGER)) AS minutes, count(*) FROM messages"
        " WHERE state = 0 AND cause NOT IN ('script', 'queued', 'release') GROUP BY cause, minutes",
        (now,),
    )
    for cause, minutes, count in rows:
        digest.due.setdefault(cause or "other", {})[minutes] = count
    first_row_number = index.first_since(now - _LATENCY_WINDOW_S)
    rows = index.query(
        "SELECT last - at FROM messages WHERE number >= ? AND state = ? ORDER BY number DESC LIMIT ?",
        (first_row_number, DELIVERED, _MAX_LATENCY_SAMPLES),
    )
    digest.latencies_s = sorted(row[0] for row in rows)
    return digest
