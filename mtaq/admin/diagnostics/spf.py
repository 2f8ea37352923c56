"""Check that the SPF record of a domain authorises our source IPs.

Each IP is evaluated by pyspf and by our own verifier. pyspf deviates from RFC 7208 in a few corner cases, but many
receivers run it, so an IP has to pass both.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import spf

from mtaq.admin.diagnostics.finding import ERROR, OK, WARNING, Finding
from mtaq.admin.diagnostics.txt_records import format_txt
from mtaq.model.address import Address
from mtaq.model.dns import DnsAnswer, DnsLookup, DnsQuery, DnsStatus
from mtaq.protocols.mailauth.lookup import run_dns_steps
from mtaq.protocols.mailauth.spf import check_spf

#: The domain to include cannot be derived from the smarthost's name; only the provider can supply it.
_PROVIDER_INCLUDE = "include:<your-provider's-SPF-domain>"


async def check_spf_coverage(
    domain: str, records: Sequence[str], sources: Mapping[str, str], smarthost: str | None, lookup: DnsLookup
) -> list[Finding]:
    """Evaluate each source IP, and suggest a corrected record if necessary.

    Args:
        records: The SPF records that the domain publishes.
        sources: Source IP -> EHLO name.
        smarthost: If set, suggestions use ``include:`` instead of our own IPs.
    """

    def suggest_record(ips: Iterable[str]) -> tuple[str, ...]:
        mechanisms = [_PROVIDER_INCLUDE] if smarthost else [f"ip6:{ip}" if ":" in ip else f"ip4:{ip}" for ip in ips]
        if len(records) > 1 or not mechanisms:
            return ()
        return (format_txt(domain, _add_mechanisms(records[0] if records else "v=spf1 -all", mechanisms)),)

    if not records:
        return [
            Finding(
                ERROR,
                "no SPF record, so receivers cannot tell who may send for this domain",
                records=suggest_record(sources),
            )
        ]
    if smarthost and not sources:
        text = f"mail is relayed through {smarthost}; make sure the record has the include: that its provider documents"
        has_include_or_redirect = any(
            term.lstrip("+").startswith(("include:", "redirect=")) for term in records[0].lower().split()
        )
        return [Finding(WARNING, text, records=() if has_include_or_redirect else suggest_record(()))]
    findings, unauthorized_ips = [], []
    for ip, ehlo_name in sources.items():
        mtaq_result, pyspf_result = await _evaluate_spf(domain, ip, ehlo_name, lookup)
        if mtaq_result == pyspf_result == "pass":
            continue
        text = f"the result for {ip} is {mtaq_result}" + (
            "" if mtaq_result == pyspf_result else f" ({pyspf_result} according to pyspf)"
        )
        is_definite_failure = mtaq_result not in ("pass", "temperror")
        findings.append(Finding(ERROR if is_definite_failure else WARNING, text))
        if is_definite_failure:
            unauthorized_ips.append(ip)
    if unauthorized_ips:
        findings[-1] = replace(findings[-1], records=suggest_record(unauthorized_ips))
    if sources and not findings:
        findings.append(Finding(OK, "every source IP passes"))
    return findings


async def _evaluate_spf(domain: str, ip: str, ehlo_name: str, lookup: DnsLookup) -> tuple[str, str]:
    """Return the SPF results of our verifier and of pyspf."""
    check = check_spf(client_ip=ip, helo=ehlo_name, envelope=Address("postmaster", domain), receiver=ehlo_name)
    mtaq_result = (await run_dns_steps(check, lookup)).to_json()[0]["spf"]
    pyspf_result, _, _ = await asyncio.to_thread(_PyspfQuery(domain, ip, ehlo_name, lookup).check)
    return str(mtaq_result), pyspf_result


class _PyspfQuery(spf.query):  # type: ignore[misc]  # pyspf is untyped
    """A pyspf query that uses our resolver instead of the system's. Create it in the event loop; run it in a thread."""

    def __init__(self, domain: str, ip: str, ehlo_name: str, lookup: DnsLookup) -> None:
        super().__init__(i=ip, s=f"postmaster@{domain}", h=ehlo_name)
        self._lookup = lookup
        self._loop = asyncio.get_running_loop()

    def dns(self, name: str, qtype: Any, cnames: object = None, ignore_void: bool = False) -> list[Any]:
        """Return the matching records, enforcing the void lookup limit (RFC 7208 §4.6.4) as pyspf does."""
        if not name:  # the target of a null MX
            return []

        async def resolve() -> DnsAnswer:
            return await self._lookup(DnsQuery(name.rstrip(".").lower(), qtype))

        answer = asyncio.run_coroutine_threadsafe(resolve(), self._loop).result()
        if answer.status is DnsStatus.FAILED:
            raise spf.TempError(f"DNS lookup failed: {answer.reason}")
        if not answer.records and not ignore_void:
            self.void_lookups += 1
            if self.void_lookups > spf.MAX_VOID_LOOKUPS:
                raise spf.PermError("too many void lookups")
        return list(answer.records)


def _add_mechanisms(record: str, mechanisms: Sequence[str]) -> str:
    """Insert *mechanisms* before the record's ``all`` or ``redirect=`` term."""
    terms = record.split()
    final_term_indexes = (
        index for index, term in enumerate(terms) if term.lower().lstrip("+-~?") == "all" or "redirect=" in term.lower()
    )
    index = next(final_term_indexes, len(terms))
    return " ".join([*terms[:index], *mechanisms, *terms[index:]])
