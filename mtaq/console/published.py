"""Background DNS checks of DKIM records and of the source IPs' reverse DNS.

Pages use cached results and never wait for a resolver. A failed lookup is reported as unknown, not as an error.
"""

from __future__ import annotations

import asyncio
from datetime import datetime
from typing import NamedTuple

from mtaq.config import Settings
from mtaq.console.known import Known
from mtaq.diagnostics.dkim_record import DkimState, check_dkim_record
from mtaq.diagnostics.source_ips import PtrState, check_public_ptr, list_source_ips
from mtaq.dns.resolver import resolver_for
from mtaq.model.dns import Question
from mtaq.model.times import utc_now
from mtaq.state.kinds.dkim import DkimKey
from mtaq.telemetry.events import EventLog

#: With many records, the interval grows to one second per record.
AGAIN_S = 120
ANSWER_S = 10.0
LOOK_EVERY_S = 1.0
_AT_ONCE = 10


class KeyRecord(NamedTuple):
    """The result of checking a DKIM record."""

    state: DkimState
    text: str
    at: datetime | None = None


class ReverseName(NamedTuple):
    """The result of checking an IP's reverse DNS."""

    state: PtrState
    text: str
    name: str = ""
    at: datetime | None = None


NO_KEY_YET = KeyRecord("unknown", "Not looked up yet.")
NO_NAME_YET = ReverseName("unknown", "Not looked up yet.")


class Published:
    """Periodically checks DKIM and PTR records and caches the results."""

    def __init__(self, known: Known, settings: Settings, events: EventLog) -> None:
        self._events = events
        self._known = known
        self._settings = settings
        self._resolver = resolver_for(settings)
        self._keys: dict[tuple[str, str], KeyRecord] = {}
        self._names: dict[tuple[str, str], ReverseName] = {}

    def key(self, key: DkimKey) -> KeyRecord:
        """Return the latest result for the DNS record of *key*."""
        return self._keys.get((key.id, key.pem), NO_KEY_YET)

    def name(self, ip: str, ehlo_name: str) -> ReverseName:
        """Return the latest reverse DNS result for an item of ``addresses``."""
        return self._names.get((ip, ehlo_name), NO_NAME_YET)

    def addresses(self) -> dict[str, str]:
        """Return the EHLO name of each source IP; an empty name means the system hostname."""
        return list_source_ips(self._settings, self._known.entries, self._known.traffic.source_addresses())

    async def run(self) -> None:
        """Check new and stale records until cancelled."""
        while True:
            try:
                await self.look()
            except Exception as error:  # keep the task alive; the next check may succeed
                self._events.bug(error)
            await asyncio.sleep(LOOK_EVERY_S)

    async def look(self) -> None:
        """Check one batch of the records that are due."""
        there = self._known.entries.get("dkim_keys", ())
        keys = {(key.id, key.pem): key for key in there if isinstance(key, DkimKey)}
        names = list(self.addresses().items())
        self._keys = {each: self._keys[each] for each in keys if each in self._keys}
        self._names = {name: self._names[name] for name in names if name in self._names}
        now, again_s = utc_now(), max(AGAIN_S, len(keys) + len(names))

        def is_due(found: KeyRecord | ReverseName | None) -> bool:
            return found is None or found.at is None or (now - found.at).total_seconds() >= again_s

        due_keys = [key for each, key in keys.items() if is_due(self._keys.get(each))][:_AT_ONCE]
        due_names = [name for name in names if is_due(self._names.get(name))][:_AT_ONCE]
        records = await asyncio.gather(*map(self._record, due_keys))
        found = await asyncio.gather(*(self._reverse(ip, wanted) for ip, wanted in due_names))
        self._keys |= {(key.id, key.pem): record for key, record in zip(due_keys, records, strict=True)}
        self._names |= zip(due_names, found, strict=True)

    async def _record(self, key: DkimKey) -> KeyRecord:
        answer = await self._resolver.inquiry(timeout_s=ANSWER_S)(Question(key.id, "TXT"))
        check = await asyncio.to_thread(check_dkim_record, answer, key)
        return KeyRecord(check.state, check.finding.sentence, utc_now())

    async def _reverse(self, ip: str, ehlo_name: str) -> ReverseName:
        check = await check_public_ptr(ip, ehlo_name, self._resolver.inquiry(timeout_s=ANSWER_S))
        return ReverseName(check.state, check.finding.sentence, check.hostname, utc_now())
