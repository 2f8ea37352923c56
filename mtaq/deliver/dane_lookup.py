"""TLSA record lookup for MX hosts (RFC 7672 §2.2).

Only DNSSEC-validated answers are trusted. A failed lookup in a signed zone raises ``ResolverTimeout``, so that an
attacker who blocks DNS answers cannot downgrade delivery to plaintext.
"""

from __future__ import annotations

from dataclasses import dataclass

from mtaq.deliver.dane import Tlsa
from mtaq.deliver.route import is_ip
from mtaq.model.dns import Ask, DnsAnswer, Found, Question, RecordType

#: Maximum CNAME chain length, the same as the resolver's.
MAX_ALIASES = 8


@dataclass(frozen=True, slots=True)
class TlsaRecords:
    """The TLSA records of a host.

    Attributes:
        base: The TLSA base domain (RFC 7672 §2.2.3), used for SNI and certificate name checks.
        records: All records, including unusable ones; never empty.
    """

    base: str
    records: tuple[Tlsa, ...]


async def find_tlsa(host: str, port: int, ask: Ask) -> TlsaRecords | None:
    """Return the TLSA records of a DNSSEC-validated *host*, or ``None`` if DANE does not apply.

    Raises:
        ResolverTimeout: The lookup failed, so the host must not be used.
    """
    if is_ip(host):
        return None
    for base in await _base_domains(host, ask):
        answer = await _asked(f"_{port}._tcp.{base}", "TLSA", ask)
        if answer.found is Found.RECORDS and answer.secure:
            return TlsaRecords(base, tuple(Tlsa(*record) for record in answer.records))
    return None


async def _base_domains(host: str, ask: Ask) -> tuple[str, ...]:
    """Return the candidate TLSA base domains in order of preference (RFC 7672 §2.2.2)."""
    answers = [await ask(Question(host, "A")), await ask(Question(host, "AAAA"))]
    answered = [answer for answer in answers if answer.found is not Found.FAILED]
    if not answered:
        raise answers[0].failure(f"addresses of {host}")
    if not all(answer.secure for answer in answered):
        # A secure CNAME may point into an unsigned zone; the original name can still have TLSA records.
        alias = await _asked(host, "CNAME", ask)
        return (host,) if alias.found is Found.RECORDS and alias.secure else ()
    expanded = await _expanded(host, ask)
    return (host,) if expanded == host else (expanded, host)


async def _expanded(host: str, ask: Ask) -> str:
    name = host
    for _ in range(MAX_ALIASES):
        alias = await _asked(name, "CNAME", ask)
        if alias.found is not Found.RECORDS or not alias.secure:
            break
        name = alias.records[0]
    return name


async def _asked(name: str, kind: RecordType, ask: Ask) -> DnsAnswer:
    answer = await ask(Question(name, kind))
    if answer.found is Found.FAILED:
        raise answer.failure(f"{kind} of {name}")
    return answer
