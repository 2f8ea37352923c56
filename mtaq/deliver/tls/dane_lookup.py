"""TLSA record lookup for MX hosts (RFC 7672 §2.2).

Only DNSSEC-validated answers are trusted. A failed lookup in a signed zone raises ``ResolverTimeout``, so that an
attacker who blocks DNS answers cannot downgrade delivery to plaintext.
"""

from __future__ import annotations

from dataclasses import dataclass

from mtaq.deliver.tls.dane import Tlsa
from mtaq.model.dns import DnsAnswer, DnsLookup, DnsQuery, DnsStatus, RecordType
from mtaq.model.ip import is_ip

#: Maximum CNAME chain length, the same as the resolver's.
MAX_CNAME_CHAIN = 8


@dataclass(frozen=True, slots=True)
class TlsaRecords:
    """The TLSA records of a host.

    Attributes:
        base: The TLSA base domain (RFC 7672 §2.2.3), used for SNI and certificate name checks.
        records: All records, including unusable ones; never empty.
    """

    base: str
    records: tuple[Tlsa, ...]


async def find_tlsa(host: str, port: int, lookup: DnsLookup) -> TlsaRecords | None:
    """Return the TLSA records of a DNSSEC-validated *host*, or ``None`` if DANE does not apply.

    Raises:
        ResolverTimeout: The lookup failed, so the host must not be used.
    """
    if is_ip(host):
        return None
    for base in await _list_tlsa_base_domains(host, lookup):
        answer = await _query(f"_{port}._tcp.{base}", "TLSA", lookup)
        if answer.status is DnsStatus.RECORDS and answer.secure:
            return TlsaRecords(base, tuple(Tlsa(*record) for record in answer.records))
    return None


async def _list_tlsa_base_domains(host: str, lookup: DnsLookup) -> tuple[str, ...]:
    """Return the candidate TLSA base domains in order of preference (RFC 7672 §2.2.2)."""
    answers = [await lookup(DnsQuery(host, "A")), await lookup(DnsQuery(host, "AAAA"))]
    successful_answers = [answer for answer in answers if answer.status is not DnsStatus.FAILED]
    if not successful_answers:
        raise answers[0].to_error(f"address lookup for {host}")
    if not all(answer.secure for answer in successful_answers):
        # A secure CNAME may point into an unsigned zone; the original name can still have TLSA records.
        cname_answer = await _query(host, "CNAME", lookup)
        return (host,) if cname_answer.status is DnsStatus.RECORDS and cname_answer.secure else ()
    expanded_name = await _follow_cnames(host, lookup)
    return (host,) if expanded_name == host else (expanded_name, host)


async def _follow_cnames(host: str, lookup: DnsLookup) -> str:
    name = host
    for _ in range(MAX_CNAME_CHAIN):
        cname_answer = await _query(name, "CNAME", lookup)
        if cname_answer.status is not DnsStatus.RECORDS or not cname_answer.secure:
            break
        name = cname_answer.records[0]
    return name


async def _query(name: str, record_type: RecordType, lookup: DnsLookup) -> DnsAnswer:
    answer = await lookup(DnsQuery(name, record_type))
    if answer.status is DnsStatus.FAILED:
        raise answer.to_error(f"{record_type} lookup for {name}")
    return answer
