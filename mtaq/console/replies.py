"""Count each site's SMTP replies over the last hour, ignoring numbers and addresses in their text."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

#: One hour, as a ring of five-minute slots.
SLOT_S, SLOTS = 300, 12
MOST_SITES, MOST_REPLIES = 500, 60
_LONGEST = 200

_ADDRESS = re.compile(r"\S*@\S*|https?://\S+")
#: Any word that contains a digit, such as a queue ID or IP address.
_WITH_DIGITS = re.compile(r"[^\s.,;:()\[\]<>]*\d[^\s;()\[\]<>]*")
_TWICE = re.compile(r"…(?:[\s.,;:]*…)+")


class ReplyKind(NamedTuple):
    """The key under which similar replies are grouped.

    Attributes:
        event: ``delivered``, ``deferred`` or ``failed``.
    """

    event: str
    code: int | None
    enhanced: str
    text: str
    concerns: str


def without_details(text: str) -> str:
    """Replace the numbers, addresses and URLs in *text* with ``…``."""
    plain = " ".join(text[:_LONGEST].split())
    if "@" in plain or "://" in plain:  # usually false, which skips the slowest regex
        plain = _ADDRESS.sub("…", plain)
    return _TWICE.sub("…", _WITH_DIGITS.sub("…", plain))


class Replies:
    """Reply counts by site. One thread may write while others read."""

    def __init__(self) -> None:
        self._sites: dict[str, dict[ReplyKind, list[int]]] = {}
        self._slot = 0

    def add(self, record: Mapping[str, Any], now: float) -> None:
        """Count the reply of an attempt."""
        self._go_to(int(now // SLOT_S))
        site = record.get("site")
        if not site:
            return
        known = self._sites.get(site)
        if known is None:
            if len(self._sites) >= MOST_SITES:
                self._forget_the_quietest()
            known = self._sites[site] = {}
        kind = ReplyKind(
            str(record["event"]).removeprefix("delivery."),
            record.get("reply_code"),
            str(record.get("enhanced_code") or ""),
            without_details(str(record.get("reply_text") or "")),
            str(record.get("concerns") or ""),
        )
        counts = known.get(kind)
        if counts is None:
            if len(known) >= MOST_REPLIES:
                del known[min(known, key=lambda each: sum(known[each]))]
            counts = known[kind] = [0] * SLOTS
        counts[self._slot % SLOTS] += 1

    def _go_to(self, slot: int) -> None:
        if slot <= self._slot:
            return
        passed = range(max(self._slot + 1, slot - SLOTS + 1), slot + 1)
        self._slot = slot
        for site, known in list(self._sites.items()):
            for kind, counts in list(known.items()):
                for each in passed:
                    counts[each % SLOTS] = 0
                if not any(counts):
                    del known[kind]
            if not known:
                del self._sites[site]

    def _forget_the_quietest(self) -> None:
        """Evict the least active quarter of the sites at once, because finding them is slow."""
        quietest = sorted(self._sites, key=lambda name: sum(map(sum, self._sites[name].values())))
        for name in quietest[: MOST_SITES // 4]:
            del self._sites[name]

    def of(self, site: str) -> dict[ReplyKind, int]:
        """Return the reply counts of *site* for the last hour, most frequent first."""
        found = {kind: sum(counts) for kind, counts in list(self._sites.get(site, {}).items())}
        return dict(sorted(found.items(), key=lambda each: -each[1]))
