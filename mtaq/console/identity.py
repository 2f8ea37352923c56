"""The status of DKIM keys, TLS certificates and source IPs."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from mtaq.config import Settings
from mtaq.console.answers import Chip, Headline, Tone
from mtaq.console.answers.identity import AddressList, AddressRow, CertificateRow, KeyRow, SigningAnswer
from mtaq.console.known import Known
from mtaq.console.published import Published
from mtaq.console.traffic import HOUR_S
from mtaq.console.words import begin, count
from mtaq.diagnostics.certificates import CertificateInfo, check_expiry
from mtaq.diagnostics.dkim_record import DkimState
from mtaq.diagnostics.finding import Severity
from mtaq.diagnostics.source_ips import PtrState
from mtaq.model.times import utc_now
from mtaq.state.kinds.dkim import DkimKey, record_of, zone_line
from mtaq.state.kinds.pool import Pool
from mtaq.state.kinds.warm_up import WarmUp, messages_on
from mtaq.telemetry.events import EventLog

_DAY_S = 86_400

_TONES: dict[Severity, Tone] = {Severity.OK: "plain", Severity.WARNING: "later", Severity.ERROR: "lost"}
_KEYS: dict[DkimState, tuple[str, Tone]] = {
    "found": ("Published", "gone"), "differs": ("Mismatch", "lost"), "missing": ("Missing", "lost"),
    "unknown": ("Unknown", "plain"),
}  # fmt: skip
_NAMES: dict[PtrState, tuple[str, Tone]] = {
    "right": ("OK", "gone"), "differs": ("EHLO mismatch", "later"), "wrong": ("Invalid", "lost"),
    "private": ("Private", "plain"), "unknown": ("Unknown", "plain"),
}  # fmt: skip


class OurIdentity:
    """Reports on DKIM keys, certificates and source IPs, using cached DNS results."""

    def __init__(
        self, known: Known, settings: Settings, events: EventLog, keys: Callable[[], Awaitable[Sequence[DkimKey]]]
    ) -> None:
        self._known = known
        self._keys = keys
        self._published = Published(known, settings, events)
        self.run, self.look = self._published.run, self._published.look

    async def signing(self) -> SigningAnswer:
        """Return the DKIM keys with their DNS status, and the TLS certificates."""
        # Parsing keys is slow.
        return await asyncio.to_thread(_signing, self._known, self._published, await self._keys())

    def addresses(self) -> AddressList:
        """Return the source IPs with their reverse DNS status."""
        return _addresses(self._known, self._published)


def _signing(known: Known, published: Published, keys: Sequence[DkimKey]) -> SigningAnswer:
    """Build the list of DKIM keys and TLS certificates."""
    rows = []
    for key in keys:
        found = published.key(key)
        text, tone = _KEYS[found.state]
        rows.append(
            KeyRow(
                id=key.id, domain=key.domain, selector=key.selector, algorithm=key.algorithm, signs=list(key.signs),
                expires_at=key.expires_at, record=zone_line(key.id, record_of(key.pem)), state=found.state,
                chip=Chip(text=text, tone=tone), text=found.text, looked_at=found.at,
            )
        )  # fmt: skip
    wrong = sum(row.state in ("differs", "missing") for row in rows)
    if not rows:
        headline = Headline(
            text="No DKIM keys yet.", more=("Create a key and publish its DNS record to sign outgoing mail.")
        )
    elif wrong:
        text = f"Receivers cannot verify the signatures of {begin(wrong, 'key').lower()}."
        headline = Headline(text=text, more="The DNS record is missing or contains a different key.", tone="lost")
    else:
        headline = Headline(text=f"{begin(len(rows), 'DKIM key')} can sign mail.")
    return SigningAnswer(headline=headline, keys=rows, certificates=[*map(_certificate, known.ends.certificates)])


def _certificate(found: CertificateInfo) -> CertificateRow:
    days = (found.expires_at.timestamp() - time.time()) / _DAY_S
    text = "Expired" if days < 0 else f"Expires in {count(int(days), 'day')}"
    tone = _TONES[check_expiry(found, now=utc_now()).severity]
    return CertificateRow(
        path=found.path, names=list(found.names), ends_at=found.expires_at, chip=Chip(text=text, tone=tone)
    )


def _addresses(known: Known, published: Published) -> AddressList:
    """Build the list of source IPs with reverse DNS status and delivery rates."""
    now, rows = int(time.time()), []
    for ip, ehlo_name in published.addresses().items():
        found, counts = published.name(ip, ehlo_name), known.traffic.of_source(ip)
        text, tone = _NAMES[found.state]
        first = sum(each.total("first", now, HOUR_S) for each in counts)
        taken = sum(each.total("first_delivered", now, HOUR_S) for each in counts)
        pools = [each.name for each in known.entries.get("pools", ()) if isinstance(each, Pool) and _has(each, ip)]
        rows.append(
            AddressRow(
                ip=ip, ehlo_name=ehlo_name, state=found.state, chip=Chip(text=text, tone=tone), text=found.text,
                name=found.name, looked_at=found.at, pools=pools,
                per_minute=sum(each.total("delivered", now, 60) for each in counts),
                first_try=taken / first if first else None, warm_ups=_warm_ups(known, ip, pools),
            )
        )  # fmt: skip
    wrong = [row for row in rows if row.state == "wrong"]
    if wrong:
        text = f"{wrong[0].ip} has no forward-confirmed reverse DNS."
        if len(wrong) > 1:
            text = f"{begin(len(wrong), 'address', 'addresses')} have no forward-confirmed reverse DNS."
        headline = Headline(text=text, more="Large providers reject mail from such addresses.", tone="lost")
    else:
        headline = Headline(text=f"Mail is sent from {begin(len(rows), 'address', 'addresses').lower()}.")
    return AddressList(headline=headline, rows=rows)


def _has(pool: Pool, ip: str) -> bool:
    return any(member.ip == ip for member in pool.members)


def _warm_ups(known: Known, ip: str, pools: Sequence[str]) -> list[Chip]:
    """Describe today's warm-up caps for *ip*."""
    found = []
    for entry in known.entries.get("warm_ups", ()):
        if isinstance(entry, WarmUp) and (entry.scope.source == ip or entry.scope.pool in pools):
            today = messages_on(utc_now().date(), entry)
            place = entry.scope.site or entry.scope.domain
            where = f" to {place}" if place else ""
            amount = "Not started" if today is None else "No cap" if not today else f"{today:,} today"
            found.append(Chip(text=f"{amount}{where}", tone="held" if today else "plain"))
    return found
