"""The status of DKIM keys, TLS certificates and source IPs."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from mtaq.admin.diagnostics.certificates import CertificateInfo, check_expiry
from mtaq.admin.diagnostics.dkim_record import DkimState
from mtaq.admin.diagnostics.finding import Severity
from mtaq.admin.diagnostics.source_ips import PtrState
from mtaq.config import Settings
from mtaq.console.formatting import pluralize, spell_count
from mtaq.console.health.dns_checks import DnsMonitor
from mtaq.console.schemas.common import Chip, Headline, Tone
from mtaq.console.schemas.identity import AddressList, AddressRow, CertificateRow, KeyRow, SigningStatus
from mtaq.console.snapshot import ConsoleState
from mtaq.console.stats.traffic import HOUR_S
from mtaq.model.times import utc_now
from mtaq.rules.types.dkim import DkimKey, build_txt_record, format_zone_line
from mtaq.rules.types.pool import Pool
from mtaq.rules.types.warm_up import WarmUp, get_cap_for_day

_DAY_S = 86_400

_TONES: dict[Severity, Tone] = {Severity.OK: "plain", Severity.WARNING: "later", Severity.ERROR: "lost"}
_DKIM_LABELS: dict[DkimState, tuple[str, Tone]] = {
    "found": ("Published", "gone"), "differs": ("Mismatch", "lost"), "missing": ("Missing", "lost"),
    "unknown": ("Unknown", "plain"),
}  # fmt: skip
_PTR_LABELS: dict[PtrState, tuple[str, Tone]] = {
    "right": ("OK", "gone"), "differs": ("EHLO mismatch", "later"), "wrong": ("Invalid", "lost"),
    "private": ("Private", "plain"), "unknown": ("Unknown", "plain"),
}  # fmt: skip


class IdentityStatus:
    """Reports on DKIM keys, certificates and source IPs, using cached DNS results."""

    def __init__(
        self,
        state: ConsoleState,
        settings: Settings,
        load_keys: Callable[[], Awaitable[Sequence[DkimKey]]],
    ) -> None:
        self._state = state
        self._load_keys = load_keys
        self._dns = DnsMonitor(state, settings)
        self.refresh = self._dns.refresh

    async def signing(self) -> SigningStatus:
        """Return the DKIM keys with their DNS status, and the TLS certificates."""
        # Parsing keys is slow.
        return await asyncio.to_thread(_build_signing_status, self._state, self._dns, await self._load_keys())

    def addresses(self) -> AddressList:
        """Return the source IPs with their reverse DNS status."""
        return _build_address_list(self._state, self._dns)


def _build_signing_status(state: ConsoleState, dns: DnsMonitor, keys: Sequence[DkimKey]) -> SigningStatus:
    """Build the list of DKIM keys and TLS certificates."""
    rows = []
    for key in keys:
        status = dns.dkim_status(key)
        text, tone = _DKIM_LABELS[status.state]
        rows.append(
            KeyRow(
                id=key.id,
                domain=key.domain,
                selector=key.selector,
                algorithm=key.algorithm,
                signs=list(key.signs),
                expires_at=key.expires_at,
                record=format_zone_line(key.id, build_txt_record(key.pem)),
                state=status.state,
                chip=Chip(text=text, tone=tone),
                text=status.text,
                looked_at=status.at,
            )
        )
    invalid_count = sum(row.state in ("differs", "missing") for row in rows)
    if not rows:
        headline = Headline(
            text="No DKIM keys yet.", more=("Create a key and publish its DNS record to sign outgoing mail.")
        )
    elif invalid_count:
        text = f"DKIM verification will fail for {spell_count(invalid_count, 'key').lower()}."
        headline = Headline(text=text, more="The DNS record is missing or contains a different key.", tone="lost")
    else:
        headline = Headline(text=f"{spell_count(len(rows), 'DKIM key')} available for signing.")
    return SigningStatus(
        headline=headline, keys=rows, certificates=[*map(_build_certificate_row, state.resources.certificates)]
    )


def _build_certificate_row(certificate: CertificateInfo) -> CertificateRow:
    days_left = (certificate.expires_at.timestamp() - time.time()) / _DAY_S
    text = "Expired" if days_left < 0 else f"Expires in {pluralize(int(days_left), 'day')}"
    tone = _TONES[check_expiry(certificate, now=utc_now()).severity]
    return CertificateRow(
        path=certificate.path,
        names=list(certificate.names),
        ends_at=certificate.expires_at,
        chip=Chip(text=text, tone=tone),
    )


def _build_address_list(state: ConsoleState, dns: DnsMonitor) -> AddressList:
    """Build the list of source IPs with reverse DNS status and delivery rates."""
    now, rows = int(time.time()), []
    for ip, ehlo_name in dns.addresses().items():
        status, counts = dns.ptr_status(ip, ehlo_name), state.traffic.source_counts(ip)
        text, tone = _PTR_LABELS[status.state]
        first_attempts = sum(ip_counts.total("first", now, HOUR_S) for ip_counts in counts)
        first_attempt_deliveries = sum(ip_counts.total("first_delivered", now, HOUR_S) for ip_counts in counts)
        pools = [
            pool.name for pool in state.rules.get("pools", ()) if isinstance(pool, Pool) and _is_pool_member(pool, ip)
        ]
        rows.append(
            AddressRow(
                ip=ip,
                ehlo_name=ehlo_name,
                state=status.state,
                chip=Chip(text=text, tone=tone),
                text=status.text,
                name=status.name,
                looked_at=status.at,
                pools=pools,
                per_minute=sum(ip_counts.total("delivered", now, 60) for ip_counts in counts),
                first_try=first_attempt_deliveries / first_attempts if first_attempts else None,
                warm_ups=_describe_warm_ups(state, ip, pools),
            )
        )
    invalid_rows = [row for row in rows if row.state == "wrong"]
    if invalid_rows:
        text = f"{invalid_rows[0].ip} has no forward-confirmed reverse DNS."
        if len(invalid_rows) > 1:
            text = f"{spell_count(len(invalid_rows), 'source IP')} have no forward-confirmed reverse DNS."
        headline = Headline(
            text=text, more="Large providers reject mail from IPs without valid reverse DNS.", tone="lost"
        )
    else:
        headline = Headline(text=f"Mail is sent from {pluralize(len(rows), 'source IP')}.")
    return AddressList(headline=headline, rows=rows)


def _is_pool_member(pool: Pool, ip: str) -> bool:
    return any(member.ip == ip for member in pool.members)


def _describe_warm_ups(state: ConsoleState, ip: str, pools: Sequence[str]) -> list[Chip]:
    """Describe today's warm-up caps for *ip*."""
    chips = []
    for rule in state.rules.get("warm_ups", ()):
        if isinstance(rule, WarmUp) and (rule.scope.source == ip or rule.scope.pool in pools):
            daily_cap = get_cap_for_day(utc_now().date(), rule)
            destination = rule.scope.site or rule.scope.domain
            suffix = f" to {destination}" if destination else ""
            cap_text = "Not started" if daily_cap is None else "No cap" if not daily_cap else f"{daily_cap:,} today"
            chips.append(Chip(text=f"{cap_text}{suffix}", tone="held" if daily_cap else "plain"))
    return chips
