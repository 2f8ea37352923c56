"""Count each site's SMTP replies over the last hour, ignoring numbers and addresses in their text."""

from __future__ import annotations

import re
import threading
from collections.abc import Mapping
from datetime import datetime
from typing import Any, NamedTuple

#: One hour, as a ring of five-minute slots.
SLOT_S, SLOTS = 300, 12
MAX_SITES, MAX_REPLIES_PER_SITE = 500, 60
_MAX_REPLY_CHARS = 200

_ADDRESS = re.compile(r"\S*@\S*|https?://\S+")
#: Any word that contains a digit, such as a queue ID or IP address.
_WORD_WITH_DIGITS = re.compile(r"[^\s.,;:()\[\]<>]*\d[^\s;()\[\]<>]*")
_REPEATED_ELLIPSIS = re.compile(r"…(?:[\s.,;:]*…)+")


class ReplyKey(NamedTuple):
    """The key under which similar replies are grouped.

    Attributes:
        event: ``delivered``, ``deferred`` or ``failed``.
    """

    event: str
    code: int | None
    enhanced: str
    text: str
    failure_scope: str


def normalize_reply(text: str) -> str:
    """Replace the numbers, addresses and URLs in *text* with ``…``."""
    normalized_text = " ".join(text[:_MAX_REPLY_CHARS].split())
    if "@" in normalized_text or "://" in normalized_text:  # usually false, which skips the slowest regex
        normalized_text = _ADDRESS.sub("…", normalized_text)
    return _REPEATED_ELLIPSIS.sub("…", _WORD_WITH_DIGITS.sub("…", normalized_text))


class ReplyStats:
    """Reply counts by site. Thread-safe.

    Attributes:
        live_since: ``add`` ignores attempts before this Unix time, because they are passed to ``add_past``.
    """

    def __init__(self) -> None:
        self.live_since = 0.0
        self._lock = threading.Lock()
        self._sites: dict[str, dict[ReplyKey, list[int]]] = {}
        self._slot = 0

    def add(self, record: Mapping[str, Any], now: float) -> None:
        """Count the SMTP reply to a delivery attempt."""
        if self.live_since:
            at = record["at"]
            if (datetime.fromisoformat(at) if isinstance(at, str) else at).timestamp() < self.live_since:
                return
        self.add_past(record, now)

    def add_past(self, record: Mapping[str, Any], at: float) -> None:
        """Count the SMTP reply to a past delivery attempt. *at* is the Unix time of the attempt."""
        with self._lock:
            self._count_reply(record, int(at // SLOT_S))

    def _count_reply(self, record: Mapping[str, Any], slot: int) -> None:
        self._advance_to(slot)
        site = record.get("site")
        if not site or slot <= self._slot - SLOTS:
            return
        site_replies = self._sites.get(site)
        if site_replies is None:
            if len(self._sites) >= MAX_SITES:
                self._evict_least_active()
            site_replies = self._sites[site] = {}
        key = ReplyKey(
            str(record["event"]).removeprefix("delivery."),
            record.get("reply_code"),
            str(record.get("enhanced_code") or ""),
            normalize_reply(str(record.get("reply_text") or "")),
            str(record.get("concerns") or ""),
        )
        counts = site_replies.get(key)
        if counts is None:
            if len(site_replies) >= MAX_REPLIES_PER_SITE:
                del site_replies[min(site_replies, key=lambda key: sum(site_replies[key]))]
            counts = site_replies[key] = [0] * SLOTS
        counts[slot % SLOTS] += 1

    def _advance_to(self, slot: int) -> None:
        if slot <= self._slot:
            return
        expired_slots = range(max(self._slot + 1, slot - SLOTS + 1), slot + 1)
        self._slot = slot
        for site, site_replies in list(self._sites.items()):
            for key, counts in list(site_replies.items()):
                for expired_slot in expired_slots:
                    counts[expired_slot % SLOTS] = 0
                if not any(counts):
                    del site_replies[key]
            if not site_replies:
                del self._sites[site]

    def _evict_least_active(self) -> None:
        """Evict the least active quarter of the sites. Ranking the sites is slow, so many are evicted at once."""
        quietest_sites = sorted(self._sites, key=lambda name: sum(map(sum, self._sites[name].values())))
        for name in quietest_sites[: MAX_SITES // 4]:
            del self._sites[name]

    def for_site(self, site: str, now: float = 0.0) -> dict[ReplyKey, int]:
        """Return the reply counts of *site* for the last hour, most frequent first.

        The hour ends at *now* or at the latest attempt, whichever is later.
        """
        with self._lock:
            self._advance_to(int(now // SLOT_S))
            totals = {key: sum(counts) for key, counts in self._sites.get(site, {}).items()}
        return dict(sorted(totals.items(), key=lambda item: -item[1]))
