"""Background DNS checks of DKIM records and of the source IPs' reverse DNS.

Pages use cached results and never wait for a resolver. A failed lookup is reported as unknown, not as an error.
"""

from __future__ import annotations

import asyncio
from datetime import datetime
from typing import NamedTuple

from mtaq.admin.diagnostics.dkim_record import DkimState, check_dkim_record
from mtaq.admin.diagnostics.source_ips import PtrState, check_public_ptr, list_source_ips
from mtaq.config import Settings
from mtaq.console.snapshot import ConsoleState
from mtaq.model.dns import DnsQuery
from mtaq.model.times import utc_now
from mtaq.protocols.dns.resolver import create_resolver
from mtaq.rules.types.dkim import DkimKey

#: With many records, the interval grows to one second per record.
RECHECK_INTERVAL_S = 120
DNS_TIMEOUT_S = 10.0
_BATCH_SIZE = 10


class DkimRecordStatus(NamedTuple):
    """The result of checking a DKIM record."""

    state: DkimState
    text: str
    at: datetime | None = None


class PtrStatus(NamedTuple):
    """The result of checking an IP's reverse DNS."""

    state: PtrState
    text: str
    name: str = ""
    at: datetime | None = None


DKIM_NOT_CHECKED = DkimRecordStatus("unknown", "Not looked up yet.")
PTR_NOT_CHECKED = PtrStatus("unknown", "Not looked up yet.")


class DnsMonitor:
    """Periodically checks DKIM and PTR records and caches the results."""

    def __init__(self, state: ConsoleState, settings: Settings) -> None:
        self._state = state
        self._settings = settings
        self._resolver = create_resolver(settings)
        self._dkim_results: dict[tuple[str, str], DkimRecordStatus] = {}
        self._ptr_results: dict[tuple[str, str], PtrStatus] = {}

    def dkim_status(self, key: DkimKey) -> DkimRecordStatus:
        """Return the latest result for the DNS record of *key*."""
        return self._dkim_results.get((key.id, key.pem), DKIM_NOT_CHECKED)

    def ptr_status(self, ip: str, ehlo_name: str) -> PtrStatus:
        """Return the latest reverse DNS result for a source IP."""
        return self._ptr_results.get((ip, ehlo_name), PTR_NOT_CHECKED)

    def addresses(self) -> dict[str, str]:
        """Return the EHLO name of each source IP; an empty name means the system hostname."""
        return list_source_ips(self._settings, self._state.rules, self._state.traffic.source_addresses())

    async def refresh(self) -> None:
        """Check one batch of the records that are due."""
        rules = self._state.rules.get("dkim_keys", ())
        keys = {(key.id, key.pem): key for key in rules if isinstance(key, DkimKey)}
        ptr_keys = list(self.addresses().items())
        self._dkim_results = {key_id: self._dkim_results[key_id] for key_id in keys if key_id in self._dkim_results}
        self._ptr_results = {name: self._ptr_results[name] for name in ptr_keys if name in self._ptr_results}
        now, interval_s = utc_now(), max(RECHECK_INTERVAL_S, len(keys) + len(ptr_keys))

        def is_due(ptr_result: DkimRecordStatus | PtrStatus | None) -> bool:
            return ptr_result is None or ptr_result.at is None or (now - ptr_result.at).total_seconds() >= interval_s

        due_keys = [key for key_id, key in keys.items() if is_due(self._dkim_results.get(key_id))][:_BATCH_SIZE]
        due_ptr_keys = [name for name in ptr_keys if is_due(self._ptr_results.get(name))][:_BATCH_SIZE]
        dkim_statuses = await asyncio.gather(*map(self._check_dkim, due_keys))
        ptr_result = await asyncio.gather(*(self._check_ptr(ip, ehlo_name) for ip, ehlo_name in due_ptr_keys))
        self._dkim_results |= {(key.id, key.pem): record for key, record in zip(due_keys, dkim_statuses, strict=True)}
        self._ptr_results |= zip(due_ptr_keys, ptr_result, strict=True)

    async def _check_dkim(self, key: DkimKey) -> DkimRecordStatus:
        answer = await self._resolver.bounded_lookup(timeout_s=DNS_TIMEOUT_S)(DnsQuery(key.id, "TXT"))
        check = await asyncio.to_thread(check_dkim_record, answer, key)
        return DkimRecordStatus(check.state, check.finding.sentence, utc_now())

    async def _check_ptr(self, ip: str, ehlo_name: str) -> PtrStatus:
        check = await check_public_ptr(ip, ehlo_name, self._resolver.bounded_lookup(timeout_s=DNS_TIMEOUT_S))
        return PtrStatus(check.state, check.finding.sentence, check.hostname, utc_now())
